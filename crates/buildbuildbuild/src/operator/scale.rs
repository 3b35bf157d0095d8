//! The route `/api/v1/scale`: how many slots a pool needs, for KEDA and other autoscalers.

use std::{sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Query, State},
    http::StatusCode,
};
use bbb_rows::PoolRow;
use bbb_scheduler::Snapshot;
use bbb_tracker::pools;
use serde::{Deserialize, Serialize};

use super::NodeState;
use crate::work::pool_loads;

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
}

/// Without an answer from the scheduler this fails, because zeros would remove all workers.
pub(super) async fn page(
    State(node): State<Arc<NodeState>>,
    Query(ScaleQuery { pool }): Query<ScaleQuery>,
) -> Result<Json<SlotDemand>, (StatusCode, String)> {
    let snapshot = node.scheduler_snapshot(SCHEDULER_TIMEOUT).await;
    let snapshot = snapshot.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error + "\n"))?;
    // Normalizes the name: `default` becomes the empty name of the default pool.
    let pool = pools([("Pool", pool.trim())].into_iter()).next().unwrap_or_default();
    let run_time = node.telemetry.metrics.mean_run_time(pool);
    Ok(Json(demand(&snapshot, pool, run_time, node.slot_wait)))
}

/// Counts the slots that are in use, and enough further ones to start all queued actions within `wait`.
fn demand(
    snapshot: &Snapshot,
    pool: &str,
    run_time: Option<Duration>,
    wait: Duration,
) -> SlotDemand {
    let PoolRow { queued, running, slots, .. } =
        pool_loads(snapshot).remove(pool).unwrap_or_default();
    // One slot runs `wait / run_time` actions in time. The lower bound keeps one slot for any queue.
    let slots_per_action =
        run_time.map_or(1.0, |time| time.div_duration_f64(wait).clamp(1e-6, 1.0));
    let desired_slots = running + (queued as f64 * slots_per_action).ceil() as u64;
    SlotDemand { queued, running, slots, desired_slots }
}

#[cfg(test)]
mod tests {
    use bbb_scheduler::{Platform, PoolState, WorkerOffer, WorkerState};

    use super::*;

    const WAIT: Duration = Duration::from_secs(30);

    fn cluster() -> Snapshot {
        let gpu: Platform = [("Pool".to_owned(), "gpu".to_owned())].into_iter().collect();
        let worker = |platform: &Platform, slots, draining| WorkerState {
            offer: WorkerOffer { platform: platform.clone(), ..WorkerOffer::of("w", slots) },
            busy: 0,
            draining,
        };
        Snapshot {
            workers: vec![
                worker(&gpu, 4, false),
                worker(&gpu, 4, true),
                worker(&Platform::default(), 8, false),
            ],
            pools: vec![PoolState {
                requirement: gpu,
                queued: 98,
                executing: 6,
                slots: 4,
                ..PoolState::default()
            }],
            ..Snapshot::default()
        }
    }

    #[test]
    fn short_actions_need_fewer_slots_and_none_needs_more_than_one() {
        // Of the 6 executing actions, 2 have no slot and count as queued. At 3 s each, 100 need 10 slots for `WAIT`.
        for (run_time_s, desired_slots) in
            [(None, 104), (Some(600), 104), (Some(3), 14), (Some(0), 5)]
        {
            let found = demand(&cluster(), "gpu", run_time_s.map(Duration::from_secs), WAIT);
            assert_eq!(found, SlotDemand { queued: 100, running: 4, slots: 4, desired_slots });
        }
    }

    #[test]
    fn an_idle_pool_needs_no_slots() {
        // Actions without a pool run on any worker that is not draining: 8 + 4 slots.
        assert_eq!(
            demand(&cluster(), "", None, WAIT),
            SlotDemand { slots: 12, ..SlotDemand::default() }
        );
        assert_eq!(demand(&cluster(), "unknown", None, WAIT), SlotDemand::default());
    }
}
