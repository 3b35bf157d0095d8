//! Daily sums for the cache report of `bbb-trends`: what each storage tier evicted, and which
//! targets gave different outputs for equal inputs.

use std::collections::BTreeSet;

use bbb_rows::{ConflictRow, EntryKind, EvictionRow};
use serde::{Deserialize, Serialize};

use super::merge::{Max, Merge, Tally, mergeable};

/// How many of the blobs that were never read are kept by hash.
const MAX_UNREAD_BLOBS: usize = 10;

mergeable! {
    /// The entries removed from one tier.
    Evictions {
        /// All entries and their bytes.
        pub removed: Tally,
        /// The blobs that were never read, and their bytes.
        pub unread: Tally,
        largest_unread: LargestBlobs,
    }
}

impl Evictions {
    /// Size and hash of the largest blobs that were never read, largest first.
    pub fn largest_unread(&self) -> impl Iterator<Item = &(u64, String)> {
        self.largest_unread.0.iter().rev()
    }
}

impl From<&EvictionRow> for Evictions {
    fn from(row: &EvictionRow) -> Self {
        let removed = Tally { count: row.entries, sum: row.bytes };
        let mut evictions = Self { removed, ..Self::default() };
        if row.never_read && row.kind == EntryKind::Blob {
            evictions.unread = removed;
            if !row.digest.is_empty() {
                evictions.largest_unread.0.insert((row.bytes, row.digest.clone()));
            }
        }
        evictions
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct LargestBlobs(BTreeSet<(u64, String)>);

impl Merge for LargestBlobs {
    fn merge(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
        while self.0.len() > MAX_UNREAD_BLOBS {
            self.0.pop_first();
        }
    }
}

mergeable! {
    /// The executions of one target that gave other outputs for equal inputs.
    Conflicts {
        /// The number of conflicts.
        pub count: u64,
        /// The conflict with the greatest `ts`.
        pub latest: Max<Conflict>,
    }
}

/// The columns of a [`ConflictRow`] that pages show.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    /// Microseconds since 1970.
    pub ts: i64,
    /// The REAPI instance name; empty for the default instance.
    pub instance: String,
    /// The digest function in lower case, such as `sha256`.
    pub digest_function: String,
    /// The action, as `hash/size`.
    pub action: String,
    /// The kind of action, such as `CppCompile`.
    pub mnemonic: String,
    /// The number of outputs that differ.
    pub differing: u64,
    /// The path, the first digest and the second digest of some of them.
    pub files: Vec<[String; 3]>,
}

impl From<&ConflictRow> for Conflicts {
    fn from(row: &ConflictRow) -> Self {
        let mut first = row.first_digests.lines();
        let mut second = row.second_digests.lines();
        let files = row.paths.lines().map(|path| {
            [Some(path), first.next(), second.next()].map(|it| it.unwrap_or_default().to_owned())
        });
        let conflict = Conflict {
            ts: row.ts.0,
            instance: row.instance.clone(),
            digest_function: row.digest_function.clone(),
            action: row.action.clone(),
            mnemonic: row.mnemonic.clone(),
            differing: row.differing,
            files: files.collect(),
        };
        Self { count: 1, latest: Max(conflict) }
    }
}
