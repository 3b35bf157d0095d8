//! What the scheduler knows about the health of all workers. Every node asks, so that each can name
//! a bad worker and its cause.

use std::{collections::BTreeMap, time::Duration};

use bbb_platform::WRONG_DEFAULT_IMAGE;
use bbb_scheduler::{WorkerState, is_external};
use bbb_sync::lock;
use tokio::time::sleep;

use super::{
    NodeHealth,
    findings::{Finding, MAX_NAMED},
    kinds::{self, FindingKind},
    tools,
};
use crate::work::Work;

const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The kinds that one worker can have. An external worker is not believed about the bucket or the policy.
pub(crate) const WORKER_KINDS: &[&FindingKind] = &[
    &kinds::DISK_FAILING,
    &kinds::DISK_FULL,
    &kinds::DISK_NEARLY_FULL,
    &kinds::FILES_DELETED,
    &kinds::SHARED_PORTS,
    &kinds::WORKER_FAILING,
    &kinds::DEFAULT_IMAGE_DIFFERS,
    &kinds::DUPLICATE_WORKER,
    &kinds::TOKEN_EXPIRING,
];

/// The workers as of the scheduler's last answer.
#[derive(Default)]
pub(super) struct Fleet {
    /// External workers are not in the cluster's view.
    pub(super) external_slots: u64,
    /// The causes of the findings that the scheduling node has as its own.
    of_scheduler: Vec<(&'static FindingKind, Option<String>)>,
    /// For the id of a kind, each worker's name and cause.
    of_workers: BTreeMap<&'static str, BTreeMap<String, String>>,
}

/// Reports on the workers until the future is dropped.
pub(super) async fn watch(work: Work, health: NodeHealth) {
    loop {
        sleep(CHECK_EVERY).await;
        let here = work.scheduled_here().await;
        let schedules = here.is_some();
        let snapshot = match here {
            Some(snapshot) => Ok(snapshot),
            None => work.dispatch().snapshot().await,
        };
        let Ok(snapshot) = snapshot else { continue };
        let fleet = Fleet::of(&snapshot.workers);
        for (kind, cause) in &fleet.of_scheduler {
            health.report(kind, cause.clone().filter(|_| schedules));
        }
        *lock(&health.fleet) = fleet;
    }
}

impl Fleet {
    fn of(workers: &[WorkerState]) -> Self {
        let active = workers.iter().filter(|worker| !worker.draining).map(|worker| &worker.offer);
        let external = active.clone().filter(|offer| is_external(&offer.name));
        let with_tools = active.clone().filter(|it| !it.platform.contains(WRONG_DEFAULT_IMAGE));
        let out = workers.iter().filter_map(|it| Some((&it.offer.name, it.trouble.as_ref()?)));
        let causes = |kind: &FindingKind| {
            let cause =
                |it: &WorkerState| Some((it.offer.name.clone(), it.findings.get(kind.id)?.clone()));
            workers.iter().filter_map(cause).collect()
        };
        Self {
            external_slots: external.map(|offer| u64::from(offer.slots)).sum(),
            of_scheduler: vec![
                (&kinds::TOOLS_DIFFER, tools::difference(with_tools)),
                (&kinds::MIXED_ARCHITECTURES, tools::mixed_architectures(active)),
                (&kinds::WORKER_OUT, joined(named_causes(out))),
            ],
            of_workers: WORKER_KINDS.iter().map(|kind| (kind.id, causes(kind))).collect(),
        }
    }

    /// Adds the workers that have a finding, and the causes that members do not advertise.
    pub(super) fn add_to(&self, finding: &mut Finding) {
        if let Some((_, cause)) = self.of_scheduler.iter().find(|(kind, _)| *kind == finding.kind) {
            finding.cause.clone_from(cause);
        }
        if let Some(causes) = self.of_workers.get(finding.kind.id) {
            finding.nodes.extend(causes.keys().cloned());
            finding.cause =
                joined(finding.cause.take().into_iter().chain(named_causes(causes.iter())));
        }
    }

    pub(super) fn workers_with(&self, kind: &FindingKind) -> usize {
        self.of_workers.get(kind.id).map_or(0, BTreeMap::len)
    }
}

fn named_causes<'a>(
    causes: impl Iterator<Item = (&'a String, &'a String)>,
) -> impl Iterator<Item = String> {
    causes.take(MAX_NAMED).map(|(name, cause)| format!("worker {name}: {cause}"))
}

fn joined(causes: impl Iterator<Item = String>) -> Option<String> {
    causes.reduce(|all, one| format!("{all}; {one}"))
}
