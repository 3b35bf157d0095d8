//! Infers what an action waited for, for the column `queue_cause`. `execution.rs` shows each state
//! of an operation to a [`QueueObserver`].

use bbb_rows::{QueueCause, Timestamp};
use bbb_scheduler::Stage;

/// A shorter wait gets no cause.
const NOTICEABLE_US: u64 = 100_000;

/// How many executions at this node belong to one invocation, and how many there are in all.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ActionCounts {
    /// Those of one invocation.
    pub(crate) own: u64,
    /// Those of all invocations.
    pub(crate) all: u64,
}

#[derive(Debug, Default)]
pub(crate) struct QueueObserver {
    /// The most other actions that the scheduler had for the same slots, from all nodes.
    competing: u64,
    /// What the action has waited for from `since` on: `NoWorker`, `SchedulerMoved`, or else
    /// `Unknown`.
    current: QueueCause,
    since: Timestamp,
    no_worker_us: u64,
    no_scheduler_us: u64,
    was_drained: bool,
}

impl QueueObserver {
    pub(crate) fn observe(&mut self, now: Timestamp, stage: &Stage, drains: u32) {
        self.was_drained |= drains > 0;
        match self.current {
            QueueCause::NoWorker => self.no_worker_us += now.micros_since(self.since),
            QueueCause::SchedulerMoved => self.no_scheduler_us += now.micros_since(self.since),
            _ => {}
        }
        self.since = now;
        self.current = match stage {
            // A scheduler counts the operation itself as waiting, so 0 means that no scheduler has
            // it, as during a failover.
            Stage::Queued(position) if position.waiting == 0 => QueueCause::SchedulerMoved,
            Stage::Queued(position) if position.slots == 0 => QueueCause::NoWorker,
            Stage::Queued(position) => {
                self.competing = self.competing.max(position.waiting - 1 + position.slots);
                QueueCause::Unknown
            }
            _ => QueueCause::Unknown,
        };
    }

    /// What accounts for most of `queue_us`. `overlapping` counts the other actions that were
    /// unfinished at the same time.
    pub(crate) fn cause(
        &self,
        queue_us: u64,
        attempts: u64,
        overlapping: ActionCounts,
    ) -> QueueCause {
        if attempts > 1 {
            QueueCause::Retry
        } else if self.was_drained {
            QueueCause::Drain
        } else if queue_us < NOTICEABLE_US {
            QueueCause::Unknown
        } else if self.no_worker_us > queue_us / 2 {
            QueueCause::NoWorker
        } else if self.no_scheduler_us > queue_us / 2 {
            QueueCause::SchedulerMoved
        } else if overlapping.own > overlapping.all.max(self.competing) / 2 {
            QueueCause::OwnActions
        } else {
            QueueCause::OtherActions
        }
    }
}

#[cfg(test)]
mod tests {
    use bbb_scheduler::QueuePosition;

    use super::*;

    #[test]
    fn names_what_took_most_of_the_wait() {
        let queued = |waiting, slots| Stage::Queued(QueuePosition { ahead: 0, waiting, slots });
        for (first, attempts, expected) in [
            (queued(0, 0), 1, QueueCause::SchedulerMoved),
            (queued(1, 0), 1, QueueCause::NoWorker),
            // The 8 own actions are all of 5 - 1 + 4 competitors, but less than half of 50 - 1 + 4.
            (queued(5, 4), 1, QueueCause::OwnActions),
            (queued(50, 4), 1, QueueCause::OtherActions),
            (queued(5, 4), 2, QueueCause::Retry),
        ] {
            let mut observer = QueueObserver::default();
            let overlapping = ActionCounts { own: 8, all: 8 };
            observer.observe(Timestamp(0), &first, 0);
            observer.observe(Timestamp(900_000), &queued(1, 4), 0);
            assert_eq!(observer.cause(1_000_000, attempts, overlapping), expected);
            assert_eq!(observer.cause(1_000, 1, overlapping), QueueCause::Unknown);
        }
    }

    #[test]
    fn a_drain_is_called_a_drain() {
        let queued = Stage::Queued(QueuePosition { ahead: 0, waiting: 1, slots: 4 });
        let mut observer = QueueObserver::default();
        // A new scheduler does not know of earlier drains.
        for drains in [0, 1, 0] {
            observer.observe(Timestamp(0), &queued, drains);
        }
        assert_eq!(observer.cause(1_000_000, 1, ActionCounts::default()), QueueCause::Drain);
    }
}
