//! The clock and timestamps from which `outcome` fills an action's `ExecutedActionMetadata`.

use std::time::{Instant, SystemTime};

/// A monotonic wall clock for one action, unaffected by changes to the system time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    time: SystemTime,
    instant: Instant,
}

impl Clock {
    /// Begins with the machine's time.
    pub(crate) fn start() -> Self {
        Self { time: SystemTime::now(), instant: Instant::now() }
    }

    /// The wall-clock time at which the action started.
    pub(crate) fn started(&self) -> SystemTime {
        self.time
    }

    /// The start time plus the monotonic time since.
    pub(crate) fn now(&self) -> SystemTime {
        self.time + self.instant.elapsed()
    }
}

/// When fetching and execution ended, for `ExecutedActionMetadata`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) fetched: SystemTime,
    pub(crate) ran: SystemTime,
}
