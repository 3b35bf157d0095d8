//! Handles worker events, which the driver passes on: attach, reports, drain and disconnect.
//!
//! The tasks of a lost worker are retried, after a grace period if the worker may reconnect.

use std::sync::Arc;

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, LimitReached, Now, WorkerId,
    fair_queue::OperationSeq,
    limits::{
        BACKOFF, EXTERNAL_RECONNECT_GRACE, LAST_WORKER_GRACE, LOST_AFTER, MAX_PREFETCH,
        MIN_RECONNECT_GRACE, RECONNECT_GRACE, REVOKE_GRACE,
    },
    operation::Leased,
    timers::TimerOwner,
    worker::{CallKeys, Grant, GrantState, Worker},
};
use crate::{
    ExecutionState, FromWorker, HeldTask, Lease, MAX_SLOTS, Measurement, Outcome, Progress,
    WorkerOffer, is_external,
};

/// How a worker was lost.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// The connection broke, and the worker may soon reconnect with its tasks.
    MayReturn,
    /// The worker was dismissed for this reason.
    Gone(&'static str),
}

impl Core {
    /// Attaches a worker with the tasks that it still holds. `id` must never be reused. An attached
    /// worker of the same name is treated as a stale connection and replaced, unless it is another
    /// process.
    ///
    /// # Errors
    /// [`LimitReached`] if there are too many workers, or the name is in use.
    pub fn join_worker(
        &mut self,
        now: Now,
        id: WorkerId,
        mut offer: WorkerOffer,
        held_tasks: Vec<HeldTask>,
    ) -> Result<(), LimitReached> {
        self.begin_event(now);
        let name: Arc<str> = offer.name.as_str().into();
        let before = self.worker_names.get(&name).copied();
        if before.is_none() && self.workers.len() >= self.limits.workers {
            return Err(LimitReached(format!("the limit is {} workers", self.limits.workers)));
        }
        if let Some(other) = before.and_then(|before| self.workers.get_mut(&before))
            && other.offer.process_id.zip(offer.process_id).is_some_and(|(old, new)| old != new)
        {
            other.observations.record_duplicate(now);
            return Err(LimitReached(format!(
                "another worker is attached as {name}; give each its own --node_name"
            )));
        }
        if let Some(before) = before {
            self.effects.push(Effect::Dismiss(before));
            self.lose_worker(now, before, Loss::MayReturn);
        }
        offer.slots = offer.slots.min(MAX_SLOTS);
        offer.max_slots = offer.max_slots.min(MAX_SLOTS);
        offer.prefetch = offer.prefetch.min(MAX_PREFETCH);
        let slots = u64::from(offer.slots);
        let takes_tasks = slots > 0 && !offer.is_draining;
        let mut queues = Vec::new();
        for (queue_id, queue) in &mut self.queues {
            if takes_tasks && queue.key.suits(&offer) {
                queue.worker_count += 1;
                queue.slots += slots;
                queue.set_refusal(*queue_id, None, &mut self.timers);
                queues.push(*queue_id);
            }
        }
        if takes_tasks {
            self.restarts.record_attached(&name);
            self.hints.add(id, &offer.platform);
            self.history.record_worker(&offer);
        }
        self.preemptible += usize::from(offer.is_preemptible);
        let worker = Worker::new(offer, queues, now.since_start);
        self.expect_jobs_after_failover(now, &worker);
        self.workers.insert(id, worker);
        self.worker_names.insert(name, id);
        self.update_worker_timer(id);
        self.take_over(now, id, held_tasks);
        self.fill_worker(now, id);
        self.restore_priority_order(id);
        self.warm(id);
        Ok(())
    }

    /// Handles the end of a worker's connection. Its tasks wait briefly for it to reconnect.
    pub fn leave_worker(&mut self, now: Now, id: WorkerId) {
        self.begin_event(now);
        self.lose_worker(now, id, Loss::MayReturn);
    }

    /// Handles a report from a worker.
    pub fn on_report(&mut self, now: Now, id: WorkerId, report: FromWorker) {
        self.begin_event(now);
        let Some(worker) = self.workers.get_mut(&id) else { return };
        worker.last_seen = now.since_start;
        match report {
            FromWorker::Alive => {}
            FromWorker::Findings(findings) => worker.observations.reported = findings,
            FromWorker::Runners(runners) => self.handle_runners(now, id, runners),
            FromWorker::RefusesCalls(last_received) => self.close_to_calls(now, id, last_received),
            FromWorker::Activity(lease, text) => self.handle_activity(id, lease, text),
            FromWorker::AwaitsImage(lease, true) => self.await_image(now, id, lease),
            FromWorker::AwaitsImage(lease, false) => self.stop_awaiting_image(now, id, lease),
            FromWorker::Staged(lease, staged) => {
                self.handle_staged(id, lease, staged);
                self.demote_overtaken(now, id);
            }
            FromWorker::Progress(lease, progress) => {
                self.handle_progress(now, id, lease, progress);
                self.demote_overtaken(now, id);
            }
            FromWorker::Ran(lease, measured) => self.handle_ran(now, id, lease, measured),
            FromWorker::Probed(lease, result) => self.handle_probe_result(now, lease, result),
            FromWorker::Slots(slots) => self.resize(now, id, slots),
            FromWorker::Done(lease, outcome) => self.handle_done(now, id, lease, outcome),
            FromWorker::Returned(lease) => self.handle_returned(now, id, lease),
            FromWorker::Draining => self.drain(now, id),
            FromWorker::CannotStore => {
                self.drain(now, id);
                self.move_running_commands(now, id);
            }
        }
    }

    pub(super) fn worker_name(&self, id: WorkerId) -> Arc<str> {
        self.workers
            .get(&id)
            .map_or_else(|| "(disconnected)".into(), |worker| Arc::clone(&worker.name))
    }

    fn handle_activity(&mut self, id: WorkerId, lease: Lease, text: Arc<str>) {
        let grant = self.workers.get(&id).and_then(|worker| worker.grants.get(&lease));
        let Some(GrantState::For(seq)) = grant.map(|grant| grant.state) else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.activity = (!text.is_empty()).then(|| Box::new((lease, text)));
        self.publish(seq);
    }

    fn handle_ran(&mut self, now: Now, id: WorkerId, lease: Lease, measured: Measurement) {
        self.handle_progress(now, id, lease, Progress::Uploading);
        let Some(grant) = self.workers.get_mut(&id).and_then(|it| it.grants.get_mut(&lease)) else {
            return;
        };
        grant.measured = Some(measured);
        if let Some(operation) = grant.operation().and_then(|seq| self.operations.get_mut(&seq)) {
            operation.set_execution_state(if measured.has_passed {
                ExecutionState::Passed
            } else {
                ExecutionState::Failed
            });
        }
    }

    /// Handles a progress report. A started task can no longer be recalled.
    fn handle_progress(&mut self, now: Now, id: WorkerId, lease: Lease, progress: Progress) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let Some(grant) = worker.grants.get(&lease).copied() else { return };
        if progress > Progress::Fetching {
            let since = if worker.is_prefetched(lease) { now.since_start } else { grant.since };
            worker.grants.insert(lease, Grant { since, is_ready: false, ..grant });
            worker.begin(lease);
            self.clear_prefetched(grant.queue, lease);
            self.reindex_worker(id);
            self.recall_last_urgent_tasks(grant.queue);
        }
        if let GrantState::For(seq) = grant.state {
            self.progressed(now, seq, progress);
        }
        if progress > Progress::Fetching
            && let Some(receiver) = self.recall_answered(id, lease)
        {
            self.fill_worker(now, receiver);
        }
    }

    /// Marks a grant as revoked. Returns false if it is gone or already revoked.
    pub(super) fn mark_revoked(&mut self, now: Now, leased: Leased) -> bool {
        let Some(worker) = self.workers.get_mut(&leased.worker) else { return false };
        let Some(grant) = worker.grants.get_mut(&leased.lease) else { return false };
        if let GrantState::Revoked { .. } = grant.state {
            return false;
        }
        grant.state = GrantState::Revoked { by: now.since_start + REVOKE_GRACE };
        let queue = grant.queue;
        worker.calls.entry(leased.lease).and_modify(|keys| *keys = CallKeys::default());
        self.clear_prefetched(queue, leased.lease);
        self.update_worker_timer(leased.worker);
        true
    }

    pub(super) fn on_worker_timer(&mut self, now: Now, id: WorkerId) {
        let resumed_at = self.resumed_at;
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let now_at = now.since_start;
        if worker.last_seen.max(resumed_at) + LOST_AFTER <= now_at {
            // A silent external worker may be alive, with only its relaying node gone.
            let loss = if is_external(&worker.name) {
                Loss::MayReturn
            } else {
                Loss::Gone("its heartbeats stopped")
            };
            self.effects.push(Effect::Dismiss(id));
            return self.lose_worker(now, id, loss);
        }
        if worker.revocation_deadline().is_some_and(|by| by <= now_at) {
            self.effects.push(Effect::Dismiss(id));
            let why = Loss::Gone("it did not stop a revoked task");
            return self.lose_worker(now, id, why);
        }
        if worker.backoff_until.take_if(|until| *until <= now_at).is_some() {
            self.fill_worker(now, id);
        }
        self.review_health(now, id);
        // The worker may have been quarantined.
        self.review_waiting_calls(now, Some(id));
        self.update_worker_timer(id);
    }

    fn handle_done(&mut self, now: Now, id: WorkerId, lease: Lease, outcome: Outcome) {
        let receiver = self.recall_answered(id, lease);
        let Some(grant) = self.release(now, id, lease) else { return };
        if let Some(seq) = grant.operation() {
            self.task_ended(now, id, seq, grant, outcome);
        }
        self.update_worker_timer(id);
        if grant.need.is_call {
            self.place_calls(now);
        }
        self.fill_slots(now, id);
        if let Some(receiver) = receiver {
            self.fill_worker(now, receiver);
        }
    }

    /// Acts on the outcome of a valid grant, which is released.
    fn task_ended(
        &mut self,
        now: Now,
        id: WorkerId,
        seq: OperationSeq,
        grant: Grant,
        outcome: Outcome,
    ) {
        if self.fail_if_all_disks_are_full(now, id, seq, &outcome) {
            return;
        }
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        if let Outcome::Decided(_) = outcome {
            worker.failures = 0;
        } else if let Some(reason) = outcome.fault() {
            worker.backoff_until = Some(now.since_start + BACKOFF.delay(worker.failures));
            worker.failures = worker.failures.saturating_add(1);
            worker.observations.last_fault = Some((now.since_start, reason.to_owned()));
        }
        let name = Arc::clone(&worker.name);
        self.reindex_worker(id);
        if let (Outcome::Decided(result), Some(measured)) = (&outcome, grant.measured) {
            self.learn(seq, measured, now.since_start.saturating_sub(grant.since));
            if measured.has_passed {
                self.record_pass(id, seq, measured);
            } else if self.hold_failure(now, id, seq, result) {
                return;
            }
        }
        self.handle_outcome(now, seq, outcome, &name);
    }

    /// Requeues a task that a worker returned. The operation keeps its age and uses up no attempt.
    fn handle_returned(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let recalled_for = self.recall_answered(id, lease);
        let Some(grant) = self.release(now, id, lease) else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let is_draining = worker.draining || worker.refuses_calls && grant.need.is_call;
        if let GrantState::For(seq) = grant.state {
            if recalled_for.is_none() && !is_draining {
                // Without a backoff the worker would get the same task again at once.
                worker.backoff_until = Some(now.since_start + BACKOFF.first);
            }
            self.reindex_worker(id);
            if is_draining {
                self.requeue_drained(now, seq);
            } else if self.discard_for_retry(now, seq, "its worker gave it back") {
                self.requeue(now, seq);
            }
        }
        self.update_worker_timer(id);
        self.fill_worker(now, id);
    }

    fn drain(&mut self, now: Now, id: WorkerId) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        if !worker.draining {
            worker.draining = true;
            self.leave_queues(now, id);
            self.review_waiting_calls(now, Some(id));
        }
    }

    /// Removes a worker. Its tasks are retried or wait for it to reconnect, depending on `loss`.
    fn lose_worker(&mut self, now: Now, id: WorkerId, loss: Loss) {
        self.leave_queues(now, id);
        let Some(mut worker) = self.workers.remove(&id) else { return };
        self.timers.set(TimerOwner::Worker(id), &mut worker.due, None);
        self.worker_names.remove(&worker.name);
        self.preemptible -= usize::from(worker.offer.is_preemptible);
        self.restarts.record_detached(now.since_start, &worker);
        self.locality.forget(id);
        self.health_checks.remove(&id);
        // Silence before the disconnect shortens the grace period.
        let lost_at = worker.last_seen.max(self.resumed_at) + LOST_AFTER;
        let returns_by = if is_external(&worker.name) {
            now.since_start + EXTERNAL_RECONNECT_GRACE
        } else {
            lost_at.clamp(now.since_start + MIN_RECONNECT_GRACE, now.since_start + RECONNECT_GRACE)
        };
        for (lease, grant) in &worker.grants {
            self.clear_prefetched(grant.queue, *lease);
            if let Some(receiver) = grant.recalled_for.and_then(|id| self.workers.get_mut(&id)) {
                receiver.recalls -= 1;
            }
        }
        if matches!(loss, Loss::MayReturn) {
            self.expect_jobs_of(&worker, returns_by);
        }
        self.report_held_failures(now, &worker.name);
        for grant in worker.grants.values() {
            match (grant.state, loss) {
                (GrantState::Revoked { .. }, _) => {}
                (GrantState::For(seq), Loss::MayReturn) => {
                    self.wait_for_reconnect(now, seq, &worker, returns_by);
                }
                // The report of a call's start may be lost.
                (GrantState::For(seq), Loss::Gone(_)) if worker.draining && !grant.need.is_call => {
                    self.requeue_drained(now, seq);
                }
                (GrantState::For(seq), Loss::Gone(why)) => {
                    let reason = format!("worker {} was lost: {why}", worker.name);
                    self.attempt_lost(now, seq, &worker.name, reason);
                }
            }
        }
        self.review_waiting_calls(now, Some(id));
    }

    fn leave_queues(&mut self, now: Now, id: WorkerId) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        self.hints.remove(id);
        let indexed = worker.indexed_load.take();
        let reserved = worker.reserved.take();
        for queue_id in std::mem::take(&mut worker.queues) {
            let Some(queue) = self.queues.get_mut(&queue_id).or_bug() else { continue };
            if let Some(load) = indexed {
                queue.with_free_slot.remove(&load);
                queue.with_prefetch_room.remove(&load);
            }
            if reserved.is_some_and(|reserved| reserved.queue == queue_id) {
                queue.reserved = None;
            }
            queue.worker_count -= 1;
            queue.slots -= u64::from(worker.offer.slots);
            if queue.worker_count == 0 {
                let at = now.since_start + LAST_WORKER_GRACE.max(self.limits.worker_wait);
                queue.set_refusal(queue_id, Some(at), &mut self.timers);
            }
        }
    }

    /// Updates the worker's timer. Heartbeats do not call this; the timer is extended when it
    /// fires.
    pub(super) fn update_worker_timer(&mut self, id: WorkerId) {
        let resumed_at = self.resumed_at;
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let lost_at = worker.last_seen.max(resumed_at) + LOST_AFTER;
        let check_due_at = self.health_checks.get(&id).map(|check| check.due_at);
        let at = [
            check_due_at,
            worker.backoff_until,
            worker.revocation_deadline(),
            worker.health.due_at(),
        ]
        .into_iter()
        .flatten()
        .fold(lost_at, Ord::min);
        self.timers.set(TimerOwner::Worker(id), &mut worker.due, Some(at));
    }
}
