//! Detects that the machine was suspended or that its wall clock was set.
//!
//! The monotonic clock stops during a suspend or a paused VM, and the wall clock can be set to
//! anything. When the two disagree, neither says how much time has passed, so callers discard what
//! they cached and ask the bucket.

use std::time::{Duration, SystemTime};

// A simulation advances this clock together with the wall clock.
use tokio::time::Instant;

/// The largest difference between the two clocks that does not count as a jump.
const TOLERANCE: Duration = Duration::from_secs(1);

/// Both clocks of the machine, read at the same moment.
#[derive(Clone, Copy, Debug)]
pub struct ClockPair {
    monotonic: Instant,
    wall: SystemTime,
}

impl ClockPair {
    /// Reads both clocks.
    pub fn now() -> Self {
        Self { monotonic: Instant::now(), wall: bbb_sync::wall_clock() }
    }

    /// The time since this reading, by whichever clock has advanced more.
    pub fn elapsed(&self) -> Duration {
        let now = Self::now();
        let by_wall = now.wall.duration_since(self.wall).unwrap_or_default();
        by_wall.max(now.monotonic.duration_since(self.monotonic))
    }

    /// Whether the clocks have advanced by different amounts since this reading.
    pub fn has_jumped(&self) -> bool {
        let now = Self::now();
        let expected = self.wall + now.monotonic.duration_since(self.monotonic);
        now.wall.duration_since(expected).unwrap_or_else(|behind| behind.duration()) > TOLERANCE
    }
}

impl Default for ClockPair {
    fn default() -> Self {
        Self::now()
    }
}
