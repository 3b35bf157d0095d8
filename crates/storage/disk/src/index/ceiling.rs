//! Lets writes continue while the store is above its limit, as it is after the limit was lowered.
//!
//! Reservations are checked against a ceiling that starts at the current size. Half of the evicted
//! space lowers the ceiling and the other half is free for writers, so the store reaches its limit
//! under any load.

use super::Index;

impl Index {
    /// The most bytes that may be taken now: the limit, or more while the store shrinks to it.
    pub(crate) fn ceiling_bytes(&mut self) -> u64 {
        self.ceiling_bytes = self.ceiling_bytes.max(self.taken_bytes());
        self.ceiling_bytes
    }

    /// Releases the space of a victim that has been removed.
    pub(crate) fn release_evicted(&mut self, bytes: u64) {
        let lowered = self.ceiling_bytes().saturating_sub(bytes / 2);
        self.release(bytes);
        let has_shrunk = self.taken_bytes() <= self.limit_bytes;
        self.ceiling_bytes = if has_shrunk { self.limit_bytes } else { lowered };
    }
}
