//! Summarises recent evictions in constant memory, for `Disk::take_evictions`. The largest entries
//! are listed by digest, and the rest are summed.

use std::cmp::Reverse;

use bbb_digest::Digest;

/// How many entries are listed by digest.
const MAX_LISTED: usize = 10;
/// Smaller entries are never listed.
const MIN_LISTED_BYTES: u64 = 1 << 20;

/// One large evicted entry, or the sum of the others of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// The digest; `None` in a sum.
    pub digest: Option<Digest>,
    /// Whether the entries are action results rather than blobs.
    pub is_result: bool,
    /// Whether this process wrote them and never read them. An existence check is no read.
    pub never_read: bool,
    /// The number of entries.
    pub entries: u64,
    /// The disk space that they took.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct EvictionLog {
    largest: Vec<Eviction>,
    sums: Vec<Eviction>,
}

impl EvictionLog {
    pub(super) fn add(&mut self, eviction: Eviction) {
        if eviction.bytes < MIN_LISTED_BYTES {
            return self.add_to_sum(eviction);
        }
        self.largest.push(eviction);
        self.largest.sort_by_key(|listed| Reverse(listed.bytes));
        if self.largest.len() > MAX_LISTED
            && let Some(smallest) = self.largest.pop()
        {
            self.add_to_sum(smallest);
        }
    }

    pub(super) fn take(&mut self) -> Vec<Eviction> {
        self.largest.drain(..).chain(self.sums.drain(..)).collect()
    }

    fn add_to_sum(&mut self, eviction: Eviction) {
        let kind = |eviction: &Eviction| (eviction.is_result, eviction.never_read);
        match self.sums.iter_mut().find(|sum| kind(sum) == kind(&eviction)) {
            Some(sum) => {
                sum.entries += eviction.entries;
                sum.bytes += eviction.bytes;
            }
            None => self.sums.push(Eviction { digest: None, ..eviction }),
        }
    }
}
