//! Makes rows from REAPI calls: one for each cache lookup, uploaded result and execution, and sums
//! of transferred blobs. It hands them to the recorder of `bbb-rows` and to `bbb-telemetry`. It
//! also lists the queued and running actions for the web UI, and notifies a [`CacheObserver`] of
//! cache hits and reuses.
//!
//! The gRPC services report to a [`Tracker`]. A report does no I/O and never waits; background
//! tasks do the rest. The node that accepts a request records it, so a cluster needs no
//! coordination to record it once.

mod action_rows;
mod anonymous;
mod comparison;
mod discarded_run;
mod execution;
mod history;
mod late_failure;
mod live;
mod observer;
mod queue_cause;
mod request;
mod result;
mod result_summary;
mod reuse;
mod shape;
mod tracker;
mod transfers;

pub use action_rows::PendingUpload;
pub use bbb_rows::NotReused;
pub use execution::{
    AdmittedAction, CALL_COMMAND, PendingExecution, ResumedCall, TrackedExecution,
};
pub use history::conflict_row;
pub use live::{
    LiveAction, LiveActions, LiveStage, PRIVATE_SOURCE, describe, is_call, is_private, log_names,
    pools, search_live, search_unstarted,
};
pub use observer::CacheObserver;
pub use request::{ActionRequest, digest_text};
pub use result::{is_test, worker_text};
pub use result_summary::ResultSummary;
pub use reuse::ReusableResult;
pub use tracker::Tracker;
pub use transfers::{Transfer, TransferMeter};
