//! The node's handle on its scheduler, standalone or in a cluster. It supplies the `Dispatch`, and
//! statistics for `/cluster`, `/metrics` and the load advertised to peers.
//!
//! Only the scheduling node reports cluster-wide numbers, so that sums over nodes are correct.

use std::sync::Arc;

use bbb_peer::work::ClusterDispatch;
use bbb_scheduler::{Dispatch, Scheduler, Snapshot};

/// The implementation behind `Dispatch`.
#[derive(Clone, Debug)]
pub(crate) enum Work {
    /// A standalone node's own scheduler.
    Alone(Arc<Scheduler>),
    /// The cluster's shared scheduler.
    Shared(Arc<ClusterDispatch>),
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
            Self::Alone(scheduler) => Arc::clone(scheduler) as Arc<dyn Dispatch>,
            Self::Shared(dispatch) => Arc::clone(dispatch) as Arc<dyn Dispatch>,
        }
    }

    /// This node's counts. All zero after shutdown.
    pub(crate) async fn own(&self) -> OwnWork {
        match self {
            Self::Alone(scheduler) => {
                let snapshot = scheduler.snapshot().await.unwrap_or_default();
                let slots =
                    snapshot.workers.iter().map(|worker| worker.busy.min(worker.offer.slots));
                let accepted = snapshot.queued + snapshot.executing;
                OwnWork { busy_slots: slots.sum(), accepted }
            }
            Self::Shared(dispatch) => {
                let counts = dispatch.counts().await.unwrap_or_default();
                OwnWork { busy_slots: dispatch.busy_slots(), accepted: counts.unfinished }
            }
        }
    }

    /// The scheduler's state, if this node runs it.
    pub(crate) async fn scheduled_here(&self) -> Option<Snapshot> {
        let scheduler = match self {
            Self::Alone(scheduler) => Arc::clone(scheduler),
            Self::Shared(dispatch) => dispatch.local_scheduler()?,
        };
        scheduler.snapshot().await.ok()
    }
}
