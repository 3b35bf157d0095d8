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

#[cfg(test)]
mod tests {
    use bbb_bucket_layout::keys::ObjectKind;

    use super::*;
    use crate::entry::{Key, Location, PackId};

    fn notice(number: u32) -> Arc<RetirementNotice> {
        let packs = [PackId { series: 1, number }].into_iter().collect();
        Arc::new(RetirementNotice { packs, ..RetirementNotice::default() })
    }

    /// The packs whose entries count as deleted.
    fn hidden(retired: &RetiredPacks) -> Vec<u32> {
        let entry = |number| {
            let at = Location { pack: PackId { series: 1, number }, offset: 0, len: 1 };
            Entry::of_use(Key([0; 16]), ObjectKind::Blob, 0).moved_to(Value::Packed(at))
        };
        (0..5).filter(|number| !retired.all.apply(entry(*number)).exists()).collect()
    }

    #[test]
    fn the_listed_notices_apply_and_own_losses_do_until_a_recovery() {
        let mut retired = RetiredPacks::default();
        retired.add_unpublished(&notice(1));
        assert!(retired.adopt([(2, notice(2)), (3, notice(3))].into()));
        assert_eq!(hidden(&retired), [1, 2, 3]);
        assert!(retired.adopt([(4, notice(4))].into()));
        assert_eq!(hidden(&retired), [1, 4]);
        retired.clear_unpublished();
        assert_eq!(hidden(&retired), [4]);
    }

    #[test]
    fn notices_that_vanish_are_reported_once_and_stay_in_force() {
        let mut retired = RetiredPacks::default();
        retired.adopt([(1, notice(1))].into());
        assert!(!retired.adopt([].into()));
        assert!(retired.adopt([].into()));
        assert_eq!(hidden(&retired), [1]);
    }
}
