//! Action queues. Each holds the operations with the same platform requirement and resource demand,
//! and indexes the workers that can run them.
//!
//! A queue is created on submission. If it has no worker, its operations fail as unsatisfiable
//! after a grace period.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bbb_sync::OrBug as _;

use super::{
    Core, LimitReached, Now, QueueId, WorkerId,
    explain::explain,
    fair_queue::{FairQueue, Flow, OperationSeq},
    limits::{
        EXCLUSION_CHECK_EVERY, LAST_WORKER_GRACE, MAX_IDLE_QUEUES, MAX_QUEUES,
        NON_PREEMPTIBLE_WAIT, QUEUED_ELSEWHERE, STARTUP_GRACE, UNSATISFIABLE_GRACE,
    },
    prefetched::Prefetched,
    timers::{Deadline, TimerOwner, Timers},
    worker::{Load, Need, Vacancy, Worker},
};
use crate::{Demand, End, Failure, Lease, Platform, WorkerOffer};

/// Identifies an action queue by the needs that its operations have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct QueueKey {
    pub(crate) requirement: Platform,
    /// Whether its operations are calls, which `calls.rs` places.
    pub(crate) is_for_calls: bool,
    /// The resources that each operation declares in addition to a slot.
    pub(crate) demand: Demand,
    /// The estimated demand for the resources that the operations do not declare; see
    /// `estimates.rs`.
    pub(crate) estimated: Demand,
    /// The memory reserved for each operation because it ran out of memory before; otherwise 0.
    pub(crate) retry_memory_bytes: u64,
    /// Whether preemptible workers are excluded; see `non_preemptible.rs`.
    pub(crate) avoids_preemptible: bool,
    /// The names of the workers on which its operations have failed; see `exclusion.rs`.
    pub(crate) excluded: BTreeSet<Arc<str>>,
}

impl QueueKey {
    /// Whether this worker, when idle, can run the queue's operations.
    pub(super) fn suits(&self, offer: &WorkerOffer) -> bool {
        can_run(offer, &self.requirement, self.with_retry_memory(self.demand))
            && !(self.avoids_preemptible && offer.is_preemptible)
            && !self.excluded.contains(offer.name.as_str())
    }

    /// This key without the scheduler's own preferences among the workers.
    pub(super) fn for_any_worker(&self) -> Self {
        Self { avoids_preemptible: false, excluded: BTreeSet::new(), ..self.clone() }
    }

    /// When a queued operation checks whether it should give up such a preference.
    pub(super) fn review_after(&self) -> Option<Duration> {
        if self.avoids_preemptible {
            return Some(NON_PREEMPTIBLE_WAIT);
        }
        (!self.excluded.is_empty()).then_some(EXCLUSION_CHECK_EVERY)
    }

    fn with_retry_memory(&self, demand: Demand) -> Demand {
        Demand { memory_bytes: demand.memory_bytes.max(self.retry_memory_bytes), ..demand }
    }
}

/// The unfinished operations with one [`QueueKey`], and the workers that serve them.
#[derive(Debug, Default)]
pub(crate) struct ActionQueue {
    pub(crate) key: QueueKey,
    /// The operations that wait for a worker, in dispatch order.
    pub(crate) ready: FairQueue,
    /// Workers with a free slot for an operation of this queue.
    pub(crate) with_free_slot: BTreeSet<Load>,
    /// Workers without a free slot that can prefetch an operation of this queue.
    pub(crate) with_prefetch_room: BTreeSet<Load>,
    /// Leases of its operations that wait for a slot at busy workers.
    pub(crate) prefetched: Prefetched,
    /// The prefetched leases that may be recalled for a free slot elsewhere.
    pub(crate) recallable: BTreeMap<Lease, WorkerId>,
    /// The worker that is reserved for one of its operations.
    pub(crate) reserved: Option<Reservation>,
    /// How many workers can run its operations and are not draining.
    pub(crate) worker_count: usize,
    /// The total slots of those workers.
    pub(crate) slots: u64,
    /// The number of unfinished operations.
    pub(crate) operations: usize,
    /// How many of those are parked: kept out of `ready`, as after their clients have left.
    pub(crate) parked: usize,
    /// When the queued operations fail for lack of a suitable worker.
    pub(crate) refuses_at: Option<Duration>,
    /// When one of its operations last went to a worker or came back.
    pub(crate) last_lease_change: Duration,
    pub(crate) due: Deadline,
}

/// An action queue's claim on a worker; see `reservation.rs`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    /// The reservation ends when this operation leaves the queue.
    pub(super) seq: OperationSeq,
    pub(super) worker: WorkerId,
    /// The operation has waited too long, so more urgent work does not end the reservation.
    pub(super) is_for_oldest: bool,
}

impl ActionQueue {
    pub(crate) fn new(key: QueueKey) -> Self {
        Self { key, ..Self::default() }
    }

    /// Sets `refuses_at` together with its timer.
    pub(super) fn set_refusal(&mut self, id: QueueId, at: Option<Duration>, timers: &mut Timers) {
        self.refuses_at = at;
        timers.set(TimerOwner::ActionQueue(id), &mut self.due, at);
    }

    /// The resources that each operation takes, before they are capped at a worker's capacity.
    pub(super) fn need(&self) -> Need {
        let demand = self.key.demand.plus(self.key.estimated);
        Need {
            demand: self.key.with_retry_memory(demand),
            ran_out_of_memory: self.key.retry_memory_bytes > 0,
            is_call: self.key.is_for_calls,
        }
    }

    /// Priorities of its operations without a slot, queued or prefetched. Includes the most and the
    /// least urgent.
    pub(super) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        let bounds = self.ready.priority_bounds().chain(self.prefetched.priority_bounds());
        // Calls wait for no slot, so no action makes way for them.
        bounds.filter(|_| !self.key.is_for_calls)
    }

    /// The priority of its most urgent operation without a slot.
    pub(super) fn most_urgent(&self) -> Option<i32> {
        self.priority_bounds().min()
    }

    /// Whether and how `worker` can take an operation of this queue, whose id is `id`.
    pub(super) fn vacancy_at(&self, id: QueueId, worker: &Worker) -> Option<Vacancy> {
        worker.vacancy(id, &self.key.requirement, self.need())
    }

    /// Adds a worker to `with_free_slot` or `with_prefetch_room`.
    pub(super) fn insert(&mut self, load: Load, vacancy: Option<Vacancy>) {
        match vacancy {
            Some(Vacancy::Slot) => self.with_free_slot.insert(load),
            Some(Vacancy::Prefetch) => self.with_prefetch_room.insert(load),
            None => false,
        };
    }
}

impl Core {
    /// The submitted properties that restrict the choice of worker; see `hints.rs`.
    pub(super) fn requirement(&self, submitted: Platform, demand: Demand) -> Platform {
        self.hints.requirement(submitted, |id, requirement| {
            self.workers.get(&id).is_some_and(|worker| can_run(&worker.offer, requirement, demand))
        })
    }

    pub(super) fn queue_key_of(&self, seq: OperationSeq) -> Option<&QueueKey> {
        Some(&self.queues.get(&self.operations.get(&seq)?.queue)?.key)
    }

    /// Finds or creates an action queue.
    pub(super) fn find_or_create_queue(&mut self, key: QueueKey) -> Result<QueueId, LimitReached> {
        if let Some(&id) = self.queue_ids.get(&key) {
            return Ok(id);
        }
        let is_full = self.queues.len() >= MAX_QUEUES;
        if (is_full || self.idle_queues.len() >= MAX_IDLE_QUEUES)
            && let Some(oldest) = self.idle_queues.pop_first()
        {
            self.drop_queue(oldest);
        }
        if self.queues.len() >= MAX_QUEUES {
            return Err(LimitReached(format!(
                "the limit is {MAX_QUEUES} distinct platforms in the queue"
            )));
        }
        self.last_queue += 1;
        let id = QueueId(self.last_queue);
        let mut queue = ActionQueue::new(key.clone());
        for worker in self.workers.values_mut() {
            if !worker.draining && queue.key.suits(&worker.offer) {
                worker.queues.push(id);
                queue.worker_count += 1;
                queue.slots += u64::from(worker.offer.slots);
                if let Some(load) = worker.indexed_load {
                    queue.insert(load, queue.vacancy_at(id, worker));
                }
            }
        }
        self.call_queues.extend(queue.need().is_call.then_some(id));
        self.queues.insert(id, queue);
        self.queue_ids.insert(key, id);
        self.idle_queues.insert(id);
        Ok(id)
    }

    fn drop_queue(&mut self, id: QueueId) {
        let Some(mut queue) = self.queues.remove(&id).or_bug() else { return };
        self.timers.set(TimerOwner::ActionQueue(id), &mut queue.due, None);
        self.queue_ids.remove(&queue.key);
        self.call_queues.remove(&id);
        for worker in self.workers.values_mut() {
            worker.queues.retain(|other| *other != id);
        }
    }

    /// Moves an operation to the queue whose key differs by `change`. Call it between `leave_phase`
    /// and `enqueue`. At the limit on queues it stays where it is.
    pub(super) fn move_to_queue(&mut self, seq: OperationSeq, change: impl FnOnce(&mut QueueKey)) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let from = operation.queue;
        let flow = (*operation.flow).clone();
        let Some(mut key) = self.queue_key_of(seq).cloned().or_bug() else { return };
        change(&mut key);
        key.requirement = self.requirement(key.requirement, key.demand);
        let Ok(to) = self.find_or_create_queue(key) else { return };
        let flow = self.entered_queue(to, flow);
        self.left_queue(from);
        if let Some(operation) = self.operations.get_mut(&seq).or_bug() {
            operation.queue = to;
            operation.flow = flow;
        }
    }

    /// Counts a new unfinished operation. Returns the queue's shared copy of `flow`, the
    /// operation's build.
    pub(super) fn entered_queue(&mut self, id: QueueId, flow: Flow) -> Arc<Flow> {
        self.idle_queues.remove(&id);
        let Some(queue) = self.queues.get_mut(&id).or_bug() else { return Arc::new(flow) };
        queue.operations += 1;
        queue.ready.interned(flow)
    }

    /// Counts an operation as finished, and marks the queue idle if it was the last.
    pub(super) fn left_queue(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id).or_bug() else { return };
        queue.operations -= 1;
        if queue.operations == 0 {
            self.idle_queues.insert(id);
        }
    }

    /// If the operation's queue has no worker, sets the timer that fails its queued operations.
    pub(super) fn arm_unsatisfiable_timer(&mut self, now: Now, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(queue) = self.queues.get_mut(&operation.queue).or_bug() else { return };
        if queue.worker_count > 0 {
            return;
        }
        // An operation that waited at another scheduler probably had a worker there, which may be
        // moving over.
        let from_elsewhere = operation.arrival.waited_before >= QUEUED_ELSEWHERE;
        let grace = if from_elsewhere { LAST_WORKER_GRACE } else { UNSATISFIABLE_GRACE };
        let at = (now.since_start + grace.max(self.limits.worker_wait)).max(STARTUP_GRACE);
        if queue.refuses_at.is_none() || from_elsewhere {
            let at = queue.refuses_at.max(Some(at));
            queue.set_refusal(operation.queue, at, &mut self.timers);
        }
    }

    /// Refuses the queued operations of an action queue without workers, unless a suitable worker
    /// is restarting or about to be started.
    pub(super) fn on_queue_timer(&mut self, now: Now, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id).or_bug() else { return };
        let refuses_at = queue.refuses_at;
        queue.set_refusal(id, None, &mut self.timers);
        if refuses_at.is_none() || queue.worker_count > 0 {
            return;
        }
        if queue.key.avoids_preemptible {
            let waiting: Vec<OperationSeq> = queue.ready.iter().collect();
            return waiting.into_iter().for_each(|seq| self.allow_preemptible(now, seq));
        }
        let queue = &self.queues[&id];
        let restarting = self
            .restarts
            .expected_until(now.since_start, &queue.key, self.workers.values())
            .or_else(|| self.starting_until(now, queue));
        // Operations that exclude workers are not refused: their own timers lift the exclusion.
        let has_exclusions = !queue.key.excluded.is_empty() && queue.ready.len() > 0;
        let returning = has_exclusions.then(|| now.since_start + EXCLUSION_CHECK_EVERY);
        if let Some(until) = restarting.or(returning).or_else(|| self.asleep_until(now, queue))
            && let Some(queue) = self.queues.get_mut(&id)
        {
            return queue.set_refusal(id, Some(until), &mut self.timers);
        }
        self.lower_retry_memory(now, id);
        // An action queue that was emptied may have been dropped for a new one.
        let Some(queue) = self.queues.get(&id) else { return };
        let sleeping = self.unsuitable_earlier_workers(now, queue);
        let offers = self.workers.values().map(|worker| &worker.offer).chain(&sleeping);
        let why: Arc<str> = explain(&queue.key.requirement, queue.key.demand, offers).into();
        let waiting: Vec<OperationSeq> = queue.ready.iter().collect();
        for seq in waiting {
            self.end(now, seq, End::Failed(Failure::Unsatisfiable(Arc::clone(&why))));
        }
    }
}

pub(super) fn can_run(offer: &WorkerOffer, requirement: &Platform, demand: Demand) -> bool {
    requirement.iter().all(|pair| offer.satisfies(pair))
        && offer.capacity.covers(demand)
        && offer.platform.refusal_reason(requirement).is_none()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bbb_digest::{Digest, Function};

    use super::*;
    use crate::{ActionKey, OperationId, Submission, core::Limits};

    fn platform(pairs: &[(&str, &str)]) -> Platform {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn idle_queue_is_evicted_at_the_queue_limit() {
        let now = Now { since_start: Duration::ZERO, wall: SystemTime::UNIX_EPOCH };
        let mut core = Core::new(Limits::default());
        let submit = |number: usize, core: &mut Core| {
            let name = number.to_string();
            let key =
                ActionKey::new(Default::default(), Digest::of(Function::Sha256, name.as_bytes()));
            let requirement = platform(&[("number", &name)]);
            let submission = Submission { requirement, ..Submission::of(key) };
            core.submit(now, OperationId(number as u128), submission)
        };
        for number in 0..MAX_QUEUES {
            submit(number, &mut core).unwrap();
        }
        assert!(submit(MAX_QUEUES, &mut core).is_err());
        core.cancel(now, OperationId(7), "test");
        submit(MAX_QUEUES, &mut core).unwrap();
        assert_eq!(core.queues.len(), MAX_QUEUES);
    }

    #[test]
    fn every_pair_must_be_offered() {
        let platform_offered = platform(&[("Arch", "x86"), ("OS", "linux"), ("OS", "posix")]);
        let offer = WorkerOffer { platform: platform_offered, ..WorkerOffer::of("one", 1) };
        let matches = |required| can_run(&offer, &platform(required), Demand::default());
        assert!(matches(&[]));
        assert!(matches(&[("OS", "linux"), ("OS", "posix"), ("worker-name", "one")]));
        assert!(!matches(&[("OS", "Linux")]));
        assert!(!matches(&[("Arch", "x86"), ("gpu", "1")]));
        assert!(!matches(&[("worker-name", "two")]));
    }
}
