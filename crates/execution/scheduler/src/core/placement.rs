//! Matches operations with workers. A worker that gains capacity takes the most urgent operation
//! that fits; a newly queued operation goes to the best worker with capacity.
//!
//! For each lease, the scheduler's record of the worker holds a [`Grant`] with the resources that
//! the task takes.
//!
//! No operation stays queued while a worker has a free slot for it. Room for prefetching may stay
//! unused, because a prefetched task could start ahead of more urgent work (`urgency.rs`).

use std::cmp::Reverse;

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, QueueId, WorkerId,
    action_queue::Reservation,
    fair_queue::{Head, OperationSeq},
    health::OVERDUE_MARGIN,
    limits::{AGED_AFTER, AGED_EVERY, MAX_QUEUED_FOR, MAX_RECALLS, phase_limit},
    operation::Phase,
    worker::{CallKeys, FULL_LOAD, Grant, GrantState, Load, Vacancy},
};
use crate::{AttemptId, Lease, Progress, Staged, ToWorker};

/// How much more load than the least busy worker a worker may have and still be preferred for its
/// cached inputs: a quarter of its capacity, in the unit of `Load::busy`.
const LOCALITY_LOAD_MARGIN: u64 = FULL_LOAD / 4;

impl Core {
    /// Chooses a worker for a queued operation: one with a free slot, or else one that can
    /// prefetch. Prefers the worker with the most cached input bytes, unless it is much busier or
    /// has failed more often than the best candidate. Retries have their own rule.
    pub(super) fn choose_worker(&self, seq: OperationSeq) -> Option<WorkerId> {
        let operation = self.operations.get(&seq)?;
        if !matches!(operation.phase, Phase::Queued { .. }) {
            return None;
        }
        let queue = self.queues.get(&operation.queue)?;
        // Workers with a free slot, or else those that can prefetch. They are sorted best first.
        let candidates = if queue.with_free_slot.is_empty() {
            &queue.with_prefetch_room
        } else {
            &queue.with_free_slot
        };
        let best = candidates.first()?;
        let is_not_avoided = |load: &&Load| {
            let worker = self.workers.get(&load.worker);
            worker.is_some_and(|worker| {
                !operation.spec.avoided_workers.iter().any(|it| *it == *worker.name)
            })
        };
        if !operation.spec.avoided_workers.is_empty() && !operation.attempts.is_retry {
            return Some(candidates.iter().find(is_not_avoided).unwrap_or(best).worker);
        }
        if operation.attempts.is_retry {
            let healthiest = candidates.iter().take_while(|load| load.failures <= best.failures);
            return self.choose_worker_for_retry(operation, healthiest);
        }
        let inputs = &operation.spec.inputs;
        let with_inputs = self.locality.workers_with(inputs).filter_map(|id| {
            let load = self.workers.get(&id)?.indexed_load?;
            let is_eligible = candidates.contains(&load)
                && load.failures <= best.failures
                && load.busy <= best.busy + LOCALITY_LOAD_MARGIN;
            is_eligible.then(|| (self.locality.bytes(id, inputs.iter()), Reverse(load)))
        });
        Some(with_inputs.max().map_or(best.worker, |(_, Reverse(load))| load.worker))
    }

    /// Records that a worker has a task's inputs. If less than half of the expected bytes were
    /// cached there, the worker has evicted inputs, so `locality` forgets what else it was thought
    /// to cache.
    pub(super) fn handle_staged(&mut self, id: WorkerId, lease: Lease, staged: Staged) {
        let grant = self.workers.get_mut(&id).and_then(|worker| worker.grants.get_mut(&lease));
        let Some(grant) = grant else { return };
        let GrantState::For(seq) = grant.state else { return };
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        grant.is_ready =
            matches!(operation.phase, Phase::Leased(it) if it.progress == Progress::Fetching);
        let cached_bytes = staged.needed_bytes.saturating_sub(staged.fetched_bytes);
        if cached_bytes < grant.expected_cached_bytes / 2 {
            self.locality.forget(id);
        }
        self.locality.learn(id, &operation.spec.inputs);
        if let Some(queue) = self.queues.get(&operation.queue).or_bug() {
            // Count the use of each input, so that new workers can load the most common ones early.
            self.hot_parts.count(&operation.spec.inputs, || operation.task(queue, AttemptId(0)));
        }
    }

    /// Grants calls and actions to a worker until it is full or no suitable operation is queued.
    pub(super) fn fill_worker(&mut self, now: Now, id: WorkerId) {
        self.place_calls(now);
        self.fill_slots(now, id);
    }

    /// Like [`Core::fill_worker`], after an event that cannot have made a place for a call.
    pub(super) fn fill_slots(&mut self, now: Now, id: WorkerId) {
        self.end_outranked_reservation(id);
        while let Some(seq) = self.pick(now, id)
            && let Some((lease, task)) = self.grant(now, seq, id)
        {
            self.add_grant(now, id, lease, seq, Progress::Fetching);
            self.exempt_from_recall_if_outranked(id, lease, seq);
            self.effects.push(Effect::Send(id, ToWorker::Run(lease, Box::new(task))));
            self.publish(seq);
            self.recall_last_urgent_in_queue_of(seq);
        }
        self.reindex_worker(id);
        self.recall_for_idle_slots(id);
    }

    /// Records a grant at its worker.
    pub(super) fn add_grant(
        &mut self,
        now: Now,
        id: WorkerId,
        lease: Lease,
        seq: OperationSeq,
        progress: Progress,
    ) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get(&operation.queue).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let staged = operation.spec.inputs.iter().filter(|part| part.is_staged());
        let grant = Grant {
            expected_cached_bytes: self.locality.bytes(id, staged),
            ..Grant::new(GrantState::For(seq), operation.queue, queue.need(), now)
        };
        if worker.takes_probes() && queue.worker_count > 1 && !queue.key.is_for_calls {
            // An overdue task starts a health check, which needs a second worker for comparison.
            operation.timer.review_at = Some(now.since_start + OVERDUE_MARGIN);
        }
        worker.claims.add(lease, &queue.key.requirement);
        worker.add_grant(lease, grant, progress > Progress::Fetching);
        if let Some(call) = operation.spec.kind.grant() {
            let keys = CallKeys { runner_key: call.runner_key, job_key: call.job_key };
            worker.calls.insert(lease, keys);
        }
        if worker.is_prefetched(lease) {
            self.record_prefetched(now, id, lease);
        } else {
            self.update_timer(seq);
        }
    }

    /// Records that a lease waits for a slot. Its fetch deadline is suspended meanwhile.
    pub(super) fn record_prefetched(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let seq = self.workers.get(&id).and_then(|worker| worker.operation_of(lease));
        let Some(seq) = seq.or_bug() else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get_mut(&operation.queue).or_bug() else { return };
        queue.prefetched.insert(lease, operation.priority, id);
        if operation.attempts.recalls < MAX_RECALLS {
            queue.recallable.insert(lease, id);
        }
        if let Phase::Leased(leased) = &mut operation.phase {
            leased.deadline = now.since_start + MAX_QUEUED_FOR;
        }
        self.update_timer(seq);
    }

    /// Changes the number of a worker's slots.
    pub(super) fn resize(&mut self, now: Now, id: WorkerId, slots: u32) {
        let Some(worker) = self.workers.get_mut(&id).filter(|worker| worker.offer.max_slots > 0)
        else {
            return;
        };
        let slots = slots.clamp(1, worker.offer.max_slots);
        let before = std::mem::replace(&mut worker.offer.slots, slots);
        for queue in &worker.queues {
            let Some(queue) = self.queues.get_mut(queue).or_bug() else { continue };
            queue.slots = queue.slots + u64::from(slots) - u64::from(before);
        }
        for lease in worker.promote() {
            self.on_slot_granted(now, id, lease);
        }
        self.fill_worker(now, id);
    }

    /// Removes a grant from its worker and passes the slot to the next prefetched task.
    pub(super) fn release(&mut self, now: Now, id: WorkerId, lease: Lease) -> Option<Grant> {
        let worker = self.workers.get_mut(&id)?;
        let awaited_image = worker.awaiting_image.contains_key(&lease);
        let (grant, next) = worker.release(lease)?;
        self.clear_prefetched(grant.queue, lease);
        if let Some(next) = next {
            self.on_slot_granted(now, id, next);
        }
        if awaited_image {
            // A worker takes no further tasks from a queue while it waits for that queue's
            // container image. The wait is over, and the queue may have more urgent work.
            self.recall_less_urgent_at_worker(id);
        }
        Some(grant)
    }

    /// Clears a pending recall once the worker has returned or started the task. Returns the worker
    /// that was to get it.
    pub(super) fn recall_answered(&mut self, id: WorkerId, lease: Lease) -> Option<WorkerId> {
        let grant = self.workers.get_mut(&id)?.grants.get_mut(&lease)?;
        let receiver = grant.recalled_for.take()?;
        // The receiver may have detached.
        if let Some(receiver) = self.workers.get_mut(&receiver) {
            receiver.recalls -= 1;
        }
        Some(receiver)
    }

    /// Records that a lease no longer waits for a slot.
    pub(super) fn clear_prefetched(&mut self, queue: QueueId, lease: Lease) {
        if let Some(queue) = self.queues.get_mut(&queue) {
            queue.recallable.remove(&lease);
            queue.prefetched.remove(lease);
        }
    }

    /// Updates the worker's entries in its queues' sets of workers with a free slot
    /// (`with_free_slot`) and of workers that can only prefetch (`with_prefetch_room`).
    pub(super) fn reindex_worker(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        let load = worker.has_vacancy().then(|| worker.load(id));
        let before = std::mem::replace(&mut worker.indexed_load, load);
        if before.is_none() && load.is_none() {
            return;
        }
        for queue_id in &worker.queues {
            let Some(queue) = self.queues.get_mut(queue_id).or_bug() else { continue };
            if let Some(before) = before {
                queue.with_free_slot.remove(&before);
                queue.with_prefetch_room.remove(&before);
            }
            if let Some(load) = load {
                queue.insert(load, queue.vacancy_at(*queue_id, worker));
            }
        }
    }

    /// Starts the phase deadline of a prefetched task that should now have a slot.
    pub(super) fn on_slot_granted(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let Some(grant) = worker.grants.get_mut(&lease) else { return };
        grant.since = now.since_start;
        let grant = *grant;
        self.clear_prefetched(grant.queue, lease);
        let GrantState::For(seq) = grant.state else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if let Phase::Leased(leased) = &mut operation.phase {
            let limit = phase_limit(leased.progress, operation.spec.timeout);
            leased.deadline = now.since_start.saturating_add(limit);
        }
        self.update_timer(seq);
        self.recall_last_urgent_tasks(grant.queue);
    }

    /// Picks a worker's next operation: the most urgent, or periodically the oldest (see
    /// [`AGED_EVERY`]). If that one does not fit yet, reserves the worker for it unless another is
    /// reserved, and picks the next that fits.
    fn pick(&mut self, now: Now, id: WorkerId) -> Option<OperationSeq> {
        let worker = self.workers.get(&id).filter(|worker| worker.has_vacancy())?;
        if let Some(seq) = self.pick_reserved(worker) {
            return Some(seq);
        }
        let may_pick_oldest = worker.granted_count % AGED_EVERY == AGED_EVERY - 1;
        // The most urgent operation that fits this worker now.
        let mut head: Option<Head> = None;
        // The most urgent operation that does not fit, but for which this worker may be reserved.
        let mut too_large: Option<(Head, QueueId)> = None;
        // The oldest operation, its queue, and whether it fits now.
        let mut oldest: Option<(OperationSeq, QueueId, bool)> = None;
        for queue_id in worker.queues.iter().filter(|queue| !worker.lacks_image_of(**queue)) {
            let Some(queue) = self.queues.get(queue_id).or_bug() else { continue };
            let Some(first) = queue.ready.head().filter(|_| !queue.key.is_for_calls) else {
                continue;
            };
            let fits = queue.vacancy_at(*queue_id, worker).is_some();
            let may_reserve = worker.reserved.is_none() && queue.reserved.is_none();
            if fits {
                head = Some(head.map_or(first, |head| head.min(first)));
            } else if may_reserve && queue.with_free_slot.is_empty() {
                too_large = too_large.into_iter().chain([(first, *queue_id)]).min();
            }
            if may_pick_oldest && (fits || may_reserve) {
                let aged = queue.ready.oldest().map(|seq| (seq, *queue_id, fits));
                oldest = oldest.into_iter().chain(aged).min();
            }
        }
        if worker.free_slots() == 0
            && head.is_some_and(|head| !self.may_prefetch(worker, head.priority))
        {
            return None;
        }
        if let Some((seq, queue, fits)) =
            oldest.filter(|(seq, ..)| self.has_waited_too_long(now, *seq))
        {
            if fits {
                return Some(seq);
            }
            self.reserve(queue, Reservation { seq, worker: id, is_for_oldest: true });
            return self.pick(now, id);
        }
        // A reservation is needed only if another operation would take the capacity.
        let head = head?;
        if let Some((first, queue)) = too_large.filter(|(first, _)| *first < head) {
            self.reserve(queue, Reservation { seq: first.seq, worker: id, is_for_oldest: false });
            return self.pick(now, id);
        }
        Some(head.seq)
    }

    fn has_waited_too_long(&self, now: Now, seq: OperationSeq) -> bool {
        let operation = self.operations.get(&seq);
        operation.is_some_and(|operation| operation.age(now.since_start) >= AGED_AFTER)
    }

    /// Recalls prefetched tasks from busy workers to fill this worker's idle slots.
    pub(super) fn recall_for_idle_slots(&mut self, id: WorkerId) {
        while let Some(worker) = self.workers.get(&id)
            && worker.recalls < worker.free_slots()
        {
            let suitable = worker.queues.iter().filter_map(|queue_id| {
                let queue = self.queues.get(queue_id)?;
                let (oldest_lease, assigned_worker) = queue.recallable.first_key_value()?;
                let fits = queue.vacancy_at(*queue_id, worker) == Some(Vacancy::Slot);
                fits.then_some((*oldest_lease, *assigned_worker))
            });
            let Some((lease, assigned_worker)) = suitable.min() else { return };
            if self.recall_to_move(assigned_worker, lease, id).is_none() {
                return;
            }
        }
    }

    /// A [`Core::recall`] that counts towards [`MAX_RECALLS`], so that no task moves between
    /// workers for ever.
    pub(super) fn recall_to_move(
        &mut self,
        assigned_worker: WorkerId,
        lease: Lease,
        receiver: WorkerId,
    ) -> Option<()> {
        if let GrantState::For(seq) = self.recall(assigned_worker, lease, receiver)? {
            self.operations.get_mut(&seq).or_bug()?.attempts.recalls += 1;
        }
        Some(())
    }

    /// Asks `assigned_worker` to return a task that it has not started. `receiver` is filled again
    /// once `assigned_worker` has answered. Returns the state of the recalled grant.
    pub(super) fn recall(
        &mut self,
        assigned_worker: WorkerId,
        lease: Lease,
        receiver: WorkerId,
    ) -> Option<GrantState> {
        let grant = self.workers.get_mut(&assigned_worker)?.grants.get_mut(&lease)?;
        self.queues.get_mut(&grant.queue)?.recallable.remove(&lease);
        grant.recalled_for = Some(receiver);
        let state = grant.state;
        self.workers.get_mut(&receiver)?.recalls += 1;
        self.effects.push(Effect::Send(assigned_worker, ToWorker::Recall(lease)));
        Some(state)
    }
}
