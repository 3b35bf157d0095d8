//! The node's handle on its scheduler, standalone or in a cluster. It supplies the `Dispatch`, and
//! statistics for `/cluster`, `/metrics` and the load advertised to peers.
//!
//! Only the scheduling node reports cluster-wide numbers, so that sums over nodes are correct.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bbb_node_rpc::work::ClusterDispatch;
use bbb_rows::PoolRow;
use bbb_scheduler::{Dispatch, Scheduler, Snapshot, is_external};
use bbb_tracker::pools;

/// The implementation behind `Dispatch`.
#[derive(Clone, Debug)]
pub(crate) enum Work {
    /// A standalone node's own scheduler.
    Standalone(Arc<Scheduler>),
    /// The cluster's shared scheduler.
    Cluster(Arc<ClusterDispatch>),
}

/// The part of the work that is this node's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnWork {
    /// Slots that are busy.
    pub(crate) busy_slots: u32,
    /// Operations that were accepted here and have not ended.
    pub(crate) accepted: usize,
}

impl Work {
    /// The interface for submitting actions.
    pub(crate) fn dispatch(&self) -> Arc<dyn Dispatch> {
        match self {
            Self::Standalone(scheduler) => Arc::clone(scheduler) as Arc<dyn Dispatch>,
            Self::Cluster(dispatch) => Arc::clone(dispatch) as Arc<dyn Dispatch>,
        }
    }

    /// This node's counts. All zero after shutdown.
    pub(crate) async fn own(&self) -> OwnWork {
        match self {
            Self::Standalone(scheduler) => {
                let snapshot = scheduler.snapshot().await.unwrap_or_default();
                let own = snapshot.workers.iter().filter(|worker| !is_external(&worker.offer.name));
                let slots = own.map(|worker| worker.busy.min(worker.offer.slots));
                let accepted = snapshot.queued + snapshot.executing;
                OwnWork { busy_slots: slots.sum(), accepted }
            }
            Self::Cluster(dispatch) => {
                let counts = dispatch.counts().await.unwrap_or_default();
                OwnWork { busy_slots: dispatch.busy_slots(), accepted: counts.unfinished }
            }
        }
    }

    /// Whether an external worker takes actions. False if the scheduler does not answer.
    pub(crate) async fn has_external_workers(&self) -> bool {
        let snapshot = self.dispatch().snapshot().await.unwrap_or_default();
        snapshot.workers.iter().any(|worker| is_external(&worker.offer.name) && !worker.draining)
    }

    /// Whether actions are queued that no worker can run, and for which no autoscaler starts one.
    /// False if the scheduler does not answer.
    pub(crate) async fn has_stranded_actions(&self) -> bool {
        let snapshot = self.dispatch().snapshot().await.unwrap_or_default();
        snapshot.pools.iter().any(|pool| pool.queued > 0 && pool.slots == 0 && !pool.is_asleep)
    }

    /// The scheduler's state, if this node runs it.
    pub(crate) async fn scheduled_here(&self) -> Option<Snapshot> {
        let scheduler = match self {
            Self::Standalone(scheduler) => Arc::clone(scheduler),
            Self::Cluster(dispatch) => dispatch.local_scheduler()?,
        };
        scheduler.snapshot().await.ok()
    }
}

/// The workers, slots, running and queued actions of each pool, by its name. Draining workers do not count.
///
/// A *pool* is a value of the platform property `Pool`; the default pool has the empty name. `snapshot.pools` is finer:
/// it has one queue for each set of requirements.
pub(crate) fn pool_loads(snapshot: &Snapshot) -> BTreeMap<&str, PoolRow> {
    let mut loads = BTreeMap::<&str, PoolRow>::new();
    for worker in snapshot.workers.iter().filter(|worker| !worker.draining) {
        let platform = &worker.offer.platform;
        let default = platform.served_pools().find(|pool| pool.is_empty());
        for pool in pools(platform.iter()).chain(default).collect::<BTreeSet<_>>() {
            let load = loads.entry(pool).or_default();
            load.workers += 1;
            load.slots += u64::from(worker.offer.slots);
        }
    }
    for queue in &snapshot.pools {
        let load =
            loads.entry(pools(queue.requirement.iter()).next().unwrap_or_default()).or_default();
        // Workers take more actions than they have slots. A scheduler of an earlier version does not say which.
        let running = (queue.executing.saturating_sub(queue.without_slot) as u64).min(queue.slots);
        load.running += running;
        load.queued += (queue.queued + queue.executing) as u64 - running;
    }
    loads
}
