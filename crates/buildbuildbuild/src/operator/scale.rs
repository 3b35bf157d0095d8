//! The route `/api/v1/scale`: how many slots a worker pool needs, for KEDA and other autoscalers.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Query, State},
    http::StatusCode,
};
use bbb_rows::PoolRow;
use bbb_scheduler::{Snapshot, WorkerState, findings::DISK_HANGS};
use bbb_tracker::pools;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::NodeState;
use crate::node::pool_loads::pool_loads;

const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
pub(super) struct ScaleQuery {
    /// The value of the platform property `Pool`.
    #[serde(default)]
    pool: String,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct SlotDemand {
    queued: u64,
    running: u64,
    slots: u64,
    desired_slots: u64,
    /// The workers to remove first.
    idle_workers: Vec<String>,
    /// The pool's workers but for unfit ones, so that an autoscaler can replace other machines.
    workers: Vec<String>,
}

/// Without an answer from the scheduler this fails, because zeros would remove all workers.
pub(super) async fn page(
    State(node): State<Arc<NodeState>>,
    Query(ScaleQuery { pool }): Query<ScaleQuery>,
) -> Result<Json<SlotDemand>, (StatusCode, String)> {
    // Normalizes the name: `default` becomes the empty name of the default pool.
    let pool = pools([("Pool", pool.trim())].into_iter()).next().unwrap_or_default();
    let dispatch = node.scheduler.dispatch();
    let view = node.view();
    let members = view.iter().flat_map(|view| view.members());
    let unfit =
        Vec::from_iter(members.filter(|it| it.properties.unfit.is_some()).map(|it| &*it.id.name));
    let why = match timeout(SCHEDULER_TIMEOUT, dispatch.snapshot_for_autoscaler(pool)).await {
        Ok(Ok(snapshot)) => return Ok(Json(demand(&snapshot, pool, &unfit))),
        Ok(Err(error)) => format!("{error}\n"),
        Err(_) => "the scheduler does not answer\n".to_owned(),
    };
    Err((StatusCode::SERVICE_UNAVAILABLE, why))
}

fn demand(snapshot: &Snapshot, pool: &str, unfit_nodes: &[&str]) -> SlotDemand {
    let PoolRow { queued, running, slots, .. } =
        pool_loads(snapshot).remove(pool).unwrap_or_default();
    let queues = snapshot
        .queues
        .iter()
        .filter(|queue| pools(queue.requirement.iter()).next().unwrap_or_default() == pool);
    let workers = snapshot
        .workers
        .iter()
        .filter(|worker| worker.offer.platform.served_pools().any(|it| it == pool));
    let is_unfit = |worker: &&WorkerState| {
        unfit_nodes.contains(&&*worker.offer.name) || worker.findings.contains_key(DISK_HANGS)
    };
    // An autoscaler counts machines, so it must keep the unfit ones on top of those that work.
    let unfit_slots: u64 =
        workers.clone().filter(is_unfit).map(|it| u64::from(it.offer.slots)).sum();
    // A call needs its worker, and a job needs the worker that holds its runner, however few slots
    // they use.
    let with_jobs = workers.clone().filter(|it| it.serves_job() && !it.draining && !is_unfit(it));
    let job_slots: u64 = with_jobs.map(|it| u64::from(it.offer.slots)).sum();
    let wanted_slots = queues.map(|queue| queue.wanted_slots).sum::<u64>().max(job_slots);
    let is_idle = |it: &&WorkerState| it.busy == 0 && !it.serves_job() && !it.draining;
    let name = |worker: &WorkerState| worker.offer.name.clone();
    SlotDemand {
        queued,
        running,
        slots,
        desired_slots: if wanted_slots == 0 { 0 } else { wanted_slots + unfit_slots },
        idle_workers: workers.clone().filter(is_idle).map(name).collect(),
        workers: workers.filter(|it| !is_unfit(it)).map(name).collect(),
    }
}

#[cfg(test)]
mod tests {
    use bbb_scheduler::{Platform, RunnerState, WorkerOffer};

    use bbb_scheduler::QueueState;

    use super::*;

    #[test]
    fn keeps_the_workers_that_have_a_call_or_hold_a_runner() {
        let worker = |name, calls, is_held| WorkerState {
            offer: WorkerOffer::of(name, 4),
            busy: 0,
            draining: false,
            quarantine_reason: None,
            findings: Default::default(),
            calls,
            runners: vec![RunnerState { is_held, ..RunnerState::default() }],
        };
        let workers =
            vec![worker("call", 1, false), worker("held", 0, true), worker("idle", 0, false)];
        let demand = demand(&Snapshot { workers, ..Snapshot::default() }, "", &[]);
        assert_eq!((demand.desired_slots, demand.idle_workers), (8, vec!["idle".into()]));
    }

    #[test]
    fn sums_the_queues_of_one_pool_and_names_its_idle_workers() {
        let gpu: Platform = [("Pool".to_owned(), "gpu".to_owned())].into_iter().collect();
        let worker = |name, platform: &Platform, busy, draining| WorkerState {
            offer: WorkerOffer { platform: platform.clone(), ..WorkerOffer::of(name, 4) },
            busy,
            draining,
            quarantine_reason: None,
            findings: Default::default(),
            calls: 0,
            runners: Vec::new(),
        };
        let queue = |queued, executing: usize, wanted_slots| QueueState {
            requirement: gpu.clone(),
            queued,
            executing,
            without_slot: executing.saturating_sub(4),
            slots: 4,
            wanted_slots,
            ..QueueState::default()
        };
        let snapshot = Snapshot {
            workers: vec![
                worker("busy", &gpu, 4, false),
                worker("leaving", &gpu, 0, true),
                worker("idle", &Platform::default(), 0, false),
            ],
            queues: vec![queue(98, 6, 14), queue(3, 0, 3)],
            ..Snapshot::default()
        };
        // Of the 6 executing actions, 2 have no slot and count as queued.
        assert_eq!(
            demand(&snapshot, "gpu", &[]),
            SlotDemand {
                queued: 103,
                running: 4,
                slots: 4,
                desired_slots: 17,
                idle_workers: Vec::new(),
                workers: vec!["busy".into(), "leaving".into()]
            }
        );
        // Actions without a pool run on any worker that is not draining.
        assert_eq!(
            demand(&snapshot, "", &[]),
            SlotDemand {
                slots: 8,
                idle_workers: vec!["idle".into()],
                workers: ["busy", "leaving", "idle"].map(Into::into).into(),
                ..SlotDemand::default()
            }
        );
        assert_eq!(demand(&snapshot, "unknown", &[]), SlotDemand::default());
        let with_unfit = demand(&snapshot, "gpu", &["leaving"]);
        assert_eq!((with_unfit.desired_slots, with_unfit.workers), (17 + 4, vec!["busy".into()]));
        assert_eq!(demand(&snapshot, "", &["leaving"]).desired_slots, 0);
    }
}
