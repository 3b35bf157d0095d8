//! Tests of the journal, the compactor and the index together, on a store in memory.

mod compaction;
mod forgetting;
mod formats;
mod gate;
mod queries;
mod rig;
mod sql;
mod writer;
