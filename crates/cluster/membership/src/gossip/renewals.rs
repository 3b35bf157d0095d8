//! Rate limit on new generations.

use std::time::Duration;

/// Renewals allowed in a burst. A healing partition needs one or two.
const BURST: u32 = 8;

const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// A token bucket. It keeps two nodes that force each other to renew from flooding the network.
#[derive(Debug)]
pub(super) struct Renewals {
    left: u32,
    since: Duration,
}

impl Renewals {
    pub(super) const fn new(now: Duration) -> Self {
        Self { left: BURST, since: now }
    }

    /// Takes a token if one is available.
    pub(super) fn allow(&mut self, now: Duration) -> bool {
        while self.left < BURST && now.saturating_sub(self.since) >= REFILL_INTERVAL {
            self.left += 1;
            self.since += REFILL_INTERVAL;
        }
        if self.left == BURST {
            self.since = now;
        }
        let is_allowed = self.left > 0;
        self.left = self.left.saturating_sub(1);
        is_allowed
    }
}
