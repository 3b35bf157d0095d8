//! Adopts running tasks after a reconnect or a scheduler failover, so that they do not run twice.
//!
//! When a worker attaches, `worker_events.rs` passes on the tasks that it still has from an earlier
//! connection ([`HeldTask`]). Adopting such a task gives it a new lease. Until then its operation
//! briefly awaits the worker instead of being queued.
//!
//! A `WorkerId` identifies one connection, so an awaited worker is recognised by its name.

use std::{sync::Arc, time::Duration};

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId,
    fair_queue::OperationSeq,
    limits::phase_limit,
    operation::{Awaiting, Leased, Phase},
    worker::Worker,
};
use crate::{
    AttemptId, End, Execution, ExecutionState, HeldTask, HeldTaskState, KnownOperation,
    OperationId, Outcome, Progress, Task, ToWorker,
};

impl Core {
    /// Adopts or completes the held tasks of an attaching worker and answers each with `Keep` or
    /// `Abandon`. Requeues operations that awaited the worker but are not among those tasks.
    pub(super) fn take_over(&mut self, now: Now, worker_id: WorkerId, held_tasks: Vec<HeldTask>) {
        let worker_name = self.worker_name(worker_id);
        let mut held_tasks = held_tasks;
        // Started tasks get the slots first. The stable sort otherwise preserves the worker's
        // order.
        held_tasks.sort_by_key(|held| std::cmp::Reverse(progress_of(&held.state)));
        for HeldTask { task, state } in held_tasks {
            let operation_id = task.operation;
            let attempt_id = task.attempt_id;
            let is_adopted = match (self.operation_of_held_task(now, &worker_name, task), state) {
                (None, _) => false,
                (Some(seq), HeldTaskState::Held(progress)) => {
                    self.adopt(now, worker_id, seq, (operation_id, attempt_id), progress)
                }
                (Some(seq), HeldTaskState::Ended(outcome)) => {
                    self.apply_held_task_outcome(now, seq, outcome, &worker_name, attempt_id);
                    false
                }
            };
            // For a task that has ended, `Abandon` acknowledges the outcome.
            if !is_adopted {
                self.effects.push(Effect::Send(worker_id, ToWorker::Abandon(operation_id)));
            }
        }
        // Operations that still await this worker were not among its held tasks.
        for seq in self.awaiting(&worker_name) {
            self.stop_awaiting(now, seq, "it reconnected without the task");
        }
    }

    /// The operations that await the worker of this name.
    pub(super) fn awaiting(&self, name: &Arc<str>) -> Vec<OperationSeq> {
        // `awaited` is sorted by worker name, and `OperationSeq(0)` precedes every operation.
        let from_first = self.awaited.range((Arc::clone(name), OperationSeq(0))..);
        from_first.take_while(|(worker, _)| worker == name).map(|(_, seq)| *seq).collect()
    }

    /// Makes a leased operation wait for its disconnected worker to reconnect.
    pub(super) fn wait_for_reconnect(
        &mut self,
        now: Now,
        seq: OperationSeq,
        worker: &Worker,
        until: Duration,
    ) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Phase::Leased(leased) = operation.phase else { return };
        let awaiting = Awaiting {
            worker: Arc::clone(&worker.name),
            until,
            was_leased: true,
            was_draining: worker.draining,
            progress: leased.progress,
            since: leased.since,
            attempt_id: Some(leased.attempt_id),
            held_failure: None,
        };
        self.wait_for_worker(now, seq, awaiting);
    }

    /// Moves an operation to the `Awaiting` phase.
    pub(super) fn wait_for_worker(&mut self, now: Now, seq: OperationSeq, awaiting: Awaiting) {
        self.leave_phase(now, seq);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        self.awaited.insert((Arc::clone(&awaiting.worker), seq));
        operation.phase = Phase::Awaiting(awaiting);
        self.count_executing(seq);
    }

    /// Retries an operation whose awaited worker did not attach, or attached without it.
    pub(super) fn stop_awaiting(&mut self, now: Now, seq: OperationSeq, why: &str) {
        if self.report_held_failure(now, seq) {
            return;
        }
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Phase::Awaiting(awaiting) = &operation.phase else { return };
        let worker = Arc::clone(&awaiting.worker);
        let reason = format!("worker {worker} was lost: {why}");
        if awaiting.was_draining || self.is_draining(&worker) {
            self.requeue_drained(now, seq);
        } else if awaiting.was_leased {
            self.attempt_lost(now, seq, &worker, reason);
        } else if self.discard_for_retry(now, seq, &reason) {
            self.requeue(now, seq);
        }
    }

    /// Finds the operation of a held task: by its id, or else an identical action to merge with. An
    /// unknown operation is created as awaiting `worker`. Returns `None` if a limit prevents that.
    fn operation_of_held_task(
        &mut self,
        now: Now,
        worker: &Arc<str>,
        task: Task,
    ) -> Option<OperationSeq> {
        let id = task.operation;
        if let Some(&seq) = self.by_id.get(&id) {
            return Some(seq);
        }
        // The id comes from a worker, so no client watches it yet.
        let is_watched = false;
        let mut submission = task.submission;
        if submission.may_merge()
            && let Some(&seq) = self.mergeable.get(&submission.key)
        {
            self.add_id(seq, Some(id), is_watched);
            return Some(seq);
        }
        // The task carries the number of earlier attempts, but not why they failed.
        let earlier = 1..task.attempt.min(super::limits::MAX_ATTEMPTS as u32);
        submission.known = Some(Box::new(KnownOperation {
            attempts: earlier.map(|_| "on an earlier scheduler".to_owned()).collect(),
            ..KnownOperation::new(id, task.queued_at)
        }));
        let seq = self.admit(now, id, submission, is_watched).ok()?;
        let awaiting = Awaiting {
            worker: Arc::clone(worker),
            // No time is needed: `take_over` adopts or completes the task next.
            until: now.since_start,
            was_leased: false,
            was_draining: false,
            progress: Progress::Fetching,
            since: now.wall,
            attempt_id: Some(task.attempt_id),
            held_failure: None,
        };
        self.wait_for_worker(now, seq, awaiting);
        Some(seq)
    }

    /// Grants a new lease for a held task. Returns false if the operation has ended, is already
    /// leased, or awaits another execution.
    fn adopt(
        &mut self,
        now: Now,
        worker_id: WorkerId,
        seq: OperationSeq,
        (operation_id, attempt_id): (OperationId, AttemptId),
        progress: Progress,
    ) -> bool {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return false };
        let name = self.worker_name(worker_id);
        let since = match &operation.phase {
            Phase::Ended { .. } | Phase::Leased(_) => return false,
            Phase::Awaiting(_) if operation.has_held_failure() => return false,
            // The command has started again on the worker that is awaited.
            Phase::Awaiting(_)
                if operation.executions.current.as_ref().is_some_and(|it| it.worker != name) =>
            {
                return false;
            }
            Phase::Queued { .. } | Phase::Parked => now.wall,
            Phase::Awaiting(awaiting) => awaiting.since,
        };
        self.leave_phase(now, seq);
        let lease = self.next_lease();
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return false };
        let deadline =
            now.since_start.saturating_add(phase_limit(progress, operation.spec.timeout));
        operation.phase = Phase::Leased(Leased {
            worker: worker_id,
            lease,
            progress,
            since,
            attempt_id,
            deadline,
        });
        self.count_executing(seq);
        self.add_grant(now, worker_id, lease, seq, progress);
        self.workers.entry(worker_id).and_modify(|worker| worker.last_adopted = lease);
        self.update_execution(now, seq);
        self.effects.push(Effect::Send(worker_id, ToWorker::Keep(lease, operation_id)));
        self.publish(seq);
        true
    }

    /// Applies the outcome of a task that ended while its worker was disconnected. A failure counts
    /// only if that worker was awaited; otherwise the attempt has already been counted.
    fn apply_held_task_outcome(
        &mut self,
        now: Now,
        seq: OperationSeq,
        outcome: Outcome,
        worker: &Arc<str>,
        attempt_id: AttemptId,
    ) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if operation.has_held_failure() {
            return;
        }
        let was_awaited = match &operation.phase {
            Phase::Awaiting(awaiting) => awaiting.worker == *worker,
            _ => false,
        };
        match outcome {
            // The client has another outcome, so this execution stays discarded.
            Outcome::Decided(_) if operation.has_ended() => {}
            // A final result ends the operation, whichever worker has the lease now.
            Outcome::Decided(result) => {
                let worker = Arc::clone(worker);
                operation.set_current_execution(
                    now,
                    Execution {
                        worker,
                        attempt_id,
                        started: now.wall,
                        state: ExecutionState::Ended,
                    },
                );
                self.end(now, seq, End::Decided(result));
            }
            Outcome::Failed(_) if !was_awaited => return,
            // `Core::handle_outcome` handles any outcome. After a failure it retries the operation,
            // or fails it if no attempt is left.
            failed @ Outcome::Failed(_) => self.handle_outcome(now, seq, failed, worker),
        }
        // If the operation has ended, a later resubmission that names this worker gets its result.
        self.record_decided(seq, worker);
    }
}

/// `None` for an ended task, which needs no slot.
fn progress_of(state: &HeldTaskState) -> Option<Progress> {
    match state {
        HeldTaskState::Held(progress) => Some(*progress),
        HeldTaskState::Ended(_) => None,
    }
}
