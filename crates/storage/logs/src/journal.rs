//! The journal saves a node's live logs every second, so that they outlive the node.
//!
//! A journal is a sequence of entries, each with the new data of all the node's logs. The write
//! rate therefore does not depend on the number of actions, and is zero while nothing is printed.
//! An entry is deleted once all its logs are readable elsewhere.
//!
//! Entries are written one at a time and preserve each log's byte order. The writer and each reader
//! hold at most one entry in memory. Constants in `write.rs` bound the journal's size.
//!
//! `LocalLogs` drives the journal. A [`JournalStore`] stores it in the bucket or, without one, in a
//! local directory.

mod entry;
mod folder;
mod read;
mod write;

use bbb_store::journal::{EntryName, JournalStore, LogBloomFilter, MAX_ENTRY_BYTES};

pub use folder::JournalFolder;
pub(super) use write::{Journal, MIN_LOG_AGE};

#[cfg(test)]
mod tests;
