//! Rate limits for incoming UDP announcements. They bound the cost of a flood and keep one source
//! from crowding out the others.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    time::Duration,
};

use tokio::time::Instant;

/// Packets read per second. Beyond this rate the kernel's buffer fills and drops packets at no cost
/// to the node.
const READ_PER_SECOND: u32 = 20_000;
/// Decryption costs a few microseconds per packet.
const DECRYPTS_PER_SECOND: u32 = 1_000;
/// Packets decrypted per second for each of the [`SOURCE_BUCKETS`].
const DECRYPTS_PER_SOURCE: u32 = 100;
/// How many token buckets the sources share. An address picks one by a hash with a random key, so
/// memory is fixed and a sender cannot choose whose bucket it drains.
const SOURCE_BUCKETS: usize = 256;
/// Replies per second. A new node gets one reply from each member.
const REPLIES_PER_SECOND: u32 = 20;

/// A token bucket that holds two seconds' worth of tokens.
#[derive(Clone, Debug)]
pub(super) struct TokenBucket {
    per_second: u32,
    tokens: f64,
    at: Instant,
}

impl TokenBucket {
    fn new(per_second: u32, now: Instant) -> Self {
        Self { per_second, tokens: f64::from(per_second) * 2.0, at: now }
    }

    /// Takes a token if one is available.
    fn take(&mut self, now: Instant) -> bool {
        let per_second = f64::from(self.per_second);
        let since = now.saturating_duration_since(self.at).as_secs_f64();
        self.at = self.at.max(now);
        self.tokens = (self.tokens + since * per_second).min(per_second * 2.0);
        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

#[derive(Debug)]
pub(super) struct RateLimits {
    read: TokenBucket,
    decrypted: TokenBucket,
    by_source: Vec<TokenBucket>,
    replies: TokenBucket,
    hasher: RandomState,
}

impl RateLimits {
    /// How long reading pauses when the read rate is exceeded.
    pub(super) const READ_BACKOFF: Duration = Duration::from_millis(20);

    pub(super) fn new(now: Instant) -> Self {
        Self {
            read: TokenBucket::new(READ_PER_SECOND, now),
            decrypted: TokenBucket::new(DECRYPTS_PER_SECOND, now),
            by_source: vec![TokenBucket::new(DECRYPTS_PER_SOURCE, now); SOURCE_BUCKETS],
            replies: TokenBucket::new(REPLIES_PER_SECOND, now),
            hasher: RandomState::new(),
        }
    }

    /// Counts a packet as read. Returns whether the next may be read without a pause.
    pub(super) fn allow_read(&mut self, now: Instant) -> bool {
        self.read.take(now)
    }

    pub(super) fn allow_decrypt(&mut self, now: Instant, source: IpAddr) -> bool {
        // One host can use many IPv6 addresses, so a /64 counts as one source.
        let source = match source.to_canonical() {
            IpAddr::V4(v4) => u64::from(v4.to_bits()),
            IpAddr::V6(v6) => (v6.to_bits() >> 64) as u64,
        };
        let index = self.hasher.hash_one(source) as usize % SOURCE_BUCKETS;
        self.by_source[index].take(now) && self.decrypted.take(now)
    }

    pub(super) fn allow_reply(&mut self, now: Instant) -> bool {
        self.replies.take(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(i: u32) -> IpAddr {
        IpAddr::V4(i.into())
    }

    /// How many of `count` packets from each source are opened within a second.
    fn decrypted(
        limits: &mut RateLimits,
        from: Instant,
        sources: impl Iterator<Item = u32> + Clone,
        count: u32,
    ) -> u32 {
        let step = Duration::from_secs(1) / count;
        let mut decrypted = 0;
        for i in 0..count {
            decrypted += sources
                .clone()
                .filter(|s| limits.allow_decrypt(from + step * i, address(*s)))
                .count() as u32;
        }
        decrypted
    }

    #[test]
    fn a_flood_from_one_source_does_not_keep_another_out() {
        let start = Instant::now();
        let mut limits = RateLimits::new(start);
        for second in 0..10 {
            let from = start + Duration::from_secs(second);
            // At most the burst of two seconds' worth, and one second's refill.
            assert!(decrypted(&mut limits, from, 1..2, 50_000) <= 3 * DECRYPTS_PER_SOURCE);
        }
        let after = start + Duration::from_secs(10);
        let others = (2..100).filter(|other| limits.allow_decrypt(after, address(*other))).count();
        assert!(others >= 95, "{others} of 98: others are in another slot, but for bad luck");
    }

    #[test]
    fn flood_from_many_sources_hits_the_global_limit() {
        let start = Instant::now();
        let mut limits = RateLimits::new(start);
        let decrypted = decrypted(&mut limits, start, 0..5_000, 20);
        assert!(
            (DECRYPTS_PER_SECOND..=3 * DECRYPTS_PER_SECOND).contains(&decrypted),
            "{decrypted}"
        );
    }

    #[test]
    fn burst_is_capped_after_idle_time() {
        let start = Instant::now();
        let mut rate = TokenBucket::new(10, start);
        let later = start + Duration::from_secs(3600);
        // Two seconds' worth at 10 per second, then one token every 100 ms.
        assert_eq!((0..100).filter(|_| rate.take(later)).count(), 20);
        assert!(!rate.take(start), "time that goes back gives nothing");
        assert!(!rate.take(later + Duration::from_millis(90)));
        assert!(rate.take(later + Duration::from_millis(110)));
    }
}
