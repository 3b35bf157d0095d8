//! Retains task outcomes that the scheduler may not have received.
//!
//! A report can be sent to a scheduler that has already failed. Sent outcomes are therefore
//! retained for longer than failure detection takes, and unsent ones much longer.

use std::{collections::VecDeque, time::Duration};

use bbb_scheduler::{HeldTask, HeldTaskState, InlineBlobs, OperationId, Outcome, Task};
use tokio::time::Instant;

/// Retention of sent outcomes: over twice the time needed to detect a silent scheduler.
const SENT_RETENTION: Duration = Duration::from_secs(10);

/// Retention of unsent outcomes. By then the task has long been resubmitted.
const UNSENT_RETENTION: Duration = Duration::from_secs(120);

/// Limits on retained outcomes; one is always allowed. Sent outcomes are dropped first, then the
/// oldest.
const MAX_RETAINED: usize = 1024;
const MAX_RETAINED_BYTES: usize = 2 << 20;

/// Tasks that have ended, the oldest first.
#[derive(Debug, Default)]
pub(super) struct RetainedOutcomes {
    sent: VecDeque<RetainedOutcome>,
    unsent: VecDeque<RetainedOutcome>,
    bytes: usize,
}

#[derive(Debug)]
struct RetainedOutcome {
    task: Task,
    outcome: Outcome,
    since: Instant,
}

impl RetainedOutcomes {
    /// Records a sent outcome. Retryable failures are not worth retaining.
    pub(super) fn sent(&mut self, now: Instant, task: Task, outcome: Outcome) {
        if let Outcome::Decided(_) = outcome {
            let entry = RetainedOutcome::new(now, task, outcome);
            self.bytes += entry.bytes();
            self.sent.push_back(entry);
            self.shrink();
        }
    }

    /// Records an outcome that could not be sent.
    pub(super) fn unsent(&mut self, now: Instant, task: Task, outcome: Outcome) {
        let entry = RetainedOutcome::new(now, task, outcome);
        self.bytes += entry.bytes();
        self.unsent.push_back(entry);
        self.shrink();
    }

    /// Returns the outcome of `operation` and marks it as sent.
    pub(super) fn take_for_sending(
        &mut self,
        now: Instant,
        operation: OperationId,
    ) -> Option<Outcome> {
        let found = [&mut self.unsent, &mut self.sent].into_iter().find_map(|entries| {
            let at = entries.iter().position(|entry| entry.task.operation == operation)?;
            entries.remove(at)
        })?;
        self.bytes -= found.bytes();
        self.sent(now, found.task, found.outcome.clone());
        Some(found.outcome)
    }

    /// Marks all outcomes as unsent after the scheduler is lost.
    pub(super) fn mark_all_unsent(&mut self) {
        self.unsent.extend(self.sent.drain(..));
    }

    /// Drops an outcome that the scheduler no longer needs.
    pub(super) fn acknowledge(&mut self, operation: OperationId) {
        for entries in [&mut self.unsent, &mut self.sent] {
            entries.retain(|entry| entry.task.operation != operation);
        }
        self.recount_bytes();
    }

    /// Drops expired outcomes.
    pub(super) fn tick(&mut self, now: Instant) {
        self.sent.retain(|entry| entry.since + SENT_RETENTION > now);
        self.unsent.retain(|entry| entry.since + UNSENT_RETENTION > now);
        self.recount_bytes();
    }

    /// Whether any outcome is unsent.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// All outcomes, to report to the next scheduler.
    pub(super) fn held_tasks(&self) -> impl Iterator<Item = HeldTask> {
        self.unsent.iter().chain(&self.sent).map(|entry| HeldTask {
            task: entry.task.clone(),
            state: HeldTaskState::Ended(entry.outcome.clone()),
        })
    }

    fn shrink(&mut self) {
        while self.sent.len() + self.unsent.len() > 1
            && (self.sent.len() + self.unsent.len() > MAX_RETAINED
                || self.bytes > MAX_RETAINED_BYTES)
        {
            let oldest = self.sent.pop_front().or_else(|| self.unsent.pop_front());
            self.bytes -= oldest.as_ref().map_or(0, RetainedOutcome::bytes);
        }
    }

    fn recount_bytes(&mut self) {
        self.bytes = self.sent.iter().chain(&self.unsent).map(RetainedOutcome::bytes).sum();
    }
}

impl RetainedOutcome {
    /// Drops the inline blobs, which [`MAX_RETAINED_BYTES`] does not count.
    fn new(since: Instant, mut task: Task, outcome: Outcome) -> Self {
        task.submission.blobs = InlineBlobs::default();
        Self { task, outcome, since }
    }

    fn bytes(&self) -> usize {
        match &self.outcome {
            Outcome::Decided(response) => response.len(),
            Outcome::Failed(reason) => reason.len(),
        }
    }
}
