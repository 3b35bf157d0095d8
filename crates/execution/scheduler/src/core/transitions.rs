//! The life cycle of operations: enqueue, grant, end and forget.
//!
//! The core's event handlers call these transitions, which keep queues, counters, timers and
//! published states consistent.

use std::{sync::Arc, time::Duration};

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId,
    action_queue::ActionQueue,
    fair_queue::OperationSeq,
    limits::{
        MAX_QUEUED_FOR, MIN_RECONNECT_GRACE, POSITION_EVERY, POSITIONS_PER_SECOND, UNWATCHED_GRACE,
        phase_limit,
    },
    operation::{Leased, Phase},
    timers::TimerOwner,
};
use crate::{
    AttemptId, End, Failure, InlineBlobs, Lease, OperationId, Progress, Secrets, Stage,
    SubmissionKind, Task, ToWorker,
};

impl Core {
    /// Queues an operation and dispatches it at once if a worker has capacity. Parks it if its
    /// clients have left or its identity is at its slot limit.
    pub(super) fn enqueue(&mut self, now: Now, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let usage = self.usage(&operation.flow.share);
        // `yields_at` is set exactly while all its clients have left.
        if operation.timer.yields_at.is_some() || !self.admit_to_share(seq) {
            return self.enter_parked(now, seq);
        }
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let id = operation.queue;
        let Some(queue) = self.queues.get_mut(&id).or_bug() else { return };
        let most_urgent_before = queue.most_urgent();
        queue.ready.push(operation.sort_key(seq), &operation.flow, usage);
        operation.timer.review_at = queue.key.review_after().map(|delay| now.since_start + delay);
        let position_at = now.since_start + position_interval(queue);
        operation.phase = Phase::Queued { since: now.since_start, position_at };
        self.arm_unsatisfiable_timer(now, seq);
        self.publish(seq);
        self.update_timer(seq);
        if self.call_queues.contains(&id) {
            return self.place_calls(now);
        }
        // A worker takes the most urgent operation of its queues, which may not be this one, so
        // workers are filled until this one is granted or none has capacity. A worker that is
        // chosen twice in a row has declined to prefetch, which also ends the loop.
        let mut filled = None;
        while let Some(worker) = self.choose_worker(seq)
            && filled.replace(worker) != Some(worker)
        {
            self.fill_worker(now, worker);
        }
        self.review_reservations(now, id);
        self.recall_less_urgent_for_queue(id, most_urgent_before);
        self.recall_last_urgent_ahead_of(seq);
    }

    /// Dequeues an operation and leases it to `worker`.
    pub(super) fn grant(
        &mut self,
        now: Now,
        seq: OperationSeq,
        worker: WorkerId,
    ) -> Option<(Lease, Task)> {
        self.claim_reservation(seq, worker);
        if let Phase::Queued { since, .. } = self.operations.get(&seq)?.phase {
            self.granted += 1;
            self.waited += now.since_start.saturating_sub(since);
        }
        self.leave_phase(now, seq);
        let lease = self.next_lease();
        let operation = self.operations.get_mut(&seq)?;
        let progress = Progress::Fetching;
        let deadline =
            now.since_start.saturating_add(phase_limit(progress, operation.spec.timeout));
        // The id names the logs, so it must also change after a drain, which uses up no attempt.
        let number = operation.attempt() + operation.executions.discarded.len() as u32;
        let attempt_id = AttemptId::granted(operation.ids.first(), number, now.wall);
        let leased = Leased { worker, lease, progress, since: now.wall, attempt_id, deadline };
        operation.phase = Phase::Leased(leased);
        let task = operation.task(self.queues.get(&operation.queue)?, attempt_id);
        self.count_executing(seq);
        Some((lease, task))
    }

    /// Records a task's progress and starts the deadline of the new phase.
    pub(super) fn progressed(&mut self, now: Now, seq: OperationSeq, progress: Progress) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Phase::Leased(leased) = &mut operation.phase else { return };
        if leased.progress >= progress {
            return;
        }
        leased.progress = progress;
        leased.deadline =
            now.since_start.saturating_add(phase_limit(progress, operation.spec.timeout));
        self.update_execution(now, seq);
        self.update_timer(seq);
        self.publish(seq);
    }

    /// Moves an operation from its current phase to the queue. It keeps its age.
    pub(super) fn requeue(&mut self, now: Now, seq: OperationSeq) {
        self.leave_phase(now, seq);
        self.enqueue(now, seq);
    }

    /// Removes an operation from the bookkeeping of its current phase and returns its lease, if
    /// any. The caller must set the next phase immediately.
    pub(super) fn leave_phase(&mut self, now: Now, seq: OperationSeq) -> Option<Leased> {
        let operation = self.operations.get_mut(&seq)?;
        operation.timer.review_at = None;
        let queue = self.queues.get_mut(&operation.queue)?;
        let leased = match &operation.phase {
            Phase::Queued { .. } => {
                queue.ready.remove(operation.sort_key(seq), &operation.flow);
                if queue.reserved.is_some_and(|reservation| reservation.seq == seq) {
                    let queue = operation.queue;
                    self.end_reservation(now, queue);
                }
                return None;
            }
            Phase::Parked => {
                queue.parked -= 1;
                self.parked -= 1;
                return None;
            }
            Phase::Ended { .. } => return None,
            Phase::Leased(leased) => Some(*leased),
            Phase::Awaiting(awaiting) => {
                self.awaited.remove(&(Arc::clone(&awaiting.worker), seq));
                None
            }
        };
        self.executing -= 1;
        queue.ready.ended(&operation.flow);
        queue.last_lease_change = now.since_start;
        self.count_for_share(seq, /* has_started */ false);
        leased
    }

    /// Counts a leased or awaiting operation as executing. [`Core::leave_phase`] undoes this.
    pub(super) fn count_executing(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        self.executing += 1;
        if let Some(queue) = self.queues.get_mut(&operation.queue) {
            self.last_served += 1;
            queue.ready.started(&operation.flow, self.last_served);
            queue.last_lease_change = self.last_event;
        }
        self.count_for_share(seq, /* has_started */ true);
        self.update_timer(seq);
    }

    /// Ends an operation in any phase and revokes its lease.
    pub(super) fn end(&mut self, now: Now, seq: OperationSeq, end: End) {
        if self.operations.get(&seq).is_none_or(|operation| operation.has_ended()) {
            return;
        }
        let leased = self.leave_phase(now, seq);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if self.mergeable.get(&operation.spec.key) == Some(&seq) {
            self.mergeable.remove(&operation.spec.key);
        }
        let bytes = match &end {
            End::Decided(bytes) => bytes.len(),
            End::Failed(failure) => {
                operation.discard_execution(now, &failure.to_string());
                0
            }
        };
        operation.executions.current = None;
        operation.phase = Phase::Ended { at: now.since_start, bytes };
        operation.attempts.failures = Vec::new();
        operation.spec.blobs = InlineBlobs::default();
        operation.spec.secrets = Secrets::default();
        // The grant of a call holds secrets too.
        operation.spec.kind = SubmissionKind::Action;
        let queue = operation.queue;
        let flow = Arc::clone(&operation.flow);
        self.finished.insert((now.since_start, seq));
        self.finished_bytes += bytes;
        let stage = Stage::Completed { at: now.wall, end };
        let states = operation.ids.iter().map(|id| operation.state(id, stage.clone()));
        self.effects.extend(states.map(|state| Effect::Publish(Arc::new(state))));
        let forgotten: Vec<_> = operation.ids.forgotten().collect();
        self.update_timer(seq);
        self.left_queue(queue);
        if let Some(leased) = leased {
            self.revoke(now, leased);
        }
        for id in forgotten {
            self.drop_id(seq, id);
        }
        self.forget_oldest();
        self.left_share(&flow.share);
        self.admit_throttled(now, seq, &flow.share);
    }

    /// Records which worker produced a result, because other nodes may still resubmit the same
    /// action under other ids.
    pub(super) fn record_decided(&mut self, seq: OperationSeq, worker: &Arc<str>) {
        if let Some(operation) = self.operations.get(&seq)
            && operation.spec.mergeable
            && operation.has_ended()
        {
            self.decided.insert(Arc::clone(&operation.spec.key), (seq, Arc::clone(worker)));
        }
    }

    /// Evicts the oldest finished operations that exceed the limits. The newest stays, whatever its
    /// size.
    fn forget_oldest(&mut self) {
        while self.finished.len() > 1
            && (self.finished.len() > self.limits.finished
                || self.finished_bytes > self.limits.finished_bytes)
        {
            let Some(&(_, seq)) = self.finished.first() else { return };
            self.drop_operation(seq);
        }
    }

    /// Removes an id of a finished operation. Removing the last id drops the operation.
    pub(super) fn drop_id(&mut self, seq: OperationSeq, id: OperationId) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if operation.ids.len() == 1 {
            return self.drop_operation(seq);
        }
        operation.ids.remove(id);
        self.by_id.remove(&id);
        self.effects.push(Effect::Forget(id));
    }

    /// Forgets an operation that has ended.
    fn drop_operation(&mut self, seq: OperationSeq) {
        let Some(mut operation) = self.operations.remove(&seq).or_bug() else { return };
        if let Phase::Ended { at, bytes } = operation.phase {
            self.finished.remove(&(at, seq));
            self.finished_bytes -= bytes;
        }
        self.timers.set(TimerOwner::Operation(seq), &mut operation.timer.due, None);
        if self.decided.get(&operation.spec.key).is_some_and(|(other, _)| *other == seq) {
            self.decided.remove(&operation.spec.key);
        }
        for id in operation.ids.iter() {
            self.by_id.remove(&id);
            self.effects.push(Effect::Forget(id));
        }
    }

    pub(super) fn on_operation_timer(&mut self, now: Now, seq: OperationSeq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let passed = |at: Duration| at <= now.since_start;
        let unwatched =
            operation.timer.unwatched_since.is_some_and(|at| passed(at + UNWATCHED_GRACE));
        let queue_deadline = operation.queue_deadline();
        let is_review_due = operation.timer.review_at.is_some_and(passed);
        match &mut operation.phase {
            Phase::Ended { .. } => self.drop_operation(seq),
            _ if unwatched => {
                let why = "no client was waiting for it";
                self.end(now, seq, End::Failed(Failure::Cancelled(why.into())));
            }
            Phase::Queued { .. } if passed(queue_deadline) => {
                self.end(now, seq, End::Failed(Failure::Starved(MAX_QUEUED_FOR)));
            }
            Phase::Queued { .. } if is_review_due => match self.queue_key_of(seq) {
                Some(key) if key.avoids_preemptible => self.allow_preemptible(now, seq),
                _ => self.review_exclusion(now, seq),
            },
            Phase::Queued { position_at, .. } => {
                if passed(*position_at) {
                    let interval = self.queues.get(&operation.queue).map(position_interval);
                    *position_at = now.since_start + interval.unwrap_or(POSITION_EVERY);
                    self.publish(seq);
                }
                self.update_timer(seq);
            }
            Phase::Leased(leased) if passed(leased.deadline) => {
                let leased = *leased;
                let worker = self.worker_name(leased.worker);
                self.revoke(now, leased);
                let description =
                    format!("worker {worker} timed out in the stage {:?}", leased.progress);
                self.attempt_lost(now, seq, &worker, description);
            }
            Phase::Leased(leased) if operation.timer.yields_at.is_some_and(passed) => {
                let leased = *leased;
                self.yield_slot_if_needed(now, seq, leased);
            }
            Phase::Leased(leased) if is_review_due => {
                let leased = *leased;
                self.review_task(now, seq, leased);
            }
            Phase::Leased(_) | Phase::Parked => self.update_timer(seq),
            Phase::Awaiting(awaiting) => {
                // The worker could not attach while this process was paused.
                awaiting.until = awaiting.until.max(self.resumed_at + MIN_RECONNECT_GRACE);
                if passed(awaiting.until) {
                    self.stop_awaiting(now, seq, "its connection ended");
                } else {
                    self.update_timer(seq);
                }
            }
        }
    }

    /// Orders a worker to stop a task, if it still holds the lease.
    pub(super) fn revoke(&mut self, now: Now, leased: Leased) {
        if self.mark_revoked(now, leased) {
            self.effects.push(Effect::Send(leased.worker, ToWorker::Revoke(leased.lease)));
        }
    }

    /// Updates the operation's timer.
    pub(super) fn update_timer(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let at = operation.due_at();
        self.timers.set(TimerOwner::Operation(seq), &mut operation.timer.due, Some(at));
    }

    /// Publishes the state of an unfinished operation under all its ids.
    pub(super) fn publish(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(stage) = self.stage(seq) else { return };
        for id in operation.ids.iter() {
            let state = operation.state(id, stage.clone());
            self.effects.push(Effect::Publish(Arc::new(state)));
        }
    }

    /// Publishes the state of an unfinished operation under one id.
    pub(super) fn publish_as(&mut self, seq: OperationSeq, id: OperationId) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(stage) = self.stage(seq) else { return };
        self.effects.push(Effect::Publish(Arc::new(operation.state(id, stage))));
    }

    fn stage(&self, seq: OperationSeq) -> Option<Stage> {
        let operation = self.operations.get(&seq)?;
        let activity = match (&operation.phase, operation.activity.as_deref()) {
            (Phase::Leased(leased), Some((lease, text)))
                if (leased.lease, leased.progress) == (*lease, Progress::Fetching) =>
            {
                Some(Arc::clone(text))
            }
            _ => None,
        };
        let executing = |worker, progress, since, attempt_id| Stage::Executing {
            activity,
            worker,
            progress,
            attempt: operation.attempt(),
            since,
            attempt_id,
        };
        Some(match &operation.phase {
            Phase::Queued { .. } | Phase::Parked => {
                Stage::Queued(operation.queue_position(seq, self.queues.get(&operation.queue)))
            }
            Phase::Leased(leased) => {
                let worker = self.worker_name(leased.worker);
                executing(worker, leased.progress, leased.since, Some(leased.attempt_id))
            }
            Phase::Awaiting(awaiting) => {
                let worker = Arc::clone(&awaiting.worker);
                executing(worker, awaiting.progress, awaiting.since, awaiting.attempt_id)
            }
            Phase::Ended { .. } => return None,
        })
    }
}

/// The interval between queue position updates, which grows with the queue.
fn position_interval(queue: &ActionQueue) -> Duration {
    POSITION_EVERY.max(Duration::from_secs(queue.ready.len() as u64 / POSITIONS_PER_SECOND))
}
