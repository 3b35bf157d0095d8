//! What commands have looked at among their inputs, and whether that is the same in another tree.
//!
//! A [`ReadSet`] holds the paths that one run looked up or listed. Together with an input tree it gives [`Fact`]s. If
//! another tree gives the same facts, the same command sees the same there. [`History`] stores the latest runs of each
//! [`CommandKey`].
//!
//! This crate knows neither how reads are observed nor who may get a result.

mod command;
mod encoding;
mod entry;
mod facts;
mod history;
mod set;

pub use command::CommandKey;
pub use entry::Entry;
pub use facts::{EntryKind, Fact};
pub use history::{History, RecordedRun, Recording, reads_of};
pub use set::{Marks, PathId, ReadSet, Selection};
