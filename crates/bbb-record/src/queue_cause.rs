//! Infers what an action waited for from the states of its operation.

use bbb_facts::{QueueCause, Timestamp};
use bbb_scheduler::Stage;

/// A shorter wait gets no cause.
const NOTICEABLE_US: u64 = 100_000;

#[derive(Debug)]
pub(crate) struct QueueObserver {
    /// Unfinished actions of the same invocation at this node, when the action arrived.
    own: u64,
    /// The best estimate of all unfinished actions at that time.
    all: u64,
    has_position: bool,
    current: QueueCause,
    since: Timestamp,
    no_worker_us: u64,
    no_scheduler_us: u64,
}

impl QueueObserver {
    pub(crate) fn new(own: u64, all: u64) -> Self {
        Self {
            own,
            all,
            has_position: false,
            current: QueueCause::Unknown,
            since: Timestamp(0),
            no_worker_us: 0,
            no_scheduler_us: 0,
        }
    }

    pub(crate) fn observe(&mut self, now: Timestamp, stage: &Stage) {
        match self.current {
            QueueCause::NoWorker => self.no_worker_us += now.micros_since(self.since),
            QueueCause::SchedulerMoved => self.no_scheduler_us += now.micros_since(self.since),
            _ => {}
        }
        self.since = now;
        self.current = match stage {
            // A scheduler counts the operation itself as waiting.
            Stage::Queued(position) if position.waiting == 0 => QueueCause::SchedulerMoved,
            Stage::Queued(position) if position.slots == 0 => QueueCause::NoWorker,
            Stage::Queued(position) if !self.has_position => {
                self.has_position = true;
                self.all = self.all.max(position.waiting - 1 + position.slots);
                QueueCause::Unknown
            }
            _ => QueueCause::Unknown,
        };
    }

    /// What accounts for most of `queue_us`.
    pub(crate) fn cause(&self, queue_us: u64, attempts: u64) -> QueueCause {
        if attempts > 1 {
            QueueCause::Retry
        } else if queue_us < NOTICEABLE_US {
            QueueCause::Unknown
        } else if self.no_worker_us > queue_us / 2 {
            QueueCause::NoWorker
        } else if self.no_scheduler_us > queue_us / 2 {
            QueueCause::SchedulerMoved
        } else if self.own > self.all / 2 {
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
            (queued(5, 4), 1, QueueCause::OwnActions),
            (queued(50, 4), 1, QueueCause::OtherActions),
            (queued(5, 4), 2, QueueCause::Retry),
        ] {
            let mut observer = QueueObserver::new(8, 8);
            observer.observe(Timestamp(0), &first);
            observer.observe(Timestamp(900_000), &queued(1, 4));
            assert_eq!(observer.cause(1_000_000, attempts), expected);
            assert_eq!(observer.cause(1_000, 1), QueueCause::Unknown);
        }
    }
}
