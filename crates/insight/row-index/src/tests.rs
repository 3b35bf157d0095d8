//! Tests of the row archive's writer and compactor and of the index together, on an object store in
//! memory.
//!
//! The clock is paused, so no timeout depends on the load of the machine.

mod attempts;
mod calls;
mod compaction;
mod faults;
mod forgetting;
mod formats;
mod queries;
mod restriction;
mod rig;
mod sealing;
mod short_ids;
mod sql;
mod writer;
