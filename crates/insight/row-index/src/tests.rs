//! Tests of the journal, the compactor and the index together, on a store in memory.
//!
//! The clock is paused, so no timeout depends on the load of the machine.

mod attempts;
mod compaction;
mod faults;
mod forgetting;
mod formats;
mod queries;
mod rig;
mod sql;
mod writer;
