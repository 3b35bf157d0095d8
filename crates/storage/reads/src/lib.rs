//! Read sets: which inputs a command accessed, and whether those inputs are the same in another
//! tree. Result reuse (`--reuse`) and input prefetching build on them.
//!
//! A [`ReadSet`] holds the paths that one execution looked up or listed. Evaluated against an input
//! tree, it gives [`Fact`]s. A command cannot tell two trees with the same facts apart.
//! [`ReadSetHistory`] stores the latest read sets of each [`CommandKey`].
//!
//! This crate knows neither how reads are observed nor who may get a result.

mod command;
mod encoding;
mod entry;
mod facts;
mod history;
mod set;
#[cfg(test)]
mod tests;

pub use command::CommandKey;
pub use entry::SubtreeEntry;
pub use facts::{EntryKind, Fact};
pub use history::{ReadSetHistory, RecordedExecution, Recording, reads_of};
pub use set::{AccessMarks, PathId, PrefetchSelection, ReadSet};
