//! The health check of all workers. Every node polls the scheduler for their state, so that
//! `status` on any node can name a bad worker and the cause.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_inventory::{Follower, Verdicts};
use bbb_node_rpc::work::SchedulerHandle;
use bbb_scheduler::{Snapshot, WorkerState, is_external};
use bbb_sync::lock;
use tokio::time::sleep;

use super::{
    NodeHealth,
    causes::{MAX_NAMED, joined},
    findings::Finding,
    kinds::{self, FindingKind},
    tools,
};

const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The kinds that one worker can have. Other kinds, such as those about the bucket or the policy,
/// are ignored if an external worker reports them.
pub const WORKER_KINDS: &[&FindingKind] = &[
    &kinds::DISK_FAILING,
    &kinds::DISK_HANGS,
    &kinds::DISK_FULL,
    &kinds::DISK_NEARLY_FULL,
    &kinds::FILES_DELETED,
    &kinds::NO_BRIDGE,
    &kinds::NO_LIMITS,
    &kinds::WORKER_FAILING,
    &kinds::DEFAULT_IMAGE_DIFFERS,
    &kinds::DUPLICATE_WORKER,
    &kinds::TOKEN_EXPIRING,
];

/// The health of all workers, as of the scheduler's last snapshot.
#[derive(Default)]
pub(super) struct Fleet {
    /// The slots of external workers, which `ClusterView` does not list.
    pub(super) external_slots: u64,
    /// The `--node_name` of each external worker.
    pub(super) external_names: BTreeSet<String>,
    /// The queued and running actions of the cluster if this node is the leader, and otherwise 0.
    pub(super) scheduled_here: usize,
    /// The cluster-wide findings, which only the leader reports as its own, each with its cause.
    leader_findings: Vec<(&'static FindingKind, Option<String>)>,
    /// For the id of a kind, each worker's name and cause.
    worker_findings: BTreeMap<&'static str, BTreeMap<String, String>>,
}

/// Reports on the workers until the future is dropped.
pub(super) async fn watch(
    scheduler: SchedulerHandle,
    inventory: Arc<Follower>,
    health: NodeHealth,
) {
    loop {
        sleep(CHECK_EVERY).await;
        let local_snapshot = scheduler.snapshot_if_leader().await;
        let is_leader = local_snapshot.is_some();
        let snapshot = match local_snapshot {
            Some(snapshot) => Ok(snapshot),
            None => scheduler.dispatch().snapshot().await,
        };
        let Ok(snapshot) = snapshot else { continue };
        let fleet = Fleet::of(&snapshot, &inventory.verdicts(), is_leader);
        for (kind, cause) in &fleet.leader_findings {
            health.report(kind, cause.clone().filter(|_| is_leader));
        }
        *lock(&health.fleet) = fleet;
    }
}

impl Fleet {
    fn of(snapshot: &Snapshot, inventory: &Verdicts, is_leader: bool) -> Self {
        let Snapshot { workers, queued, executing, .. } = snapshot;
        let active = workers.iter().filter(|worker| !worker.draining).map(|worker| &worker.offer);
        let external = active.clone().filter(|offer| is_external(&offer.name));
        let running = active.clone().map(|offer| offer.name.as_str()).collect();
        let quarantined =
            workers.iter().filter_map(|it| Some((&it.offer.name, it.quarantine_reason.as_ref()?)));
        let causes = |kind: &FindingKind| {
            let cause =
                |it: &WorkerState| Some((it.offer.name.clone(), it.findings.get(kind.id)?.clone()));
            workers.iter().filter_map(cause).collect()
        };
        Self {
            external_slots: external.map(|offer| u64::from(offer.slots)).sum(),
            external_names: (workers.iter())
                .filter_map(|it| Some(it.offer.name.split_once('@')?.0.to_owned()))
                .collect(),
            scheduled_here: if is_leader { queued + executing } else { 0 },
            leader_findings: vec![
                (&kinds::TOOLS_DIFFER, inventory.difference(&running, SystemTime::now())),
                (&kinds::MIXED_SANDBOXES, tools::mixed_sandboxes(active.clone())),
                (&kinds::MIXED_ARCHITECTURES, tools::mixed_architectures(active)),
                (&kinds::WORKER_OUT, joined(named_causes(quarantined))),
            ],
            worker_findings: WORKER_KINDS.iter().map(|kind| (kind.id, causes(kind))).collect(),
        }
    }

    /// Adds the workers that have a finding, and the causes that members do not advertise.
    pub(super) fn add_to(&self, finding: &mut Finding) {
        if let Some((_, cause)) =
            self.leader_findings.iter().find(|(kind, _)| *kind == finding.kind)
        {
            finding.cause.clone_from(cause);
        }
        if let Some(causes) = self.worker_findings.get(finding.kind.id) {
            finding.nodes.extend(causes.keys().cloned());
            finding.cause =
                joined(finding.cause.take().into_iter().chain(named_causes(causes.iter())));
        }
    }

    pub(super) fn workers_with(&self, kind: &FindingKind) -> usize {
        self.worker_findings.get(kind.id).map_or(0, BTreeMap::len)
    }
}

fn named_causes<'a>(
    causes: impl Iterator<Item = (&'a String, &'a String)>,
) -> impl Iterator<Item = String> {
    causes.take(MAX_NAMED).map(|(name, cause)| format!("worker {name}: {cause}"))
}
