//! The interface that gRPC services and workers use to reach a local or remote scheduler.

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::InstanceName;
use bbb_dyn_async::dyn_async;

use crate::{
    Demand, HeldTask, OperationId, OperationState, Platform, Submission, Watch, WorkerConnection,
    WorkerOffer,
};

/// Dispatches actions to workers and reports their progress.
#[dyn_async]
pub trait Dispatch: Send + Sync + fmt::Debug + 'static {
    /// Queues an action, or merges it with an identical one in flight. The operation continues for
    /// a while after the watch is dropped, so that a client can reconnect.
    ///
    /// # Errors
    /// [`DispatchError::Full`] if too much is queued, [`DispatchError::Stopped`] if the scheduler
    /// has stopped. In both cases nothing was queued.
    async fn submit(&self, submission: Submission) -> Result<Watch, DispatchError>;

    /// Looks up an operation. Finished operations are retained for some minutes.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn find(&self, id: OperationId) -> Result<Option<Watch>, DispatchError>;

    /// Lists one page of operations, ordered by id.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn list(&self, filter: OperationFilter, page: Page) -> Result<Listing, DispatchError>;

    /// Cancels an unfinished operation for all its watchers and kills its processes.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn cancel(&self, id: OperationId) -> Result<(), DispatchError>;

    /// Forgets an operation once it has ended; does not cancel it.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn forget(&self, id: OperationId) -> Result<(), DispatchError>;

    /// Attaches a worker with the tasks that it still holds. For each of them the worker receives
    /// [`ToWorker::Keep`](crate::ToWorker::Keep) or
    /// [`ToWorker::Abandon`](crate::ToWorker::Abandon). Dropping the connection detaches the
    /// worker.
    ///
    /// # Errors
    /// [`DispatchError::Full`] if there are too many workers, [`DispatchError::Stopped`] if the
    /// scheduler is gone.
    async fn attach(
        &self,
        offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<WorkerConnection, DispatchError>;

    /// Summarizes the scheduler's state for status pages and autoscalers.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn snapshot(&self) -> Result<Snapshot, DispatchError>;

    /// Like [`Self::snapshot`], for an autoscaler of the worker pool `pool`. While one keeps
    /// asking, actions wait for the workers that it will start.
    ///
    /// # Errors
    /// [`DispatchError::Stopped`] if the scheduler is gone.
    async fn snapshot_for_autoscaler(&self, _pool: &str) -> Result<Snapshot, DispatchError> {
        self.snapshot().await
    }
}

/// Why the scheduler refused a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DispatchError {
    /// A limit was reached. Retry later.
    #[error("the scheduler is full: {0}")]
    Full(String),
    /// The scheduler is stopping or has stopped. Try another one.
    #[error("the scheduler has stopped")]
    Stopped,
}

/// Which operations to list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationFilter {
    /// If set, only operations of this instance.
    pub instance: Option<InstanceName>,
    /// If set, only operations in this stage. One whose clients have left is not queued.
    pub stage: Option<StageKind>,
}

/// A stage without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StageKind {
    /// Waiting for a slot.
    Queued,
    /// Assigned to a worker.
    Executing,
    /// Finished.
    Completed,
}

/// Selects a page of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    /// Start after this operation.
    pub after: Option<OperationId>,
    /// Maximum number of operations.
    pub size: usize,
}

/// One page of operations. It may be short or empty even if more pages follow.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The matching operations, ordered by id.
    pub operations: Vec<Arc<OperationState>>,
    /// The `after` value for the next page; `None` on the last page.
    pub next: Option<OperationId>,
}

/// A scheduler at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The number of queued operations, without those whose clients have left.
    pub queued: usize,
    /// The number of operations assigned to workers.
    pub executing: usize,
    /// The number of retained finished operations.
    pub completed: usize,
    /// The workers, sorted by name.
    pub workers: Vec<WorkerState>,
    /// Unfinished operations, grouped by requirement and demand.
    pub queues: Vec<QueueState>,
    /// How many tasks were given to workers since this scheduler began.
    pub granted: u64,
    /// The total queue time of the granted tasks.
    pub waited: Duration,
    /// The attempts that were repeated. Zero in a snapshot from another node.
    pub retries: Retries,
}

/// The counts that the web UI, `status` and the metrics show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkCounts {
    /// The slots of all workers.
    pub slots: u64,
    /// Those in which an action runs.
    pub busy_slots: u64,
    /// The actions that workers have, also those that wait there for a slot.
    pub running_actions: u64,
    /// The actions that no worker has.
    pub queued_actions: u64,
    /// The calls of `run` that workers have. They take no slot.
    pub running_calls: u64,
    /// The calls that wait for a place, or for the runner of their job.
    pub queued_calls: u64,
}

impl Snapshot {
    /// Counts actions and calls apart.
    pub fn counts(&self) -> WorkCounts {
        let of_actions = || self.queues.iter().filter(|queue| !queue.is_for_calls);
        let running_actions: usize = of_actions().map(|queue| queue.executing).sum();
        let queued_actions: usize = of_actions().map(|queue| queue.queued).sum();
        WorkCounts {
            slots: self.workers.iter().map(|worker| u64::from(worker.offer.slots)).sum(),
            busy_slots: self.workers.iter().map(|worker| u64::from(worker.busy)).sum(),
            running_actions: running_actions as u64,
            queued_actions: queued_actions as u64,
            running_calls: self.executing.saturating_sub(running_actions) as u64,
            // A call that waits for the runner of its job is in no queue.
            queued_calls: self.queued.saturating_sub(queued_actions) as u64,
        }
    }
}

impl WorkCounts {
    /// The running actions and calls.
    pub fn running(&self) -> u64 {
        self.running_actions + self.running_calls
    }

    /// The queued actions and calls.
    pub fn queued(&self) -> u64 {
        self.queued_actions + self.queued_calls
    }
}

/// Counts failed attempts by their cause, since a scheduler began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retries {
    /// The worker reported a fault of its machine or of the store.
    pub worker_failed: u64,
    /// The worker was lost, or overran its deadline.
    pub worker_lost: u64,
}

/// A summary of the operations with the same requirement and demand.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    /// The required platform properties.
    pub requirement: Platform,
    /// The resources that each operation needs in addition to a slot.
    pub demand: Demand,
    /// Whether the operations are calls of `run`.
    pub is_for_calls: bool,
    /// The number of queued operations.
    pub queued: usize,
    /// The number of operations assigned to workers.
    pub executing: usize,
    /// How many of those have no slot yet: they are prefetched, or wait for their image.
    pub without_slot: usize,
    /// The age of the oldest queued operation.
    pub oldest_wait: Duration,
    /// The slots of workers that can run them, busy ones included.
    pub slots: u64,
    /// The slots that would finish the operations within
    /// [`Limits::slot_wait`](crate::core::Limits), and at least those in use on workers that are
    /// not draining.
    pub wanted_slots: u64,
    /// Whether no worker can run them, but an autoscaler is expected to start one.
    pub is_asleep: bool,
}

/// A worker at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerState {
    /// The worker's name, platform and capacity.
    pub offer: WorkerOffer,
    /// How many of its slots are busy.
    pub busy: u32,
    /// Whether it takes no further tasks.
    pub draining: bool,
    /// Why the worker is quarantined, until it passes a health check.
    pub quarantine_reason: Option<String>,
    /// The worker's other health findings.
    pub findings: crate::findings::WorkerFindings,
    /// How many calls it has, also those that have no runner yet.
    pub calls: u32,
    /// Its runners, busy or idle.
    pub runners: Vec<crate::RunnerState>,
}

impl WorkerState {
    /// Whether it has a call, or holds a runner for the next call of a job.
    pub fn serves_job(&self) -> bool {
        self.calls > 0 || self.runners.iter().any(|runner| runner.is_busy || runner.is_held)
    }
}
