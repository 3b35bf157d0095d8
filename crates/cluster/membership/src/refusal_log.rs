//! Throttled logging of refused packets and connections, so that senders cannot flood the log.
//!
//! Each address is logged at most once a minute, with the number of suppressed lines. Addresses
//! beyond the first [`MAX_ADDRESSES`] in a minute share one line.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Instant,
};

use bbb_sync::{Throttle, lock};

use crate::UnsealError;

/// How many addresses are throttled individually.
pub(crate) const MAX_ADDRESSES: usize = 128;

/// The log of refusals of one kind.
#[derive(Debug)]
pub struct RefusalLog {
    what: &'static str,
    /// The `None` key is shared by all addresses beyond the limit.
    entries: Mutex<HashMap<Option<IpAddr>, Throttle>>,
}

impl RefusalLog {
    /// Creates a log. `what` names the refused thing, such as "gossip packet".
    pub fn new(what: &'static str) -> Self {
        Self { what, entries: Mutex::default() }
    }

    /// Logs a refusal, unless one from this address was logged within the last minute.
    pub fn warn(&self, now: Instant, from: IpAddr, why: &dyn fmt::Display) {
        if let Some(left_out) = self.admit(now, from) {
            tracing::warn!(id = "sender_refused", %from, left_out, "{} refused: {why}", self.what);
        }
    }

    /// Logs a refused packet. Routine refusals go to the trace level.
    pub fn packet(&self, from: SocketAddr, refusal: UnsealError) {
        if refusal.is_noise() {
            tracing::trace!(%from, %refusal, "{} ignored", self.what);
        } else {
            self.warn(Instant::now(), from.ip(), &refusal);
        }
    }

    /// Returns the number of suppressed lines if this refusal should be logged.
    fn admit(&self, now: Instant, from: IpAddr) -> Option<u64> {
        let mut entries = lock(&self.entries);
        let mut key = Some(from.to_canonical());
        if !entries.contains_key(&key) && entries.len() >= MAX_ADDRESSES {
            entries.retain(|key, entry| key.is_none() || entry.is_active(now.into()));
            if entries.len() >= MAX_ADDRESSES {
                key = None;
            }
        }
        entries.entry(key).or_default().admit_at(now.into())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn address(last: u16) -> IpAddr {
        let [a, b] = last.to_be_bytes();
        IpAddr::from([10, 0, a, b])
    }

    #[test]
    fn logs_once_per_interval_and_counts_the_rest() {
        let log = RefusalLog::new("packet");
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(log.admit(at(0), address(1)), Some(0));
        assert_eq!(log.admit(at(1), address(1)), None);
        assert_eq!(log.admit(at(1), address(2)), Some(0));
        assert_eq!(log.admit(at(59), address(1)), None);
        assert_eq!(log.admit(at(60), address(1)), Some(2));
        assert_eq!(log.admit(at(61), address(1)), None);
        let mapped = "::ffff:10.0.0.2".parse().unwrap();
        assert_eq!(log.admit(at(30), mapped), None, "the same address in IPv6 form");
    }

    #[test]
    fn addresses_beyond_the_limit_share_one_line() {
        let log = RefusalLog::new("packet");
        let start = Instant::now();
        let logged = |at: Instant, from: std::ops::Range<u16>| {
            from.filter(|last| log.admit(at, address(*last)).is_some()).count()
        };
        assert_eq!(logged(start, 0..10_000), MAX_ADDRESSES + 1);
        assert_eq!(log.entries.lock().unwrap().len(), MAX_ADDRESSES + 1);
        let later = start + Throttle::INTERVAL;
        assert_eq!(log.admit(later, address(20_000)), Some(0), "old entries expired");
        assert_eq!(logged(later, 30_000..40_000), MAX_ADDRESSES - 1);
        assert!(log.entries.lock().unwrap().len() <= MAX_ADDRESSES + 1);
    }
}
