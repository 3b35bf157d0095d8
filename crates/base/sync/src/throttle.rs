//! Rate-limits a log line, so that a lasting failure or a remote host cannot flood the log.

use std::{mem, sync::Mutex, time::Duration};

use tokio::time::Instant;

use crate::lock;

/// Admits one log line per [`Self::INTERVAL`] and counts the others.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<ThrottleState>);

#[derive(Debug, Default)]
struct ThrottleState {
    quiet_until: Option<Instant>,
    suppressed: u64,
}

impl Throttle {
    /// The shortest time between two lines.
    pub const INTERVAL: Duration = Duration::from_mins(1);

    /// If the line should be logged now, returns how many were suppressed since the last one.
    pub fn admit(&self) -> Option<u64> {
        self.admit_at(Instant::now())
    }

    /// As [`Self::admit`], at the time `now`.
    pub fn admit_at(&self, now: Instant) -> Option<u64> {
        let mut state = lock(&self.0);
        if state.quiet_until.is_some_and(|until| now < until) {
            state.suppressed += 1;
            return None;
        }
        state.quiet_until = Some(now + Self::INTERVAL);
        Some(mem::take(&mut state.suppressed))
    }

    /// Whether a line at `now` would be suppressed.
    pub fn is_active(&self, now: Instant) -> bool {
        lock(&self.0).quiet_until.is_some_and(|until| now < until)
    }

    /// Resets the throttle after recovery. Returns whether a line had been logged.
    pub fn clear(&self) -> bool {
        mem::take(&mut *lock(&self.0)).quiet_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_one_line_a_minute_until_cleared() {
        let throttle = Throttle::default();
        let start = Instant::now();
        let admit = |second| throttle.admit_at(start + Duration::from_secs(second));
        let lines: Vec<_> = (0..130).filter_map(|second| Some((second, admit(second)?))).collect();
        // Each pair is the second of a line and the number suppressed before it.
        assert_eq!(lines, [(0, 0), (60, 59), (120, 59)]);
        assert!(throttle.clear());
        assert!(!throttle.clear());
        assert_eq!(admit(130), Some(0));
    }
}
