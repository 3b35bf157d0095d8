//! Timeouts for requests to origins.

use std::time::Duration;

/// All timeouts and retry delays for origins.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Timeout of a DNS lookup.
    pub look_up: Duration,
    /// Timeout for connecting to one address.
    pub connect: Duration,
    /// Timeout of a proxy's CONNECT, and of a TLS handshake together with its TCP connection. Longer
    /// than `connect`, or else an unreachable address is reported as a slow handshake.
    pub handshake: Duration,
    /// Timeout for the response headers.
    pub head: Duration,
    /// Timeout for each [`Bounds::PACE_BYTES`] of a body.
    pub pace: Duration,
    /// Delay before the first retry of a URL. Later delays are longer.
    pub first_pause: Duration,
    /// The longest retry delay that an origin may request. Beyond it the URL is not retried.
    pub longest_pause: Duration,
}

impl Bounds {
    /// The body bytes that must arrive within [`Bounds::pace`].
    pub const PACE_BYTES: u64 = 60 << 10;

    /// Lower bound on `pace` when a deadline shortens it.
    pub(super) const SHORTEST_PACE: Duration = Duration::from_secs(1);
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            look_up: Duration::from_secs(20),
            connect: Duration::from_secs(10),
            handshake: Duration::from_secs(20),
            head: Duration::from_secs(60),
            pace: Duration::from_secs(60),
            first_pause: Duration::from_millis(300),
            longest_pause: Duration::from_secs(60),
        }
    }
}

/// Enforces a minimum download rate. Only time spent waiting for the origin counts.
#[derive(Debug, Default)]
pub(super) struct Pace {
    waited: Duration,
    bytes: u64,
}

impl Pace {
    /// The timeout for the next chunk.
    pub(super) fn left(&self, bounds: &Bounds) -> Duration {
        bounds.pace.saturating_sub(self.waited)
    }

    /// Records a received chunk.
    pub(super) fn record(&mut self, waited: Duration, bytes: usize) {
        self.waited += waited;
        self.bytes += bytes as u64;
        if self.bytes >= Bounds::PACE_BYTES {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trickling_body_does_not_extend_the_timeout() {
        let bounds = Bounds::default();
        let second = Duration::from_secs(1);
        let mut pace = Pace::default();
        for _ in 0..59 {
            pace.record(second, 1000);
        }
        assert_eq!(pace.left(&bounds), second);
        pace.record(2 * second, 1000);
        assert_eq!(pace.left(&bounds), Duration::ZERO);
    }

    #[test]
    fn fast_enough_body_never_times_out() {
        let bounds = Bounds::default();
        let second = Duration::from_secs(1);
        let mut pace = Pace::default();
        for _ in 0..1000 {
            pace.record(59 * second, 60 << 10);
            assert_eq!(pace.left(&bounds), bounds.pace);
        }
    }
}
