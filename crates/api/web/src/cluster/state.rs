//! Reads what all of the cluster's pages show: the nodes, their health findings, and the
//! scheduler's counts. It also draws their heading.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bbb_html::{Nav, Page, Tabs, Url, format};
use bbb_scheduler::{QueueState, WorkCounts, WorkerState, is_external};
use serde::{Serialize, Serializer};
use tokio::time::timeout;

use super::runners::RunnerSummary;
use crate::site::{Finding, NodeSummary, Site};

/// Bounds each read, so that the cluster's pages load while the scheduler or the bucket hangs.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(2);
/// How many action queues are shown: first those without workers, then the longest queues.
const MAX_ACTION_QUEUES: usize = 100;

/// The nodes and the queue at one moment.
#[derive(Default, Serialize)]
pub(super) struct ClusterState {
    pub(super) nodes: Vec<NodeSummary>,
    /// The names of the machines that the cluster has lost.
    pub(super) lost_machines: Vec<String>,
    pub(super) external_workers: Vec<ExternalWorker>,
    pub(super) runners: Vec<RunnerSummary>,
    /// The front page's JSON lists these under `attention`.
    #[serde(skip)]
    pub(super) findings: Vec<Finding>,
    /// If false, of the following counts only the slots are known.
    pub(super) scheduler_answers: bool,
    #[serde(flatten, serialize_with = "serialize_work")]
    pub(super) work: WorkCounts,
    /// The action queues. `pools` is their released JSON key.
    pub(super) pools: Vec<ActionQueueSummary>,
    /// The name of each quarantined worker, and the reason. The front page's JSON lists these under
    /// `attention`.
    #[serde(skip)]
    pub(super) quarantined_workers: Vec<(String, String)>,
}

/// One action queue: the unfinished actions, or the calls, that need the same kind of worker.
#[derive(Default, Serialize)]
pub(super) struct ActionQueueSummary {
    /// The platform properties and resources that they request, each as `name=value`.
    pub(super) asks_for: Vec<String>,
    pub(super) is_for_calls: bool,
    pub(super) running: u64,
    pub(super) queued: u64,
    /// The slots of the workers that match; 0 if none does.
    pub(super) slots: u64,
    pub(super) oldest_wait_ms: u64,
    /// Whether no worker matches, but an autoscaler is expected to start one.
    pub(super) is_asleep: bool,
}

impl ClusterState {
    pub(super) async fn read(site: &Site) -> Self {
        let mut nodes = site.cluster.nodes();
        nodes.sort_by(|left, right| left.name.cmp(&right.name));
        let mut findings = site.cluster.findings();
        let lost_machines = site.cluster.lost_machines();
        let Ok(Ok(snapshot)) = timeout(MAX_WAIT, site.dispatch.snapshot()).await else {
            let slots = nodes.iter().map(|node| u64::from(node.slots)).sum();
            let work = WorkCounts { slots, ..WorkCounts::default() };
            return Self { nodes, lost_machines, findings, work, ..Self::default() };
        };
        // The scheduler's numbers are newer than those that the nodes reported.
        let workers: HashMap<_, _> =
            snapshot.workers.iter().map(|worker| (&worker.offer.name, worker)).collect();
        for node in &mut nodes {
            let worker = workers.get(&node.name);
            node.slots = worker.map_or(node.slots, |worker| worker.offer.slots);
            node.busy_slots = worker.map_or(0, |worker| worker.busy);
        }
        let quarantined_workers = snapshot
            .workers
            .iter()
            .filter_map(|it| Some((it.offer.name.clone(), it.quarantine_reason.clone()?)));
        for finding in findings.iter_mut().filter(|finding| finding.kind == "worker_out") {
            finding.nodes = quarantined_workers.clone().map(|(name, _)| name).collect();
        }
        let mut pools: Vec<_> = snapshot.queues.iter().map(ActionQueueSummary::from).collect();
        pools.sort_by_key(|queue| (queue.slots > 0, Reverse(queue.queued)));
        pools.truncate(MAX_ACTION_QUEUES);
        let external = snapshot.workers.iter().filter(|worker| is_external(&worker.offer.name));
        Self {
            nodes,
            lost_machines,
            external_workers: external.map(ExternalWorker::from).collect(),
            runners: RunnerSummary::all(&snapshot),
            findings,
            scheduler_answers: true,
            work: snapshot.counts(),
            pools,
            quarantined_workers: quarantined_workers.collect(),
        }
    }

    pub(super) fn longest_action_wait_ms(&self) -> u64 {
        let of_actions = self.pools.iter().filter(|pool| !pool.is_for_calls);
        of_actions.map(|pool| pool.oldest_wait_ms).max().unwrap_or(0)
    }

    /// An empty page whose current tab is the one at `current`.
    pub(super) fn page(&self, current: &str) -> Page {
        let mut tabs = Tabs::new();
        for (label, count, path) in [
            ("Overview", 0, "/"),
            ("Queue", self.work.running() + self.work.queued(), "/queue"),
            ("Nodes", self.nodes.len() as u64, "/nodes"),
        ] {
            tabs = tabs.counted(label, count, &Url::new(path), path == current);
        }
        Page::new(Nav::Cluster, "Cluster").tabs(tabs).live(true)
    }
}

/// `running` and `queued` include the calls.
fn serialize_work<S: Serializer>(work: &WorkCounts, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map([
        ("running", work.running()),
        ("queued", work.queued()),
        ("running_calls", work.running_calls),
        ("queued_calls", work.queued_calls),
    ])
}

impl ActionQueueSummary {
    pub(super) fn noun(&self) -> &'static str {
        if self.is_for_calls { "call" } else { "action" }
    }

    pub(super) fn name(&self) -> String {
        if self.asks_for.is_empty() { "any worker".to_owned() } else { self.asks_for.join(", ") }
    }
}

impl From<&QueueState> for ActionQueueSummary {
    fn from(queue: &QueueState) -> Self {
        let properties = queue.requirement.redacted();
        let mut asks_for: Vec<_> =
            properties.map(|(name, value)| format!("{name}={value}")).collect();
        if queue.demand.millicpus > 0 {
            asks_for.push(format!("cpus={}", queue.demand.millicpus as f64 / 1000.0));
        }
        if queue.demand.memory_bytes > 0 {
            asks_for.push(format!("memory={}", format::bytes(queue.demand.memory_bytes)));
        }
        Self {
            asks_for,
            is_for_calls: queue.is_for_calls,
            running: queue.executing as u64,
            queued: queue.queued as u64,
            slots: queue.slots,
            oldest_wait_ms: queue.oldest_wait.as_millis() as u64,
            is_asleep: queue.is_asleep,
        }
    }
}

/// An attached external worker.
#[derive(Serialize)]
pub(super) struct ExternalWorker {
    /// `NAME@IDENTITY`.
    pub(super) name: String,
    pub(super) slots: u32,
    pub(super) busy_slots: u32,
    pub(super) draining: bool,
    /// Why the scheduler has quarantined the worker; `None` if it is in service.
    pub(super) trouble: Option<String>,
    pub(super) pools: Vec<String>,
    /// Without secrets.
    pub(super) platform: BTreeMap<String, String>,
}

impl From<&WorkerState> for ExternalWorker {
    fn from(WorkerState { offer, busy, draining, quarantine_reason, .. }: &WorkerState) -> Self {
        Self {
            name: offer.name.clone(),
            slots: offer.slots,
            busy_slots: *busy,
            draining: *draining,
            trouble: quarantine_reason.clone(),
            pools: offer.platform.pools().map(str::to_owned).collect(),
            platform: offer
                .platform
                .redacted()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        }
    }
}
