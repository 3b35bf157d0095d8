//! Decides which worker runs which action: a pure core and its driver.
//!
//! The interface is [`Dispatch`]. Clients submit actions and watch them; workers attach and get a
//! [`WorkerLink`].
//!
//! This crate does not depend on REAPI messages, files or commands. Results are opaque bytes.

pub mod core;
mod dispatch;
mod driver;
mod ids;
mod inline;
mod link;
mod operation;
mod types;
mod watch;

pub use dispatch::{
    Dispatch, DispatchError, Filter, Listing, Page, PoolState, Retries, Snapshot, StageKind,
    WorkerState,
};
pub use driver::Scheduler;
pub use ids::{Ids, SystemIds};
pub use inline::InlineBlobs;
pub use link::{HEARTBEAT_EVERY, LOST_AFTER_BEATS, SchedulerEnd, WorkerLink};
pub use operation::{AttemptHistory, End, Failure, OperationState, QueuePosition, Stage};
pub use types::{
    ActionKey, AttemptId, Demand, Description, FromWorker, Holding, HoldingState, IMAGE_PART_BYTES,
    InputPart, Known, Lease, MAX_INPUT_PARTS, MAX_SLOTS, OperationId, Outcome, PRIORITIES,
    Platform, Progress, RegistryLogin, Restrictions, Staged, Submission, TOOL_PART_BYTES, Task,
    ToWorker, WorkerOffer,
};
pub use watch::{Absence, Watch, Watched};
