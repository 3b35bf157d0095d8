//! Fails an operation at once when every worker that could run it has a full disk.
//!
//! A failed attempt is normally retried after a backoff. With no healthy worker left, that would
//! only delay the message that tells the operator what to do, by minutes for a whole build.

use bbb_sync::OrBug as _;

use super::{Core, Now, WorkerId, fair_queue::OperationSeq, limits::BACKOFF};
use crate::{AttemptHistory, End, Failure, Outcome};

/// Marks the reason of a failed attempt. It is part of the protocol between nodes: a scheduler that
/// does not know it sees an ordinary failure.
const PREFIX: &str = "disk full: ";

impl Outcome {
    /// The worker cannot start any task until someone frees disk space; `details` say where.
    pub fn disk_full(details: &str) -> Self {
        Self::Failed(format!("{PREFIX}{details}"))
    }
}

impl Core {
    /// Records whether the worker's disk is full. If that holds for all workers that suit the
    /// operation and no other is restarting, ends the operation and returns true. Any other outcome
    /// clears the worker's record.
    pub(super) fn fail_if_all_disks_are_full(
        &mut self,
        now: Now,
        id: WorkerId,
        seq: OperationSeq,
        outcome: &Outcome,
    ) -> bool {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        let attempt = match outcome {
            Outcome::Failed(reason) if reason.starts_with(PREFIX) => {
                format!("worker {}: {reason}", worker.name)
            }
            _ => {
                worker.disk_full_until = None;
                return false;
            }
        };
        // The report expires, so that a worker that has recovered is tried again.
        worker.disk_full_until = Some(now.since_start + BACKOFF.max);
        let Some(queue) = self.queue_key_of(seq).or_bug() else { return false };
        let queue = queue.for_any_worker();
        let all_are_full = (self.workers.values())
            .filter(|worker| !worker.draining && queue.suits(&worker.offer))
            .all(|worker| worker.disk_full_until.is_some_and(|until| until > now.since_start));
        let restarting =
            self.restarts.expected_until(now.since_start, &queue, self.workers.values());
        let is_hopeless = all_are_full && restarting.is_none();
        if is_hopeless && let Some(operation) = self.operations.get_mut(&seq) {
            operation.attempts.failures.push(attempt);
            let failed_attempts = AttemptHistory(std::mem::take(&mut operation.attempts.failures));
            self.end(now, seq, End::Failed(Failure::Attempts(failed_attempts)));
        }
        is_hopeless
    }
}
