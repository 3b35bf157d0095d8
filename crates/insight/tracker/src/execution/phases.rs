//! Times the phases of an execution that ends without a result, and so without its worker's times.

use bbb_rows::{ActionRow, Timestamp};
use bbb_scheduler::{Progress, Stage};

/// When the states of an operation showed that the phases of its latest attempt began.
#[derive(Default)]
pub(super) struct ObservedPhases {
    /// Since when the worker reports a long preparation, such as the pull of an image. Without one,
    /// a task that its worker has not started may just wait for a slot.
    fetching: Option<Timestamp>,
    running: Option<Timestamp>,
    /// When the operation was parked, because its client had left.
    parked: Option<Timestamp>,
}

impl ObservedPhases {
    pub(super) fn observe(&mut self, now: Timestamp, stage: &Stage, has_client: bool) {
        match stage {
            Stage::Queued(_) if has_client => *self = Self::default(),
            Stage::Queued(_) => _ = self.parked.get_or_insert(now),
            Stage::Executing { progress, activity, .. } => {
                if self.parked.is_some() {
                    *self = Self::default();
                }
                if *progress >= Progress::Running {
                    self.running.get_or_insert(now);
                } else {
                    self.fetching = activity.as_ref().map(|_| self.fetching.unwrap_or(now));
                }
            }
            Stage::Completed { .. } => {}
        }
    }

    /// Fills in the phases of a row that has its end. An action leaves the queue with its client,
    /// at `abandoned`, but is cancelled only a minute later.
    pub(super) fn fill(&self, row: &mut ActionRow, abandoned: Option<Timestamp>) {
        let prepared = self.running.or(abandoned).unwrap_or(row.ts);
        let dequeued = self.fetching.map_or(prepared, |since| since.min(prepared));
        row.queue_us = dequeued.micros_since(row.started());
        row.fetch_us = prepared.micros_since(dequeued);
        let stopped = self.parked.unwrap_or(row.ts);
        row.exec_us = self.running.map_or(0, |started| stopped.micros_since(started));
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn on_worker(progress: Progress, activity: Option<&str>) -> Stage {
        let (worker, activity) = ("w".into(), activity.map(Into::into));
        Stage::Executing {
            worker,
            progress,
            attempt: 1,
            since: UNIX_EPOCH,
            attempt_id: None,
            activity,
        }
    }

    #[test]
    fn only_waiting_counts_as_the_queue_of_an_abandoned_action() {
        let queued = Stage::Queued(bbb_scheduler::QueuePosition::default());
        // The stage from 5 on. The client leaves at 20, and the operation is cancelled at 80.
        for (stage, expected) in [
            (queued.clone(), [20, 0, 0]),
            (on_worker(Progress::Fetching, None), [20, 0, 0]),
            (on_worker(Progress::Fetching, Some("pulling an image")), [5, 15, 0]),
            (on_worker(Progress::Running, None), [5, 0, 18]),
        ] {
            let mut phases = ObservedPhases::default();
            phases.observe(Timestamp(5), &stage, /* has_client */ true);
            phases.observe(Timestamp(23), &queued, /* has_client */ false);
            let mut row = ActionRow { ts: Timestamp(80), total_us: 80, ..ActionRow::default() };
            phases.fill(&mut row, Some(Timestamp(20)));
            assert_eq!([row.queue_us, row.fetch_us, row.exec_us], expected, "{stage:?}");
        }
    }
}
