//! Decides whether an operation ends or is retried after its task has ended or was lost.
//!
//! A fault or the loss of a worker uses up one of [`MAX_ATTEMPTS`]. Whatever happens at a draining
//! worker uses up none, because a rolling restart can interrupt one action once for each worker.
//! Nor does a *refusal*, which is a fault before the start of the command, while there is another
//! worker to try.

use std::sync::Arc;

use bbb_sync::OrBug as _;
use bytes::Bytes;

use super::{
    Core, Now, WorkerId,
    fair_queue::OperationSeq,
    limits::{MAX_ATTEMPTS, MAX_REASON_LEN, MAX_REFUSALS},
    operation::{Operation, Phase},
    out_of_memory::split_taken,
    worker::Load,
};
use crate::{AttemptHistory, End, ExecutionState, Failure, Outcome, Progress, Taken};

/// The reason of [`Outcome::terminated`]. It is part of the protocol between nodes.
const TERMINATED: &str = "the action got SIGTERM while its node was stopping";

/// Marks the reason of [`Outcome::unsuitable`]. It is part of the protocol too.
const UNSUITABLE: &str = "unsuitable: ";

/// Ends the reason of [`Outcome::repeat`]. A scheduler that does not know it sees a fault.
const REPEAT: &str = "; the worker is not at fault";

impl Outcome {
    /// The action needs another attempt because of what it has done itself.
    pub fn repeat(why: &str) -> Self {
        Self::Failed(format!("{why}{REPEAT}"))
    }

    /// This worker's settings rule the action out, so only another worker is worth a retry.
    pub fn unsuitable(why: &str) -> Self {
        Self::Failed(format!("{UNSUITABLE}{why}"))
    }

    /// The reason of a failure that the worker is to blame for, and after which it backs off.
    pub fn fault(&self) -> Option<&str> {
        let Self::Failed(reason) = self else { return None };
        let is_of_action =
            reason.starts_with(UNSUITABLE) || split_taken(reason).0.ends_with(REPEAT);
        (!is_of_action).then(|| &reason[..reason.floor_char_boundary(MAX_REASON_LEN)])
    }

    /// The command did not end by itself: it got the signal that stops its node.
    pub fn terminated() -> Self {
        Self::Failed(TERMINATED.to_owned())
    }
}

impl Core {
    /// Ends or retries an operation according to its outcome, which may be a failure. The slot is
    /// already released.
    pub(super) fn handle_outcome(
        &mut self,
        now: Now,
        seq: OperationSeq,
        outcome: Outcome,
        worker: &Arc<str>,
    ) {
        if matches!(&outcome, Outcome::Failed(reason) if reason == TERMINATED)
            && let Some(execution) =
                self.operations.get_mut(&seq).and_then(|it| it.executions.current.as_mut())
        {
            // The command did not end by itself, so even one with side effects may be retried.
            execution.state = ExecutionState::Running;
        }
        match outcome {
            Outcome::Decided(result) => self.deliver(now, seq, result, worker),
            Outcome::Failed(_) if self.is_draining(worker) => match outcome.fault() {
                None | Some(TERMINATED) => self.requeue_drained(now, seq),
                Some(fault) => {
                    self.requeue_for_free(now, seq, &format!("worker {worker}: {fault}"));
                }
            },
            Outcome::Failed(mut reason) => {
                let (_, taken) = split_taken(&reason);
                if let Some(Taken::Memory { .. }) = taken {
                    self.record_out_of_memory(seq);
                }
                reason.truncate(reason.floor_char_boundary(MAX_REASON_LEN));
                self.retries.worker_failed += 1;
                if taken.is_none() && self.requeue_refused(now, seq, worker) {
                    return;
                }
                if let Some(why) = reason.strip_prefix(UNSUITABLE) {
                    return self.end(now, seq, End::Failed(Failure::Unsatisfiable(why.into())));
                }
                let description = format!("worker {worker}: {reason}");
                self.attempt_failed(now, seq, worker, description, taken);
            }
        }
    }

    /// Queues an operation for the other workers if `worker` has not started its command. Returns
    /// false if the failure has to count as an attempt.
    fn requeue_refused(&mut self, now: Now, seq: OperationSeq, worker: &Arc<str>) -> bool {
        let has_other = self.has_untried_worker(now, seq, worker);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return false };
        // If the worker was disconnected, the command may have started without a report, so only a
        // leased task counts as refused.
        let is_refusal =
            matches!(operation.phase, Phase::Leased(_)) && operation.executions.current.is_none();
        if !is_refusal || !has_other || operation.attempts.refusals == MAX_REFUSALS {
            return false;
        }
        operation.attempts.refusals += 1;
        self.leave_phase(now, seq);
        self.exclude(now, seq, worker);
        self.enqueue(now, seq);
        true
    }

    /// Ends an operation with the result of its current execution.
    pub(super) fn deliver(
        &mut self,
        now: Now,
        seq: OperationSeq,
        result: Bytes,
        worker: &Arc<str>,
    ) {
        self.end(now, seq, End::Decided(result));
        self.record_decided(seq, worker);
    }

    /// Records an attempt whose worker will report no outcome.
    pub(super) fn attempt_lost(
        &mut self,
        now: Now,
        seq: OperationSeq,
        worker: &Arc<str>,
        description: String,
    ) {
        self.retries.worker_lost += 1;
        self.attempt_failed(now, seq, worker, description, None);
    }

    /// Requeues a task that a draining worker did not finish.
    pub(super) fn requeue_drained(&mut self, now: Now, seq: OperationSeq) {
        self.requeue_for_free(now, seq, "its worker was drained");
    }

    fn requeue_for_free(&mut self, now: Now, seq: OperationSeq, reason: &str) {
        if !self.discard_for_retry(now, seq, reason) {
            return;
        }
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let has_begun = match &operation.phase {
            Phase::Leased(leased) => leased.progress > Progress::Fetching,
            Phase::Awaiting(awaiting) => {
                // The reports about its start may be lost.
                operation.attempts.is_retry = true;
                awaiting.progress > Progress::Fetching
            }
            Phase::Queued { .. } | Phase::Parked | Phase::Ended { .. } => false,
        };
        if has_begun {
            operation.attempts.is_retry = true;
            operation.attempts.drains = operation.attempts.drains.saturating_add(1);
        }
        self.leave_phase(now, seq);
        if has_begun {
            self.retry_on_non_preemptible(seq);
        }
        self.enqueue(now, seq);
    }

    /// Moves the running commands of a worker that cannot store their outputs, as far as other
    /// workers suit them. One with the network could not run again once it has ended.
    pub(super) fn move_running_commands(&mut self, now: Now, id: WorkerId) {
        let Some(worker) = self.workers.get(&id).or_bug() else { return };
        let can_move = |seq: &OperationSeq| {
            let phase = self.operations.get(seq).map(|operation| &operation.phase);
            matches!(phase, Some(Phase::Leased(leased)) if leased.progress == Progress::Running)
                && !self.is_call(*seq)
                && self.queue_key_of(*seq).is_some_and(|key| self.has_other_worker(key, id))
        };
        let leased = worker.grants.values().filter_map(|grant| grant.operation());
        for seq in Vec::from_iter(leased.filter(can_move)) {
            self.take_back(now, seq, "its worker could not store outputs");
        }
    }

    /// Discards an operation's execution, stops its task and queues it again. This uses up no
    /// attempt.
    pub(super) fn take_back(&mut self, now: Now, seq: OperationSeq, reason: &str) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.discard_execution(now, reason);
        operation.attempts.is_retry = true;
        if let Some(leased) = self.leave_phase(now, seq) {
            self.revoke(now, leased);
        }
        self.enqueue(now, seq);
    }

    /// Whether an attached worker of this name is draining.
    pub(super) fn is_draining(&self, name: &str) -> bool {
        let worker = self.worker_names.get(name).and_then(|id| self.workers.get(id));
        worker.is_some_and(|worker| worker.draining)
    }

    /// Chooses the worker for a retry: the youngest, which a rolling restart has already passed.
    /// The worker that failed the last attempt comes last, since one that keeps crashing is always
    /// the youngest.
    pub(super) fn choose_worker_for_retry<'a>(
        &self,
        operation: &Operation,
        candidates: impl Iterator<Item = &'a Load>,
    ) -> Option<WorkerId> {
        let ranked = candidates.filter_map(|load| {
            let worker = self.workers.get(&load.worker)?;
            let has_failed = operation.attempts.failed_on.as_ref() == Some(&worker.name);
            Some((has_failed, std::cmp::Reverse(worker.started_ms), *load))
        });
        ranked.min().map(|(.., load)| load.worker)
    }

    /// Records a failed attempt. Requeues the operation, or fails it after [`MAX_ATTEMPTS`].
    /// `taken` is set if the machine ran out of memory or disk space.
    fn attempt_failed(
        &mut self,
        now: Now,
        seq: OperationSeq,
        worker: &Arc<str>,
        description: String,
        taken: Option<Taken>,
    ) {
        if self.is_call(seq) {
            // The report of its start may be lost.
            return self.end_call(now, seq, &description);
        }
        if !self.discard_for_retry(now, seq, &description) {
            return;
        }
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.attempts.failures.push(description);
        if operation.attempts.failures.len() >= MAX_ATTEMPTS {
            let failed_attempts = AttemptHistory(std::mem::take(&mut operation.attempts.failures));
            return self.end(now, seq, End::Failed(Failure::Attempts(failed_attempts)));
        }
        operation.attempts.is_retry = true;
        operation.attempts.failed_on = Some(Arc::clone(worker));
        self.leave_phase(now, seq);
        self.reserve_memory_for_retry(seq, worker, taken);
        self.exclude(now, seq, worker);
        self.retry_on_non_preemptible(seq);
        self.enqueue(now, seq);
    }
}
