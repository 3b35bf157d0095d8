//! Rate-limits how often a node rejoins with a new generation after the cluster declared it down.

use std::time::Duration;

/// Rejoins allowed in a burst. A healing partition needs one or two.
const BURST: u32 = 8;

const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// A token bucket. It keeps two nodes that force each other to rejoin from flooding the network.
#[derive(Debug)]
pub(super) struct RejoinLimiter {
    tokens: u32,
    refilled_at: Duration,
}

impl RejoinLimiter {
    pub(super) const fn new(now: Duration) -> Self {
        Self { tokens: BURST, refilled_at: now }
    }

    /// Takes a token if one is available.
    pub(super) fn allow(&mut self, now: Duration) -> bool {
        while self.tokens < BURST && now.saturating_sub(self.refilled_at) >= REFILL_INTERVAL {
            self.tokens += 1;
            self.refilled_at += REFILL_INTERVAL;
        }
        if self.tokens == BURST {
            self.refilled_at = now;
        }
        let is_allowed = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        is_allowed
    }
}
