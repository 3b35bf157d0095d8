//! Decides which worker runs which action: a pure core and its driver.
//!
//! The interface is [`Dispatch`]. Clients submit actions and watch them; workers attach and get a
//! [`WorkerConnection`].
//!
//! Each *operation* waits in an *action queue*, one for each kind of worker. A *lease* assigns it
//! to a worker as a *task*. Each lease is an *attempt*, and each start of the command an
//! *execution*. A worker runs one task in each *slot*, and prefetches a few more, which the
//! scheduler can *recall*.
//!
//! *Estimates* from earlier executions order the queues and reserve resources. The scheduler tests
//! a suspect worker with a *probe*, an action that has passed before, and *quarantines* a bad one.
//!
//! This crate does not depend on REAPI messages, files or commands. Results are opaque bytes.

mod connection;
pub mod core;
mod description;
mod dispatch;
mod driver;
mod estimate;
mod execution;
pub mod findings;
mod history;
mod ids;
mod inline;
mod operation;
mod protocol;
mod runners;
mod secrets;
mod types;
mod watch;

pub use bbb_platform::names::EXCLUSIVE_DEVICE;
pub use connection::{HEARTBEAT_EVERY, LOST_AFTER_BEATS, SchedulerEnd, WorkerConnection};
pub use description::{ActionKind, Description};
pub use dispatch::{
    Dispatch, DispatchError, Listing, OperationFilter, Page, QueueState, Retries, Snapshot,
    StageKind, WorkCounts, WorkerState,
};
pub use driver::Scheduler;
pub use estimate::{Estimate, EstimateBasis, Measurement};
pub use execution::{DiscardedExecution, Execution, ExecutionState, MAX_DISCARDED_EXECUTIONS};
pub use history::History;
pub use ids::{AttemptId, Ids, OperationId, SystemIds};
pub use inline::InlineBlobs;
pub use operation::{AttemptHistory, End, Failure, OperationState, QueuePosition, Stage};
pub use protocol::{
    FromWorker, HeldTask, HeldTaskState, Lease, MAX_AWAITING_IMAGE, MAX_SLOTS, MAX_WARM_TASKS,
    Outcome, ProbeResult, Progress, Staged, Taken, Task, ToWorker, WorkerOffer, is_external,
};
pub use runners::{
    CallGrant, MAX_IDLE_RUNNERS, MAX_RUNNERS, Owner, RunnerState, SPARE, SubmissionKind,
};
pub use secrets::Secrets;
pub use types::{
    ActionKey, Demand, IMAGE_PART_BYTES, InputPart, KnownOperation, LayerUse, MAX_INPUT_PARTS,
    PRIORITIES, Platform, RegistryCredentials, Restrictions, Share, Submission, TOOL_PART_BYTES,
};
pub use watch::{Absence, DroppedWatches, Watch};
