//! Replay protection for encrypted gossip and discovery packets: a sliding window over each
//! sender's counter, as in IPsec (RFC 4303, appendix A).
//!
//! The table holds [`MAX_SENDERS`] senders and evicts the longest silent one. A packet from an
//! unknown sender is admitted only if it is newer than the last packet of every evicted sender.
//! That time limit also applies to the sender's later packets: the sender may itself have been
//! evicted, and its new window does not know its earlier packets. This does not refuse timely
//! packets in a cluster smaller than the table.
//!
//! A sender is identified by its boot id, a random number that each `Sealer` chooses.
//!
//! The table is not persistent. After a restart a packet that has not expired can be admitted once
//! more.

use std::collections::HashMap;

/// At about 190 bytes per sender, the table stays below half a megabyte.
pub(super) const MAX_SENDERS: usize = 2048;

/// Tolerated reordering, in packets per sender.
pub(super) const WINDOW: u64 = 1024;

const WORDS: usize = WINDOW as usize / 64;

/// The replay windows by boot id.
#[derive(Default)]
pub(super) struct ReplayFilter {
    senders: HashMap<u64, ReplayWindow>,
    /// The newest timestamp among evicted senders. `None`, before the first eviction, is less than
    /// any timestamp.
    evicted_ms: Option<u64>,
}

/// One sender's replay window.
struct ReplayWindow {
    newest_ms: u64,
    /// [`ReplayFilter::evicted_ms`] when the sender entered the table.
    evicted_ms: Option<u64>,
    /// The largest counter.
    highest: u64,
    /// One bit per counter, indexed modulo [`WINDOW`].
    seen: [u64; WORDS],
}

impl ReplayFilter {
    /// Records a packet. Returns false if it may be a replay.
    pub(super) fn admit(&mut self, boot: u64, counter: u64, sealed_ms: u64) -> bool {
        if let Some(sender) = self.senders.get_mut(&boot) {
            return sender.admit(counter, sealed_ms);
        }
        if Some(sealed_ms) <= self.evicted_ms {
            return false;
        }
        let sender = ReplayWindow::new(counter, sealed_ms, self.evicted_ms);
        if self.senders.len() >= MAX_SENDERS {
            self.evict_oldest();
        }
        self.senders.insert(boot, sender);
        true
    }

    /// Evicts the longest silent sender.
    fn evict_oldest(&mut self) {
        let oldest = self.senders.iter().min_by_key(|(_, sender)| sender.newest_ms);
        let Some((boot, newest_ms)) = oldest.map(|(boot, sender)| (*boot, sender.newest_ms)) else {
            return;
        };
        self.senders.remove(&boot);
        self.evicted_ms = self.evicted_ms.max(Some(newest_ms));
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.senders.len()
    }
}

impl ReplayWindow {
    fn new(counter: u64, sealed_ms: u64, evicted_ms: Option<u64>) -> Self {
        let mut sender =
            Self { newest_ms: sealed_ms, evicted_ms, highest: counter, seen: [0; WORDS] };
        sender.mark_seen(counter);
        sender
    }

    fn admit(&mut self, counter: u64, sealed_ms: u64) -> bool {
        if Some(sealed_ms) <= self.evicted_ms {
            return false;
        }
        if counter > self.highest {
            // Clear the bits of the counters that leave the window.
            for passed in (self.highest + 1..=counter).take(WINDOW as usize) {
                let (word, bit) = bit_of(passed);
                self.seen[word] &= !bit;
            }
            self.highest = counter;
        } else if self.highest - counter >= WINDOW {
            return false;
        }
        self.newest_ms = self.newest_ms.max(sealed_ms);
        self.mark_seen(counter)
    }

    /// Marks a counter as seen. Returns false if it already was.
    fn mark_seen(&mut self, counter: u64) -> bool {
        let (word, bit) = bit_of(counter);
        let is_new = self.seen[word] & bit == 0;
        self.seen[word] |= bit;
        is_new
    }
}

/// A counter's word index and bit mask.
const fn bit_of(counter: u64) -> (usize, u64) {
    let at = counter % WINDOW;
    ((at / 64) as usize, 1 << (at % 64))
}
