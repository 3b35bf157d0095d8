//! Matches operations with workers. A worker that gains capacity takes the most urgent operation
//! that fits; a newly queued operation goes to the best worker with capacity.
//!
//! No operation stays queued while a worker has a free slot for it. Prefetch capacity may stay
//! unused; see `urgency.rs`.
//!
//! A *pool* is the operations with the same platform and demand. A *prefetched* task is one that a worker has beyond
//! its slots, and a *recall* asks the worker to return it.
//! To *fill* a worker is to grant it tasks until it takes no more.

use std::cmp::Reverse;

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, PoolId, WorkerId,
    health::OVERDUE_MARGIN,
    limits::{
        AGED_AFTER, AGED_EVERY, LOCALITY_LOAD_MARGIN, MAX_QUEUED_FOR, MAX_RECALLS, phase_limit,
    },
    operation::Phase,
    pool::Reservation,
    queue::{Head, Seq},
    worker::{Grant, GrantState, Load, Vacancy},
};
use crate::{AttemptId, Lease, Progress, Staged, ToWorker};

impl Core {
    /// Chooses a worker for a queued operation: one with a free slot, or else one that can
    /// prefetch. Prefers the worker with the most cached input bytes, unless it is much busier or
    /// has failed more often than the best candidate. Retries have their own rule.
    pub(super) fn choose_worker(&self, seq: Seq) -> Option<WorkerId> {
        let operation = self.operations.get(&seq)?;
        if !matches!(operation.phase, Phase::Queued { .. }) {
            return None;
        }
        let pool = self.pools.get(&operation.pool)?;
        // Workers with a free slot, or else those that can prefetch. They are sorted best first.
        let candidates = if pool.free.is_empty() { &pool.spare } else { &pool.free };
        let best = candidates.first()?;
        let is_welcome = |load: &&Load| {
            let worker = self.workers.get(&load.worker);
            worker.is_some_and(|worker| !operation.avoids.iter().any(|it| *it == *worker.name))
        };
        if !operation.avoids.is_empty() && !operation.is_retry {
            return Some(candidates.iter().find(is_welcome).unwrap_or(best).worker);
        }
        if operation.is_retry {
            let healthiest = candidates.iter().take_while(|load| load.failures <= best.failures);
            return self.choose_worker_for_retry(operation, healthiest);
        }
        let inputs = &operation.inputs;
        let with_inputs = self.locality.workers_with(inputs).filter_map(|id| {
            let load = self.workers.get(&id)?.indexed?;
            let is_eligible = candidates.contains(&load)
                && load.failures <= best.failures
                && load.busy <= best.busy + LOCALITY_LOAD_MARGIN;
            is_eligible.then(|| (self.locality.bytes(id, inputs.iter()), Reverse(load)))
        });
        Some(with_inputs.max().map_or(best.worker, |(_, Reverse(load))| load.worker))
    }

    /// Records that a worker has a task's inputs. If it had less than half of the expected bytes
    /// cached, its older locality entries are dropped.
    pub(super) fn staged(&mut self, id: WorkerId, lease: Lease, staged: Staged) {
        let grant = self.workers.get(&id).and_then(|worker| worker.grants.get(&lease));
        let Some(grant) = grant else { return };
        let GrantState::For(seq) = grant.state else { return };
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let cached_bytes = staged.needed_bytes.saturating_sub(staged.fetched_bytes);
        if cached_bytes < grant.expected_cached_bytes / 2 {
            self.locality.forget(id);
        }
        self.locality.learn(id, &operation.inputs);
        if let Some(pool) = self.pools.get(&operation.pool).or_bug() {
            self.hot_parts.count(&operation.inputs, || operation.task(pool, AttemptId(0)));
        }
    }

    /// Grants tasks to a worker until it is full or no suitable operation is queued.
    pub(super) fn fill(&mut self, now: Now, id: WorkerId) {
        self.end_outranked_reservation(id);
        while let Some(seq) = self.pick(now, id)
            && let Some((lease, task)) = self.grant(now, seq, id)
        {
            self.add_grant(now, id, lease, seq, Progress::Fetching);
            self.note_out_of_order(id, lease, seq);
            self.effects.push(Effect::Send(id, ToWorker::Run(lease, Box::new(task))));
            self.publish(seq);
            self.unbind_in_pool_of(seq);
        }
        self.index(id);
        self.recall_for(id);
    }

    /// Records a grant at its worker. The fetch deadline is suspended while the task waits for a
    /// slot.
    pub(super) fn add_grant(
        &mut self,
        now: Now,
        id: WorkerId,
        lease: Lease,
        seq: Seq,
        progress: Progress,
    ) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(pool) = self.pools.get_mut(&operation.pool).or_bug() else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let staged = operation.inputs.iter().filter(|part| part.is_staged());
        let grant = Grant {
            expected_cached_bytes: self.locality.bytes(id, staged),
            ..Grant::new(GrantState::For(seq), operation.pool, pool.need(), now)
        };
        if worker.takes_probes() && pool.members > 1 {
            operation.review_at = Some(now.since_start + OVERDUE_MARGIN);
        }
        worker.claims.add(lease, &pool.name.requirement);
        worker.add_grant(lease, grant, progress > Progress::Fetching);
        if worker.waits(lease) {
            pool.prefetched.insert(lease, operation.priority, id);
            if operation.recalls < MAX_RECALLS {
                pool.recallable.insert(lease, id);
            }
            if let Phase::Leased(leased) = &mut operation.phase {
                leased.deadline = now.since_start + MAX_QUEUED_FOR;
            }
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
        for pool in &worker.pools {
            let Some(pool) = self.pools.get_mut(pool).or_bug() else { continue };
            pool.slots = pool.slots + u64::from(slots) - u64::from(before);
        }
        for lease in worker.promote() {
            self.on_slot_granted(now, id, lease);
        }
        self.fill(now, id);
    }

    /// Removes a grant from its worker and passes the slot to the next prefetched task.
    pub(super) fn release(&mut self, now: Now, id: WorkerId, lease: Lease) -> Option<Grant> {
        let worker = self.workers.get_mut(&id)?;
        let awaited_image = worker.awaiting_image.contains_key(&lease);
        let (grant, next) = worker.release(lease)?;
        self.clear_prefetched(grant.pool, lease);
        if let Some(next) = next {
            self.on_slot_granted(now, id, next);
        }
        if awaited_image {
            // The worker serves that pool again, which may have more urgent work.
            self.displace_at(id);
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

    /// Notes that a lease no longer waits for a slot.
    pub(super) fn clear_prefetched(&mut self, pool: PoolId, lease: Lease) {
        if let Some(pool) = self.pools.get_mut(&pool) {
            pool.recallable.remove(&lease);
            pool.prefetched.remove(lease);
        }
    }

    /// Updates the worker's entries in its pools' sets of workers with a free slot (`free`) and of
    /// workers that can only prefetch (`spare`).
    pub(super) fn index(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        let load = worker.has_vacancy().then(|| worker.load(id));
        let before = std::mem::replace(&mut worker.indexed, load);
        if before.is_none() && load.is_none() {
            return;
        }
        for pool_id in &worker.pools {
            let Some(pool) = self.pools.get_mut(pool_id).or_bug() else { continue };
            if let Some(before) = before {
                pool.free.remove(&before);
                pool.spare.remove(&before);
            }
            if let Some(load) = load {
                pool.insert(load, worker.vacancy(*pool_id, pool));
            }
        }
    }

    /// Starts the phase deadline of a prefetched task that should now have a slot.
    pub(super) fn on_slot_granted(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let Some(grant) = worker.grants.get_mut(&lease) else { return };
        grant.since = now.since_start;
        let grant = *grant;
        self.clear_prefetched(grant.pool, lease);
        let GrantState::For(seq) = grant.state else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if let Phase::Leased(leased) = &mut operation.phase {
            let limit = phase_limit(leased.progress, operation.timeout);
            leased.deadline = now.since_start.saturating_add(limit);
        }
        self.update_timer(seq);
        self.unbind(grant.pool);
    }

    /// Picks a worker's next operation: the most urgent, or periodically the oldest (see [`AGED_EVERY`]). If that one does
    /// not fit yet, reserves the worker for it unless another is reserved, and picks the next that fits.
    fn pick(&mut self, now: Now, id: WorkerId) -> Option<Seq> {
        let worker = self.workers.get(&id).filter(|worker| worker.has_vacancy())?;
        if let Some(seq) = self.pick_reserved(worker) {
            return Some(seq);
        }
        let may_pick_oldest = worker.granted_count % AGED_EVERY == AGED_EVERY - 1;
        // The most urgent operation that fits this worker now.
        let mut head: Option<Head> = None;
        // The most urgent operation that does not fit, but for which this worker may be reserved.
        let mut too_large: Option<(Head, PoolId)> = None;
        // The oldest operation, its pool, and whether it fits now.
        let mut oldest: Option<(Seq, PoolId, bool)> = None;
        for pool_id in worker.pools.iter().filter(|pool| !worker.lacks_image_of(**pool)) {
            let Some(pool) = self.pools.get(pool_id).or_bug() else { continue };
            let Some(first) = pool.queue.head() else { continue };
            let fits = worker.vacancy(*pool_id, pool).is_some();
            let may_reserve = worker.reserved.is_none() && pool.reserved.is_none();
            if fits {
                head = Some(head.map_or(first, |head| head.min(first)));
            } else if may_reserve && pool.free.is_empty() {
                too_large = too_large.into_iter().chain([(first, *pool_id)]).min();
            }
            if may_pick_oldest && (fits || may_reserve) {
                let aged = pool.queue.oldest().map(|seq| (seq, *pool_id, fits));
                oldest = oldest.into_iter().chain(aged).min();
            }
        }
        if worker.free_slots() == 0
            && head.is_some_and(|head| !self.may_prefetch(worker, head.priority))
        {
            return None;
        }
        if let Some((seq, pool, fits)) =
            oldest.filter(|(seq, ..)| self.has_waited_too_long(now, *seq))
        {
            if fits {
                return Some(seq);
            }
            self.reserve(pool, Reservation { seq, worker: id, is_for_age: true });
            return self.pick(now, id);
        }
        // A reservation is needed only if another operation would take the capacity.
        let head = head?;
        if let Some((first, pool)) = too_large.filter(|(first, _)| *first < head) {
            self.reserve(pool, Reservation { seq: first.seq, worker: id, is_for_age: false });
            return self.pick(now, id);
        }
        Some(head.seq)
    }

    fn has_waited_too_long(&self, now: Now, seq: Seq) -> bool {
        let operation = self.operations.get(&seq);
        operation.is_some_and(|operation| operation.age(now.since_start) >= AGED_AFTER)
    }

    /// Recalls prefetched tasks from busy workers to fill this worker's idle slots.
    fn recall_for(&mut self, id: WorkerId) {
        while let Some(worker) = self.workers.get(&id)
            && worker.recalls < worker.free_slots()
        {
            let suitable = worker.pools.iter().filter_map(|pool_id| {
                let pool = self.pools.get(pool_id)?;
                let (oldest_lease, holder) = pool.recallable.first_key_value()?;
                let fits = worker.vacancy(*pool_id, pool) == Some(Vacancy::Slot);
                fits.then_some((*oldest_lease, *holder))
            });
            let Some((lease, holder)) = suitable.min() else { return };
            if self.recall_to_move(holder, lease, id).is_none() {
                return;
            }
        }
    }

    /// A [`Core::recall`] that counts towards [`MAX_RECALLS`].
    pub(super) fn recall_to_move(
        &mut self,
        holder: WorkerId,
        lease: Lease,
        receiver: WorkerId,
    ) -> Option<()> {
        if let GrantState::For(seq) = self.recall(holder, lease, receiver)? {
            self.operations.get_mut(&seq).or_bug()?.recalls += 1;
        }
        Some(())
    }

    /// Asks `holder` to return a task that it has not started. `receiver` is filled again once `holder` has answered.
    /// Returns the state of the recalled grant.
    pub(super) fn recall(
        &mut self,
        holder: WorkerId,
        lease: Lease,
        receiver: WorkerId,
    ) -> Option<GrantState> {
        let grant = self.workers.get_mut(&holder)?.grants.get_mut(&lease)?;
        self.pools.get_mut(&grant.pool)?.recallable.remove(&lease);
        grant.recalled_for = Some(receiver);
        let state = grant.state;
        self.workers.get_mut(&receiver)?.recalls += 1;
        self.effects.push(Effect::Send(holder, ToWorker::Recall(lease)));
        Some(state)
    }
}
