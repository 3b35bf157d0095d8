//! The timeouts and retry delays for requests to origins (the servers that asset URLs name), and
//! the minimum rate of a response body.

use std::time::Duration;

/// All timeouts and retry delays for origins.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Timeout of a DNS lookup.
    pub dns: Duration,
    /// Timeout for connecting to one address.
    pub connect: Duration,
    /// Timeout of a proxy's CONNECT, and of a TLS handshake together with its TCP connection.
    /// Longer than `connect`, or else an unreachable address is reported as a slow handshake.
    pub handshake: Duration,
    /// Timeout for the response headers.
    pub response_headers: Duration,
    /// Timeout for each [`Timeouts::BODY_STEP_BYTES`] of a body.
    pub body_step: Duration,
    /// Delay before the first retry of a URL. Later delays are longer.
    pub first_backoff: Duration,
    /// The longest retry delay that an origin may request. Beyond it the URL is not retried.
    pub max_retry_after: Duration,
}

impl Timeouts {
    /// The body bytes that must arrive within [`Timeouts::body_step`].
    pub const BODY_STEP_BYTES: u64 = 60 << 10;

    /// Lower bound on `body_step` when a deadline shortens it.
    pub(super) const MIN_BODY_STEP: Duration = Duration::from_secs(1);
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            dns: Duration::from_secs(20),
            connect: Duration::from_secs(10),
            handshake: Duration::from_secs(20),
            response_headers: Duration::from_secs(60),
            body_step: Duration::from_secs(60),
            first_backoff: Duration::from_millis(300),
            max_retry_after: Duration::from_secs(60),
        }
    }
}

/// Enforces a minimum download rate. Only time spent waiting for the origin counts.
#[derive(Debug, Default)]
pub(super) struct RateGuard {
    waited: Duration,
    bytes: u64,
}

impl RateGuard {
    /// The timeout for the next chunk.
    pub(super) fn left(&self, timeouts: &Timeouts) -> Duration {
        timeouts.body_step.saturating_sub(self.waited)
    }

    /// Records a received chunk.
    pub(super) fn record(&mut self, waited: Duration, bytes: usize) {
        self.waited += waited;
        self.bytes += bytes as u64;
        if self.bytes >= Timeouts::BODY_STEP_BYTES {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trickling_body_does_not_extend_the_timeout() {
        let timeouts = Timeouts::default();
        let second = Duration::from_secs(1);
        let mut guard = RateGuard::default();
        for _ in 0..59 {
            guard.record(second, 1000);
        }
        assert_eq!(guard.left(&timeouts), second);
        guard.record(2 * second, 1000);
        assert_eq!(guard.left(&timeouts), Duration::ZERO);
    }

    #[test]
    fn fast_enough_body_never_times_out() {
        let timeouts = Timeouts::default();
        let second = Duration::from_secs(1);
        let mut guard = RateGuard::default();
        for _ in 0..1000 {
            guard.record(59 * second, 60 << 10);
            assert_eq!(guard.left(&timeouts), timeouts.body_step);
        }
    }
}
