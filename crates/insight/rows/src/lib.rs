//! The schema of the build history: one Rust type for each table's rows, and the [`Recorder`] that
//! buffers them in memory, and drops them rather than block. A *row* records one event, such as a
//! cache lookup, an execution, a test run or an *invocation* (one Bazel command). This crate makes
//! no rows and stores none.
//!
//! `bbb-tracker` makes rows from REAPI calls and `bbb-build-events` from Bazel's event stream.
//! `bbb-row-archive` stores them in the bucket, and `bbb-row-index` queries them.
//!
//! Each table is declared once. The declaration gives the struct, its JSON form, and through
//! [`Row`] the columns for Parquet, SQL and the manual. Columns and enumeration variants are only
//! ever added: a reader skips columns that it does not know, and takes an absent one as empty. No
//! row holds the value of an option or variable of an action.

mod action;
mod any_row;
mod audit;
mod build;
mod column;
mod declare;
mod discarded_run;
pub mod fingerprint;
mod instance_set;
mod miss;
mod node;
mod private;
mod recheck;
mod recorder;
mod run_id;
pub mod spelling;
#[cfg(test)]
mod tests;
mod tool_cache;

pub use action::{
    ActionRow, CANCELLED, ConflictRow, MissReason, NotReused, Outcome, QueueCause, Reuse, misses,
};
pub use any_row::{AnyRow, RowTable, StoredRow};
pub use audit::{AuditEvent, AuditRow};
pub use build::{BuildStatus, InvocationRow, TargetRow, TargetStatus, TestRow, TestStatus};
pub use column::{Cell, Column, ColumnType, Row, Timestamp, Value};
pub use discarded_run::{DiscardedRunRow, RunState};
pub use instance_set::InstanceSet;
pub use miss::{Baseline, Cause, CauseKind, Change, MissRow};
pub use node::{EntryKind, EvictionReason, EvictionRow, NodeRow, Peer, PoolRow, Tier, TransferRow};
pub use private::{CALL_TOOL, is_stand_in, short_hash, stand_in, with_short_hashes};
pub use recheck::{RecheckRow, Verdict};
pub use recorder::{Recorder, RowReceiver};
pub use run_id::{InvocationAttemptId, MAX_INVOCATION_ATTEMPTS, build_id_in};
pub use tool_cache::ToolCacheRow;

/// The header in which a runner's proxy names the call that has started a build. Its value replaces
/// the build id of the events.
pub const CALL_ID_HEADER: &str = "x-bbb-call";

/// The header of `Execute` in which `run` says where a call comes from: form-encoded pairs with the
/// keys of Bazel's `--build_metadata`, such as `BRANCH_NAME`.
pub const CALL_ORIGIN_HEADER: &str = "x-bbb-origin";
