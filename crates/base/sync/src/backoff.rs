//! Exponential backoff. Callers count their failures and do the waiting.

use std::{
    hash::{DefaultHasher, Hash, Hasher as _},
    time::Duration,
};

/// A delay that doubles with each retry, up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The delay before the first retry.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// A backoff that grows from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// The delay after `retries` earlier retries: `first` for 0.
    pub fn delay(self, retries: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// A random time between half and all of [`Self::delay`], so that callers do not retry
    /// together.
    pub fn jittered(self, retries: u32) -> Duration {
        self.jittered_by(retries, crate::machine::random())
    }

    /// As [`Self::jittered`], but determined by `seed`.
    pub fn jittered_by(self, retries: u32, seed: impl Hash) -> Duration {
        let mut hasher = DefaultHasher::new();
        (seed, retries.saturating_add(1)).hash(&mut hasher);
        self.delay(retries).mul_f64(0.5 + (hasher.finish() % 1024) as f64 / 2048.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

    #[test]
    fn doubles_up_to_the_limit() {
        let seconds = [0, 1, 3, 4, u32::MAX].map(|retries| BACKOFF.delay(retries).as_secs());
        assert_eq!(seconds, [1, 2, 8, 10, 10]);
    }

    #[test]
    fn jitter_spreads_over_the_upper_half_and_follows_the_seed() {
        let seconds = || (0..1000).map(|seed| BACKOFF.jittered_by(3, seed).as_secs());
        // From 4 s to just under 8 s, rounded down.
        assert_eq!((seconds().min(), seconds().max()), (Some(4), Some(7)));
        assert!(seconds().eq(seconds()));
    }
}
