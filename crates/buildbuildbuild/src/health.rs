//! The node's health: one list of findings, which the log, `status`, `/healthz`, the pages, the metrics and `doctor` show.
//!
//! Checks of the disk, the bucket, the peers and the workers call [`NodeHealth::report`]. [`kinds`] has what they can find.

mod disk;
mod findings;
pub(crate) mod kinds;
mod workers;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_grpc::{Health, HealthState};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, KeyRing};
use bbb_sync::lock;
use bbb_telemetry::Telemetry;
use bbb_tiers::{Bucket, Disk, RetentionKind};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

pub(crate) use self::findings::Finding;
use self::{
    kinds::Kind,
    workers::{Sample, Workers},
};
use crate::flags::Settings;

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

/// The node's findings. Clones share their state.
#[derive(Clone)]
pub(crate) struct NodeHealth {
    pub(crate) health: Health,
    name: Arc<str>,
    view: Option<watch::Receiver<Arc<ClusterView>>>,
    /// The cause of each of this node's own findings, by the id of its kind.
    causes: Arc<Mutex<BTreeMap<&'static str, String>>>,
    /// When the latest finished round of [`watch_bucket`] began. `None` without a bucket.
    bucket_judged: Option<watch::Sender<Instant>>,
}

/// What the health of a node depends on.
pub(crate) struct Sources {
    pub(crate) disk: Arc<Disk>,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) peers: Option<PeerSources>,
    pub(crate) telemetry: Arc<Telemetry>,
}

/// What the health of a cluster member also depends on.
pub(crate) struct PeerSources {
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
    pub(crate) ring: KeyRing,
    pub(crate) has_join_list: bool,
}

impl NodeHealth {
    /// Keeps the findings up to date until `tasks` stops.
    pub(crate) fn start(settings: &Settings, sources: Sources, tasks: &TaskGroup) -> Self {
        let Sources { disk, bucket, peers, telemetry } = sources;
        let this = Self {
            health: Health::default(),
            name: settings.node_name.as_str().into(),
            view: peers.as_ref().map(|peers| peers.view.clone()),
            causes: Arc::default(),
            bucket_judged: bucket.as_ref().map(|_| watch::Sender::new(Instant::now())),
        };
        let watching = disk::watch(disk, bucket.is_some(), this.clone());
        let stop = tasks.stop();
        tasks.spawn("disk health", async move { _ = stop.until_requested(watching).await });
        if let Some(bucket) = bucket {
            let watching = watch_bucket(bucket, this.clone());
            let stop = tasks.stop();
            tasks.spawn("bucket health", async move { _ = stop.until_requested(watching).await });
        }
        let mut isolation = peers.map(Isolation::new);
        let mut workers = Workers::new(!settings.worker_wait.is_zero());
        let own_slots = settings.worker_slots as u64;
        let health = this.clone();
        let stop = tasks.stop();
        tasks.spawn("health", async move {
            while stop.until_requested(sleep(UPDATE_EVERY)).await.is_some() {
                health.report(&kinds::NO_PEERS, isolation.as_mut().and_then(Isolation::problem));
                health.judge_workers(&mut workers, own_slots, telemetry.metrics.refusals());
            }
        });
        this
    }

    /// Sets the finding of this kind, with what was observed, or clears it. A cause is lowercase and has no full stop.
    pub(crate) fn report(&self, kind: &'static Kind, cause: Option<String>) {
        let mut causes = lock(&self.causes);
        let before = match &cause {
            Some(cause) => causes.insert(kind.id, cause.clone()),
            None => causes.remove(kind.id),
        };
        if before.is_some() == cause.is_some() {
            return;
        }
        let first = kinds::ALL.iter().find(|kind| causes.contains_key(kind.id));
        self.health.set(first.map(|kind| kind.state).unwrap_or_default());
        drop(causes);
        let Kind { id: finding, remedy, .. } = *kind;
        match cause {
            None => tracing::info!(finding, "Health finding cleared"),
            // Any client can cause this one, by a typing error.
            Some(cause) if *kind == kinds::REFUSED_ACTIONS => {
                tracing::info!(finding, cause, remedy, "New health finding");
            }
            Some(cause) => tracing::warn!(finding, cause, remedy, "New health finding"),
        }
    }

    /// The state, and the cause of this node's first finding.
    pub(crate) fn ask(&self) -> (HealthState, Option<String>) {
        (self.health.ask(), kinds::ALL.iter().find_map(|kind| self.cause(kind)))
    }

    /// Waits until the findings cover the bucket, which an idle node does not check until someone asks.
    pub(crate) async fn refresh(&self) {
        self.health.ask();
        let asked = Instant::now();
        let Some(judged) = self.bucket_judged.as_ref() else { return };
        if !self.has(&kinds::BUCKET_FAILING) {
            let mut judged = judged.subscribe();
            let is_known = |at: &Instant| *at >= asked || self.has(&kinds::BUCKET_FAILING);
            let _ =
                timeout(BUCKET_CHECK_DEADLINE + 4 * UPDATE_EVERY, judged.wait_for(is_known)).await;
        }
    }

    /// The findings of all members, the most important first.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.health.ask();
        findings::merge(&self.name, |kind| self.cause(kind), self.view().as_deref())
    }

    /// Whether this node itself has a finding.
    pub(crate) fn has(&self, kind: &Kind) -> bool {
        lock(&self.causes).contains_key(kind.id)
    }

    /// This node's own findings, as it advertises them to other members.
    pub(crate) fn bits(&self) -> u64 {
        kinds::ALL.iter().filter(|kind| self.has(kind)).map(|kind| kind.bit).sum()
    }

    /// What this node has observed, if it has the finding.
    pub(crate) fn cause(&self, kind: &Kind) -> Option<String> {
        lock(&self.causes).get(kind.id).cloned()
    }

    fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.as_ref().map(|view| Arc::clone(&view.borrow()))
    }

    fn judge_workers(&self, workers: &mut Workers, own_slots: u64, refusals: u64) {
        let mut sample = Sample { slots: own_slots, refusals, others_refuse: false };
        for member in self.view().iter().flat_map(|view| view.others()) {
            let properties = &member.properties;
            sample.slots += if properties.is_leaving { 0 } else { u64::from(properties.slots) };
            sample.others_refuse |= findings::advertises(&properties.load, &kinds::REFUSED_ACTIONS);
        }
        let verdict = workers.judge(Instant::now(), sample);
        // In this order a node is never `refused actions` on its way to or from `no worker`.
        if verdict.no_worker.is_some() {
            self.report(&kinds::NO_WORKER, verdict.no_worker);
            self.report(&kinds::REFUSED_ACTIONS, verdict.refused_actions);
        } else {
            self.report(&kinds::REFUSED_ACTIONS, verdict.refused_actions);
            self.report(&kinds::NO_WORKER, None);
        }
    }
}

/// Reports what the bucket store last learned of the bucket's settings. Sends no request.
fn report_retention(bucket: &Bucket, health: &NodeHealth) {
    let found = bucket.retention_findings().unwrap_or_default();
    for (kind, hazard) in [
        (&kinds::BUCKET_LIFECYCLE_RULE, RetentionKind::LifecycleRule),
        (&kinds::BUCKET_VERSIONING, RetentionKind::Versioning),
    ] {
        let found = found.iter().find(|found| found.kind == hazard);
        let cause = found.map(|it| format!("{}. {}", it.what, it.remedy.trim_end_matches('.')));
        health.report(kind, cause);
    }
}

async fn watch_bucket(bucket: Arc<Bucket>, health: NodeHealth) {
    let mut checked = None;
    loop {
        sleep(UPDATE_EVERY).await;
        report_retention(&bucket, &health);
        let began = Instant::now();
        let is_within = |time: Option<Instant>, age| time.is_some_and(|time| time.elapsed() < age);
        let recent = bucket.recent_attempts();
        let is_failing = health.has(&kinds::BUCKET_FAILING);
        let is_watched =
            is_within(health.health.last_asked().max(recent.failed), BUCKET_WATCHED_FOR);
        // Only a check can clear a problem: writes succeed in a bucket that has lost its contents.
        let evidence = if is_failing { checked } else { checked.max(recent.succeeded) };
        if (is_failing || is_watched) && !is_within(evidence, BUCKET_TRUSTED_FOR) {
            health.report(&kinds::BUCKET_FAILING, bucket.problem(BUCKET_CHECK_DEADLINE).await);
            checked = Some(Instant::now());
        }
        if let Some(judged) = &health.bucket_judged {
            judged.send_replace(began);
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

    fn problem(&mut self) -> Option<String> {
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
        Some(why.to_owned())
    }
}
