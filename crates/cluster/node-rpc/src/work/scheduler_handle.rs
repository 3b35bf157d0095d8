//! The node's handle on its scheduler, standalone or in a cluster. It supplies the `Dispatch`, and
//! statistics for `/cluster`, `/metrics` and the load advertised to peers.
//!
//! Only the leader reports cluster-wide numbers, so that sums over nodes are correct.

use std::sync::Arc;

use bbb_scheduler::{Dispatch, Scheduler, Snapshot, core::TurnAway, is_external};

use super::ClusterDispatch;

/// The implementation behind `Dispatch`.
#[derive(Clone, Debug)]
pub enum SchedulerHandle {
    /// A standalone node's own scheduler.
    Standalone(Arc<Scheduler>),
    /// The cluster's shared scheduler.
    Cluster(Arc<ClusterDispatch>),
}

/// This node's share of the cluster's work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalWork {
    /// Slots that are busy.
    pub busy_slots: u32,
    /// Operations that were accepted here and have not ended.
    pub accepted: usize,
}

impl SchedulerHandle {
    /// The interface for submitting actions.
    pub fn dispatch(&self) -> Arc<dyn Dispatch> {
        match self {
            Self::Standalone(scheduler) => Arc::clone(scheduler) as Arc<dyn Dispatch>,
            Self::Cluster(dispatch) => Arc::clone(dispatch) as Arc<dyn Dispatch>,
        }
    }

    /// This node's counts. All zero after shutdown.
    pub async fn local_work(&self) -> LocalWork {
        match self {
            Self::Standalone(scheduler) => {
                let snapshot = scheduler.snapshot().await.unwrap_or_default();
                let own = snapshot.workers.iter().filter(|worker| !is_external(&worker.offer.name));
                let slots = own.map(|worker| worker.busy.min(worker.offer.slots));
                let accepted = snapshot.queued + snapshot.executing;
                LocalWork { busy_slots: slots.sum(), accepted }
            }
            Self::Cluster(dispatch) => {
                let counts = dispatch.counts().await.unwrap_or_default();
                LocalWork { busy_slots: dispatch.busy_slots(), accepted: counts.unfinished }
            }
        }
    }

    /// Whether an external worker takes actions. False if the scheduler does not answer.
    pub async fn has_external_workers(&self) -> bool {
        let snapshot = self.dispatch().snapshot().await.unwrap_or_default();
        snapshot.workers.iter().any(|worker| is_external(&worker.offer.name) && !worker.draining)
    }

    /// Whether actions are queued that no worker can run, and for which no autoscaler starts one.
    /// False if the scheduler does not answer.
    pub async fn has_stranded_actions(&self) -> bool {
        let snapshot = self.dispatch().snapshot().await.unwrap_or_default();
        snapshot.queues.iter().any(|queue| queue.queued > 0 && queue.slots == 0 && !queue.is_asleep)
    }

    /// The scheduler's state, if this node runs it.
    pub async fn snapshot_if_leader(&self) -> Option<Snapshot> {
        self.local_scheduler()?.snapshot().await.ok()
    }

    /// See [`Scheduler::stop_calls`]. Does nothing unless this node runs the scheduler.
    pub async fn stop_calls(&self, which: TurnAway) {
        if let Some(scheduler) = self.local_scheduler() {
            scheduler.stop_calls(which).await;
        }
    }

    fn local_scheduler(&self) -> Option<Arc<Scheduler>> {
        match self {
            Self::Standalone(scheduler) => Some(Arc::clone(scheduler)),
            Self::Cluster(dispatch) => dispatch.local_scheduler(),
        }
    }
}
