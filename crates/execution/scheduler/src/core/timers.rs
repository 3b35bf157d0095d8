//! The core's timers: at most one per operation, worker or queue. A changed timer leaves no stale
//! entry.

use std::{collections::BTreeSet, time::Duration};

use super::{QueueId, WorkerId, fair_queue::OperationSeq};

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerOwner {
    Operation(OperationSeq),
    Worker(WorkerId),
    ActionQueue(QueueId),
    /// The calls that wait for workers to attach; see `jobs.rs`.
    Jobs,
}

/// All timers, earliest first. Each owner stores its [`Deadline`] and passes it to [`Timers::set`].
#[derive(Debug, Default)]
pub(crate) struct Timers(BTreeSet<(u64, TimerOwner)>);

/// The current deadline of one owner, if any, in nanoseconds since the scheduler started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Deadline(Option<u64>);

impl Timers {
    /// Replaces or clears the owner's timer and updates `due`.
    pub(crate) fn set(&mut self, owner: TimerOwner, due: &mut Deadline, at: Option<Duration>) {
        let at = at.map(|at| u64::try_from(at.as_nanos()).unwrap_or(u64::MAX));
        if due.0 == at {
            return;
        }
        if let Some(old) = due.0 {
            self.0.remove(&(old, owner));
        }
        if let Some(new) = at {
            self.0.insert((new, owner));
        }
        due.0 = at;
    }

    /// The owner of the earliest expired timer. The timer stays until it is replaced or cleared.
    pub(crate) fn expired(&self, now: Duration) -> Option<TimerOwner> {
        let &(at, owner) = self.0.first()?;
        (Duration::from_nanos(at) <= now).then_some(owner)
    }

    /// The earliest deadline.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.0.first().map(|&(at, _)| Duration::from_nanos(at))
    }
}
