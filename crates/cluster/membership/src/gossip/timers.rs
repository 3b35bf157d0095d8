//! The queue of the timers that foca, the SWIM library, asks [`Gossip`](super::Gossip) to run.

use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

use foca::Timer;

use super::identity::GossipId;

/// Timers on a clock that excludes the time during which this node was stalled: stopped, or starved
/// of CPU.
#[derive(Debug, Default)]
pub(super) struct Timers {
    heap: BinaryHeap<Reverse<ScheduledTimer>>,
    /// Sequence number, used as the last tie-breaker.
    sequence: u64,
    /// Total stall time so far.
    stalled: Duration,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledTimer {
    at: Duration,
    timer: Timer<GossipId>,
    sequence: u64,
}

impl Timers {
    pub(super) fn set(&mut self, timer: Timer<GossipId>, at: Duration) {
        self.sequence += 1;
        self.heap.push(Reverse(ScheduledTimer {
            at: at.saturating_sub(self.stalled),
            timer,
            sequence: self.sequence,
        }));
    }

    /// The earliest deadline.
    pub(super) fn next(&self) -> Option<Duration> {
        self.heap.peek().map(|Reverse(due)| due.at + self.stalled)
    }

    /// Delays all timers by the duration of a stall.
    pub(super) fn postpone(&mut self, late: Duration) {
        self.stalled += late;
    }

    /// Takes the next timer that is due.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Timer<GossipId>> {
        self.next().filter(|due| *due <= now)?;
        self.heap.pop().map(|Reverse(due)| due.timer)
    }
}
