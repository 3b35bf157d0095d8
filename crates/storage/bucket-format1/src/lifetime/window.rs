//! The timetable of format 1's garbage collector: it deletes only in short windows at fixed times
//! of the server's clock, and announces the keys beforehand. Every node can thus tell when a delete
//! may race with a write (`deletions.rs`). Does no I/O.

use std::time::{Duration, SystemTime};

use bbb_bucket_layout::policy::CLOCK_ERROR;

/// A deletion window opens at each multiple of this, by the server's clock.
const WINDOW_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// How long a window is open.
const WINDOW: Duration = Duration::from_secs(10);

/// The safety margin on both sides of a window, for the error of two clocks and for deletes that
/// reach the server late.
const SAFETY_MARGIN: Duration = Duration::from_secs(12);

/// How long before a window its deletions must be announced.
const ANNOUNCE_LEAD: Duration = Duration::from_secs(60);

/// How long before a window nodes read the announcements. This is after the announcement deadline
/// even with the error of two clocks.
const READ_LEAD: Duration =
    ANNOUNCE_LEAD.checked_sub(CLOCK_ERROR.saturating_mul(3)).expect("checked by the compiler");

/// A span of the server's time in which collectors delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeletionWindow {
    pub(crate) opens: SystemTime,
}

impl DeletionWindow {
    /// A window before all real ones.
    pub(super) const FIRST: Self = Self { opens: SystemTime::UNIX_EPOCH };

    /// The window that is not over yet, or else the next one.
    pub(crate) fn ending_after(now: SystemTime) -> Self {
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let into = since_epoch.as_nanos() % WINDOW_INTERVAL.as_nanos();
        let last = Self { opens: now - Duration::from_nanos(into as u64) };
        if now < last.latest_delete() { last } else { last.next() }
    }

    /// The next window for which deletions can still be announced.
    pub(crate) fn next_announceable(now: SystemTime) -> Self {
        let soon = Self::ending_after(now);
        if now < soon.announce_deadline() { soon } else { soon.next() }
    }

    pub(crate) fn next(self) -> Self {
        Self { opens: self.opens + WINDOW_INTERVAL }
    }

    pub(crate) fn closes(self) -> SystemTime {
        self.opens + WINDOW
    }

    /// The earliest time at which any collector may delete, allowing for clock error.
    pub(crate) fn earliest_delete(self) -> SystemTime {
        self.opens - SAFETY_MARGIN
    }

    /// The time after which no collector deletes, allowing for clock error.
    pub(crate) fn latest_delete(self) -> SystemTime {
        self.closes() + SAFETY_MARGIN
    }

    /// The deadline for announcing deletions.
    pub(crate) fn announce_deadline(self) -> SystemTime {
        self.opens - ANNOUNCE_LEAD
    }

    /// When nodes start to read the announcements.
    pub(crate) fn read_from(self) -> SystemTime {
        self.opens - READ_LEAD
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn next_window_is_near_and_its_deadlines_are_ordered(secs in 1_000_000_000_u64..3_000_000_000) {
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
            let window = DeletionWindow::ending_after(now);
            prop_assert!(now < window.latest_delete() && window.latest_delete() <= now + WINDOW_INTERVAL);
            prop_assert_eq!(DeletionWindow::ending_after(window.opens), window);
            let published = DeletionWindow::next_announceable(now);
            prop_assert!(now < published.announce_deadline());
            prop_assert!(published.announce_deadline() <= now + WINDOW_INTERVAL);
            prop_assert!(published.announce_deadline() + 2 * CLOCK_ERROR < published.read_from());
            prop_assert!(published.read_from() < published.earliest_delete());
        }
    }
}
