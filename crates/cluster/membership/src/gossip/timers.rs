//! The queue of foca's timers.

use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

use foca::Timer;

use super::identity::Node;

/// Timers on a clock that excludes the time during which this node was stalled.
#[derive(Debug, Default)]
pub(super) struct Timers {
    heap: BinaryHeap<Reverse<Due>>,
    /// Sequence number, used as the last tie-breaker.
    count: u64,
    /// Total stall time so far.
    lost: Duration,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Duration,
    timer: Timer<Node>,
    count: u64,
}

impl Timers {
    pub(super) fn set(&mut self, timer: Timer<Node>, at: Duration) {
        self.count += 1;
        self.heap.push(Reverse(Due { at: at.saturating_sub(self.lost), timer, count: self.count }));
    }

    /// The earliest deadline.
    pub(super) fn next(&self) -> Option<Duration> {
        self.heap.peek().map(|Reverse(due)| due.at + self.lost)
    }

    /// Delays all timers by the duration of a stall.
    pub(super) fn postpone(&mut self, late: Duration) {
        self.lost += late;
    }

    /// Takes the next timer that is due.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Timer<Node>> {
        self.next().filter(|due| *due <= now)?;
        self.heap.pop().map(|Reverse(due)| due.timer)
    }
}
