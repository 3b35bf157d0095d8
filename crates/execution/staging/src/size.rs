//! [`StagingCost`]: the estimated time, disk space and memory for staging a part of a tree. Staging
//! compares these costs to choose between a copy, a delta and a new base.

use std::ops::{AddAssign, SubAssign};

use bbb_reads::SubtreeEntry;
use bbb_reapi::FileNode;
use bbb_store::Totals;

/// Copying this many bytes takes about as long as creating a file.
const BYTES_PER_WEIGHT: u64 = 32 << 10;

/// Each entry is charged one block, for a directory or for the unused end of a file.
const ENTRY_DISK_BYTES: u64 = 4096;

/// The average memory for an entry, besides its `Directory` message.
const ENTRY_MEMORY_BYTES: u64 = 80;

/// The costs of some entries of a tree. Sums saturate, because clients declare the sizes of files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StagingCost {
    /// The time to stage them, in units of one small file.
    pub(crate) weight: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) memory_bytes: u64,
}

impl StagingCost {
    /// A symlink, or a directory without its entries.
    pub(crate) const ONE_ENTRY: Self = Self::new(1, 0, 0);

    /// A directory with all that is below it.
    pub(crate) const fn of_tree(totals: Totals) -> Self {
        Self::new(totals.nodes.saturating_add(1), totals.bytes, totals.memory_bytes)
    }

    pub(crate) fn of_file(file: &FileNode) -> Self {
        Self::new(1, file.digest.size_bytes(), 0)
    }

    pub(crate) fn of_entry(entry: SubtreeEntry<'_>) -> Self {
        match entry {
            SubtreeEntry::File(file) => Self::of_file(file),
            SubtreeEntry::Symlink(_) => Self::ONE_ENTRY,
            SubtreeEntry::Directory(tree) => Self::of_tree(tree.totals()),
        }
    }

    const fn new(entries: u64, content_bytes: u64, message_bytes: u64) -> Self {
        Self {
            weight: entries.saturating_add(content_bytes / BYTES_PER_WEIGHT),
            disk_bytes: entries.saturating_mul(ENTRY_DISK_BYTES).saturating_add(content_bytes),
            memory_bytes: entries.saturating_mul(ENTRY_MEMORY_BYTES).saturating_add(message_bytes),
        }
    }

    fn combine(&mut self, other: Self, operation: fn(u64, u64) -> u64) {
        self.weight = operation(self.weight, other.weight);
        self.disk_bytes = operation(self.disk_bytes, other.disk_bytes);
        self.memory_bytes = operation(self.memory_bytes, other.memory_bytes);
    }
}

impl AddAssign for StagingCost {
    fn add_assign(&mut self, other: Self) {
        self.combine(other, u64::saturating_add);
    }
}

impl SubAssign for StagingCost {
    fn sub_assign(&mut self, other: Self) {
        self.combine(other, u64::saturating_sub);
    }
}
