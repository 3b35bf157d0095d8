//! The rows that record what builds and nodes did, and the recorder that collects them.
//!
//! Each table is declared once. The declaration gives the struct, its JSON form, and through [`Row`] the
//! columns for Parquet, SQL and the manual. Columns and words are only ever added: a reader skips columns
//! that it does not know, and takes an absent one as empty. No row holds the value of an option or variable of an action.

mod action;
mod build;
mod column;
mod declare;
mod fact;
mod miss;
mod node;
mod recorder;
mod run_id;
pub mod spelling;
#[cfg(test)]
mod tests;

pub use action::{ActionRow, ConflictRow, MissReason, Outcome, QueueCause, misses};
pub use build::{BuildStatus, InvocationRow, TargetRow, TargetStatus, TestRow, TestStatus};
pub use column::{Cell, Column, ColumnType, Row, Timestamp, Value};
pub use fact::{Fact, Table};
pub use miss::{Baseline, Cause, CauseKind, Change, MissRow};
pub use node::{EntryKind, EvictionReason, EvictionRow, NodeRow, Peer, PoolRow, Tier, TransferRow};
pub use recorder::{Receiver, Recorder};
pub use run_id::{MAX_RUNS, RunId, build_id_in};
