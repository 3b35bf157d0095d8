//! Tracks *retired* packs: those that are lost, deleted or about to be deleted. An index entry that
//! points into one counts as deleted, so a pack can go without a rewrite of the index. Does no I/O.
//!
//! Nodes publish retired packs as [`RetirementNotice`] objects in `state/`. The union of all
//! notices applies, so they need no commit. A lost notice can be derived again from a listing of
//! the packs.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;

use super::{
    entry::{Entry, Value},
    pack_set::PackSet,
};

/// An object in `state/` that lists retired packs.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct RetirementNotice {
    #[prost(message, required, tag = "1")]
    pub(super) packs: PackSet,
    /// A large blob that was last used before this time may lack a chunk. A use after this time has
    /// verified all chunks.
    #[prost(uint32, tag = "2")]
    pub(super) verify_chunks_before: u32,
    /// The start time of the last completed recovery.
    #[prost(uint32, tag = "3")]
    pub(super) recovered_at: u32,
}

impl RetirementNotice {
    pub(super) fn union(&self, other: &Self) -> Self {
        Self {
            packs: self.packs.union(&other.packs),
            verify_chunks_before: self.verify_chunks_before.max(other.verify_chunks_before),
            recovered_at: self.recovered_at.max(other.recovered_at),
        }
    }

    /// Turns an entry in a retired pack into a tombstone. The tombstone still hides older versions,
    /// and loses to a repacked copy of the item.
    pub(super) fn apply(&self, entry: Entry) -> Entry {
        let is_retired = entry.value.location().is_some_and(|at| self.packs.contains(at.pack));
        if is_retired { Entry { value: Value::Deleted, ..entry } } else { entry }
    }
}

/// Notices by their random names.
pub(super) type RetirementNotices = BTreeMap<u64, Arc<RetirementNotice>>;

/// The retired packs that one node knows.
#[derive(Debug, Default)]
pub(super) struct RetiredPacks {
    pub(super) published: RetirementNotices,
    /// Losses that this node has found, and that may not be published yet.
    unpublished: RetirementNotice,
    /// The union of `published` and `unpublished`.
    pub(super) all: Arc<RetirementNotice>,
}

impl RetiredPacks {
    pub(super) fn add_unpublished(&mut self, notice: &RetirementNotice) {
        self.unpublished = self.unpublished.union(notice);
        self.all = Arc::new(self.all.union(notice));
    }

    /// Relies on the notices alone, after a recovery.
    pub(super) fn clear_unpublished(&mut self) {
        self.unpublished = RetirementNotice::default();
        self.combine();
    }

    /// Replaces the published notices by those of a new listing. Returns `false` if all have
    /// vanished. That is a loss, because nodes delete a notice only after writing its successor.
    pub(super) fn adopt(&mut self, listed: RetirementNotices) -> bool {
        if listed.keys().eq(self.published.keys()) {
            return true;
        }
        let has_successor = !listed.is_empty();
        if !has_successor {
            self.unpublished = RetirementNotice::clone(&self.all);
        }
        self.published = listed;
        self.combine();
        has_successor
    }

    fn combine(&mut self) {
        self.all = Arc::new(
            self.published.values().fold(self.unpublished.clone(), |all, it| all.union(it)),
        );
    }
}
