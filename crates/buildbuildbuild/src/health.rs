//! Derives the node's health from its disk, its bucket and its peers.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_cluster::{ClusterView, KeyRing};
use bbb_grpc::{Health, HealthState};
use bbb_lifecycle::TaskGroup;
use bbb_storage::{Bucket, Disk, DiskHealth, RetentionKind};
use bbb_sync::lock;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

const UPDATE_EVERY: Duration = Duration::from_millis(250);

/// How long a successful request or check vouches for the bucket.
const BUCKET_TRUSTED_FOR: Duration = Duration::from_secs(4);
/// How long a check of the bucket may retry.
const BUCKET_CHECK_DEADLINE: Duration = Duration::from_secs(4);
/// How long after a question about health, or a failed request, the bucket is checked. Otherwise an idle node sends
/// no requests, which cost money.
const BUCKET_WATCHED_FOR: Duration = Duration::from_secs(60);

/// How long a node with `--join` may be alone after its start.
const JOIN_WITHIN: Duration = Duration::from_secs(10);
/// How long a packet with another key counts as the reason for being alone.
const MISMATCH_COUNTS_FOR: Duration = Duration::from_secs(60);

/// A state other than `ok`, with its cause and remedy.
type Problem = (HealthState, String);

/// The node's health, with the reason. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct NodeHealth {
    pub(crate) health: Health,
    problem: Arc<Mutex<Option<String>>>,
}

/// What the health of a cluster member also depends on.
pub(crate) struct PeerSources {
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
    pub(crate) ring: KeyRing,
    pub(crate) has_join_list: bool,
}

impl NodeHealth {
    /// The state, and what is wrong unless it is `ok` or `stopping`.
    pub(crate) fn ask(&self) -> (HealthState, Option<String>) {
        (self.health.ask(), lock(&self.problem).clone())
    }

    /// Keeps the state up to date until `tasks` stops.
    pub(crate) fn spawn(
        &self,
        disk: Arc<Disk>,
        bucket: Option<Arc<Bucket>>,
        peers: Option<PeerSources>,
        tasks: &TaskGroup,
    ) {
        let (to_bucket_problem, bucket_problem) = watch::channel(None);
        if let Some(bucket) = bucket.clone() {
            let watching = watch_bucket(bucket, self.health.clone(), to_bucket_problem);
            let stop = tasks.stop();
            tasks.spawn("bucket health", async move { _ = stop.until_requested(watching).await });
        }
        let mut isolation = peers.map(Isolation::new);
        let this = self.clone();
        let stop = tasks.stop();
        tasks.spawn("health", async move {
            while stop.until_requested(sleep(UPDATE_EVERY)).await.is_some() {
                let of_peers = isolation.as_mut().and_then(Isolation::problem);
                let problem = disk_problem(&disk).or(bucket_problem.borrow().clone()).or(of_peers);
                let problem = problem.or_else(|| retention_problem(bucket.as_ref()?));
                let (state, problem) = problem.unzip();
                *lock(&this.problem) = problem;
                this.health.set(state.unwrap_or_default());
            }
        });
    }
}

fn disk_problem(disk: &Disk) -> Option<Problem> {
    match disk.health() {
        DiskHealth::Healthy => None,
        DiskHealth::Full(problem) => Some((HealthState::DiskFull, problem)),
        DiskHealth::Failing(problem) => Some((HealthState::DiskFailing, problem)),
    }
}

fn retention_problem(bucket: &Bucket) -> Option<Problem> {
    let found = bucket.retention_findings()?.into_iter().next()?;
    let name = match found.kind {
        RetentionKind::LifecycleRule => "bucket lifecycle rule",
        RetentionKind::Versioning => "bucket versioning",
        RetentionKind::Unknown => return None,
    };
    Some((HealthState::Degraded(name), format!("{}. {}", found.what, found.remedy)))
}

async fn watch_bucket(
    bucket: Arc<Bucket>,
    health: Health,
    problem: watch::Sender<Option<Problem>>,
) {
    let mut checked = None;
    loop {
        sleep(UPDATE_EVERY).await;
        let is_within = |time: Option<Instant>, age| time.is_some_and(|time| time.elapsed() < age);
        let recent = bucket.recent_attempts();
        let is_failing = problem.borrow().is_some();
        let is_watched = is_within(health.last_asked().max(recent.failed), BUCKET_WATCHED_FOR);
        // Only a check can clear a problem: writes succeed in a bucket that has lost its contents.
        let evidence = if is_failing { checked } else { checked.max(recent.succeeded) };
        if (is_failing || is_watched) && !is_within(evidence, BUCKET_TRUSTED_FOR) {
            let found = bucket.problem(BUCKET_CHECK_DEADLINE).await;
            problem.send_replace(found.map(|found| (HealthState::BucketFailing, found)));
            checked = Some(Instant::now());
        }
    }
}

/// Finds out whether a node is alone by mistake.
struct Isolation {
    sources: PeerSources,
    started: Instant,
    had_peers: bool,
    mismatches: u64,
    last_mismatch: Option<Instant>,
}

impl Isolation {
    fn new(sources: PeerSources) -> Self {
        Self {
            sources,
            started: Instant::now(),
            had_peers: false,
            mismatches: 0,
            last_mismatch: None,
        }
    }

    fn problem(&mut self) -> Option<Problem> {
        let mismatches = self.sources.ring.mismatches();
        if std::mem::replace(&mut self.mismatches, mismatches) != mismatches {
            self.last_mismatch = Some(Instant::now());
        }
        if !self.sources.view.borrow().is_alone() {
            self.had_peers = true;
            return None;
        }
        let why = if self.last_mismatch.is_some_and(|at| at.elapsed() < MISMATCH_COUNTS_FOR) {
            "other nodes of this cluster have another --secret_key; give all the same"
        } else if self.sources.has_join_list
            && !self.had_peers
            && self.started.elapsed() > JOIN_WITHIN
        {
            "no node of --join has answered; check that they run, have the same --secret_key, and can be reached by UDP"
        } else {
            return None;
        };
        Some((HealthState::NoPeers, why.to_owned()))
    }
}
