//! The life cycle of operations: enqueue, grant, end and forget.
//!
//! The core's event handlers call these transitions, which keep queues, counters, timers and
//! published states consistent.
//!
//! `Seq` identifies an operation inside the core. A *lease* assigns it to one worker.
//! A *pool* is the operations with the same platform and demand. A *parked* operation is out of the queue because all
//! its clients have left.

use std::{sync::Arc, time::Duration};

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId,
    limits::{
        MAX_QUEUED_FOR, MIN_RECONNECT_GRACE, POSITION_EVERY, POSITIONS_PER_SECOND, UNWATCHED_GRACE,
        phase_limit,
    },
    operation::{Leased, Phase},
    pool::Pool,
    queue::Seq,
    timers::TimerOwner,
};
use crate::{
    AttemptId, End, Failure, InlineBlobs, Lease, OperationId, Progress, Secrets, Stage, Task,
    ToWorker,
};

impl Core {
    /// Queues an operation and dispatches it at once if a worker has capacity. Parks it if its clients have left or its share is at its limit.
    pub(super) fn enqueue(&mut self, now: Now, seq: Seq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let standing = self.standing(&operation.flow.share);
        // `yields_at` is set exactly while all its clients have left.
        if operation.yields_at.is_some() || !self.admit_to_share(seq) {
            return self.enter_parked(now, seq);
        }
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let id = operation.pool;
        let Some(pool) = self.pools.get_mut(&id).or_bug() else { return };
        let most_urgent_before = pool.most_urgent();
        pool.queue.push(operation.turn(seq), &operation.flow, standing);
        operation.review_at = pool.name.review_after().map(|delay| now.since_start + delay);
        let position_at = now.since_start + position_interval(pool);
        operation.phase = Phase::Queued { since: now.since_start, position_at };
        self.arm_unsatisfiable_timer(now, seq);
        self.publish(seq);
        self.update_timer(seq);
        // A worker takes the most urgent operation of its pools, which may not be this one, so
        // workers are filled until this one is granted or none has capacity. A worker that is
        // chosen twice in a row has declined to prefetch, which also ends the loop.
        let mut filled = None;
        while let Some(worker) = self.choose_worker(seq)
            && filled.replace(worker) != Some(worker)
        {
            self.fill(now, worker);
        }
        self.review_reservations(now, id);
        self.displace_for(id, most_urgent_before);
        self.unbind_ahead_of(seq);
    }

    /// Dequeues an operation and leases it to `worker`.
    pub(super) fn grant(&mut self, now: Now, seq: Seq, worker: WorkerId) -> Option<(Lease, Task)> {
        self.claim_reservation(seq, worker);
        if let Phase::Queued { since, .. } = self.operations.get(&seq)?.phase {
            self.granted += 1;
            self.waited += now.since_start.saturating_sub(since);
        }
        self.detach(now, seq);
        let lease = self.next_lease();
        let operation = self.operations.get_mut(&seq)?;
        let progress = Progress::Fetching;
        let deadline = now.since_start.saturating_add(phase_limit(progress, operation.timeout));
        // A drain is no attempt, but the next run needs logs of its own.
        let number = operation.attempt() + operation.discarded_runs.len() as u32;
        let attempt_id = AttemptId::granted(operation.ids.first(), number, now.wall);
        let leased = Leased { worker, lease, progress, since: now.wall, attempt_id, deadline };
        operation.phase = Phase::Leased(leased);
        let task = operation.task(self.pools.get(&operation.pool)?, attempt_id);
        self.count_executing(seq);
        Some((lease, task))
    }

    /// Records a task's progress and starts the deadline of the new phase.
    pub(super) fn progressed(&mut self, now: Now, seq: Seq, progress: Progress) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Phase::Leased(leased) = &mut operation.phase else { return };
        if leased.progress >= progress {
            return;
        }
        leased.progress = progress;
        leased.deadline = now.since_start.saturating_add(phase_limit(progress, operation.timeout));
        self.note_progress_of_run(now, seq);
        self.update_timer(seq);
        self.publish(seq);
    }

    /// Moves an operation from its current phase to the queue. It keeps its age.
    pub(super) fn requeue(&mut self, now: Now, seq: Seq) {
        self.detach(now, seq);
        self.enqueue(now, seq);
    }

    /// Removes an operation from the bookkeeping of its current phase and returns its lease, if
    /// any. The caller must set the next phase immediately.
    pub(super) fn detach(&mut self, now: Now, seq: Seq) -> Option<Leased> {
        let operation = self.operations.get_mut(&seq)?;
        operation.review_at = None;
        let pool = self.pools.get_mut(&operation.pool)?;
        let leased = match &operation.phase {
            Phase::Queued { .. } => {
                pool.queue.remove(operation.turn(seq), &operation.flow);
                if pool.reserved.is_some_and(|reservation| reservation.seq == seq) {
                    let pool = operation.pool;
                    self.end_reservation(now, pool);
                }
                return None;
            }
            Phase::Parked => {
                pool.parked -= 1;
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
        pool.queue.ended(&operation.flow);
        pool.last_turnover = now.since_start;
        self.count_for_share(seq, /* has_started */ false);
        leased
    }

    /// Counts a leased or awaiting operation as executing. [`Core::detach`] undoes this.
    pub(super) fn count_executing(&mut self, seq: Seq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        self.executing += 1;
        if let Some(pool) = self.pools.get_mut(&operation.pool) {
            self.last_served += 1;
            pool.queue.started(&operation.flow, self.last_served);
            pool.last_turnover = self.last_event;
        }
        self.count_for_share(seq, /* has_started */ true);
        self.update_timer(seq);
    }

    /// Ends an operation in any phase and revokes its lease.
    pub(super) fn end(&mut self, now: Now, seq: Seq, end: End) {
        if self.operations.get(&seq).is_none_or(|operation| operation.has_ended()) {
            return;
        }
        let leased = self.detach(now, seq);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if self.mergeable.get(&operation.key) == Some(&seq) {
            self.mergeable.remove(&operation.key);
        }
        let bytes = match &end {
            End::Decided(bytes) => bytes.len(),
            End::Failed(failure) => {
                operation.discard_run(now, &failure.to_string());
                0
            }
        };
        operation.run = None;
        operation.phase = Phase::Ended { at: now.since_start, bytes };
        operation.failed_attempts = Vec::new();
        operation.blobs = InlineBlobs::default();
        operation.secrets = Secrets::default();
        let pool = operation.pool;
        let flow = Arc::clone(&operation.flow);
        self.finished.insert((now.since_start, seq));
        self.finished_bytes += bytes;
        let stage = Stage::Completed { at: now.wall, end };
        let states = operation.ids.iter().map(|id| operation.state(id, stage.clone()));
        self.effects.extend(states.map(|state| Effect::Publish(Arc::new(state))));
        let forgotten: Vec<_> = operation.ids.forgotten().collect();
        self.update_timer(seq);
        self.left_pool(pool);
        if let Some(leased) = leased {
            self.revoke(now, leased);
        }
        for id in forgotten {
            self.drop_id(seq, id);
        }
        self.forget_oldest();
        self.left_share(&flow.share);
        self.pass_on_place(now, seq, &flow.share);
    }

    /// Records which worker produced a result, because other nodes may still resubmit the same
    /// action under other ids.
    pub(super) fn note_decided(&mut self, seq: Seq, worker: &Arc<str>) {
        if let Some(operation) = self.operations.get(&seq)
            && operation.mergeable
            && operation.has_ended()
        {
            self.decided.insert(Arc::clone(&operation.key), (seq, Arc::clone(worker)));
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
    pub(super) fn drop_id(&mut self, seq: Seq, id: OperationId) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if operation.ids.len() == 1 {
            return self.drop_operation(seq);
        }
        operation.ids.remove(id);
        self.by_id.remove(&id);
        self.effects.push(Effect::Forget(id));
    }

    /// Forgets an operation that has ended.
    fn drop_operation(&mut self, seq: Seq) {
        let Some(mut operation) = self.operations.remove(&seq).or_bug() else { return };
        if let Phase::Ended { at, bytes } = operation.phase {
            self.finished.remove(&(at, seq));
            self.finished_bytes -= bytes;
        }
        self.timers.set(TimerOwner::Operation(seq), &mut operation.due, None);
        if self.decided.get(&operation.key).is_some_and(|(other, _)| *other == seq) {
            self.decided.remove(&operation.key);
        }
        for id in operation.ids.iter() {
            self.by_id.remove(&id);
            self.effects.push(Effect::Forget(id));
        }
    }

    pub(super) fn on_operation_timer(&mut self, now: Now, seq: Seq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let passed = |at: Duration| at <= now.since_start;
        let unwatched = operation.unwatched_since.is_some_and(|at| passed(at + UNWATCHED_GRACE));
        let queue_deadline = operation.queue_deadline();
        let is_review_due = operation.review_at.is_some_and(passed);
        match &mut operation.phase {
            Phase::Ended { .. } => self.drop_operation(seq),
            _ if unwatched => {
                let why = "no client was waiting for it";
                self.end(now, seq, End::Failed(Failure::Cancelled(why.into())));
            }
            Phase::Queued { .. } if passed(queue_deadline) => {
                self.end(now, seq, End::Failed(Failure::Starved(MAX_QUEUED_FOR)));
            }
            Phase::Queued { .. } if is_review_due => match self.pool_name_of(seq) {
                Some(name) if name.wants_lasting => self.stop_wanting_lasting(now, seq),
                _ => self.review_exclusion(now, seq),
            },
            Phase::Queued { position_at, .. } => {
                if passed(*position_at) {
                    let interval = self.pools.get(&operation.pool).map(position_interval);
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
            Phase::Leased(leased) if operation.yields_at.is_some_and(passed) => {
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
        if self.revoked(now, leased) {
            self.effects.push(Effect::Send(leased.worker, ToWorker::Revoke(leased.lease)));
        }
    }

    /// Updates the operation's timer.
    pub(super) fn update_timer(&mut self, seq: Seq) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let at = operation.due_at();
        self.timers.set(TimerOwner::Operation(seq), &mut operation.due, Some(at));
    }

    /// Publishes the state of an unfinished operation under all its ids.
    pub(super) fn publish(&mut self, seq: Seq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(stage) = self.stage(seq) else { return };
        for id in operation.ids.iter() {
            let state = operation.state(id, stage.clone());
            self.effects.push(Effect::Publish(Arc::new(state)));
        }
    }

    /// Publishes the state of an unfinished operation under one id.
    pub(super) fn publish_as(&mut self, seq: Seq, id: OperationId) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(stage) = self.stage(seq) else { return };
        self.effects.push(Effect::Publish(Arc::new(operation.state(id, stage))));
    }

    fn stage(&self, seq: Seq) -> Option<Stage> {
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
                Stage::Queued(operation.queue_position(seq, self.pools.get(&operation.pool)))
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
fn position_interval(pool: &Pool) -> Duration {
    POSITION_EVERY.max(Duration::from_secs(pool.queue.len() as u64 / POSITIONS_PER_SECOND))
}
