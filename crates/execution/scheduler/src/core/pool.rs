//! Pools: the operations with the same requirement and demand, and the workers that can run them.
//!
//! Pools are created on submission. If a pool has no worker, its queued operations fail as
//! unsatisfiable after a grace period.
//!
//! A pool's *members* are the workers that can run its operations and are not draining.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bbb_sync::OrBug as _;

use super::{
    Core, Full, Now, PoolId, WorkerId,
    exclusion::EXCLUSION_CHECK_EVERY,
    explain::explain,
    lasting::LASTING_WAIT,
    limits::{
        LOST_POOL_GRACE, MAX_IDLE_POOLS, MAX_POOLS, QUEUED_ELSEWHERE, STARTUP_GRACE,
        UNSATISFIABLE_GRACE,
    },
    prefetched::Prefetched,
    queue::{Flow, Queue, Seq},
    timers::{Deadline, TimerOwner},
    worker::{Load, Need, Vacancy},
};
use crate::{Demand, End, Failure, Lease, Platform, WorkerOffer};

/// What the operations of a pool have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PoolName {
    pub(crate) requirement: Platform,
    /// The resources that each operation declares in addition to a slot.
    pub(crate) demand: Demand,
    /// What each is expected to need of the resources that it does not declare; see `estimates.rs`.
    pub(crate) estimated: Demand,
    /// The memory reserved for each operation because it ran out of memory before; otherwise 0.
    pub(crate) retry_memory_bytes: u64,
    /// See `lasting.rs`.
    pub(crate) wants_lasting: bool,
    /// The names of the workers on which its operations have failed; see `exclusion.rs`.
    pub(crate) excluded: BTreeSet<Arc<str>>,
}

impl PoolName {
    /// Whether this worker, when idle, can run the pool's operations.
    pub(super) fn suits(&self, offer: &WorkerOffer) -> bool {
        can_run(offer, &self.requirement, self.with_retry_memory(self.demand))
            && !(self.wants_lasting && offer.is_preemptible)
            && !self.excluded.contains(offer.name.as_str())
    }

    /// The same without the scheduler's preferences among the workers.
    pub(super) fn for_any_worker(&self) -> Self {
        Self { wants_lasting: false, excluded: BTreeSet::new(), ..self.clone() }
    }

    /// When a queued operation checks whether it should give up such a preference.
    pub(super) fn review_after(&self) -> Option<Duration> {
        if self.wants_lasting {
            return Some(LASTING_WAIT);
        }
        (!self.excluded.is_empty()).then_some(EXCLUSION_CHECK_EVERY)
    }

    fn with_retry_memory(&self, demand: Demand) -> Demand {
        Demand { memory_bytes: demand.memory_bytes.max(self.retry_memory_bytes), ..demand }
    }
}

#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) name: PoolName,
    pub(crate) queue: Queue,
    /// Members with a free slot for an operation of this pool.
    pub(crate) free: BTreeSet<Load>,
    /// Members without a free slot that can prefetch an operation of this pool.
    pub(crate) spare: BTreeSet<Load>,
    /// Leases of its operations that wait for a slot at busy workers.
    pub(crate) prefetched: Prefetched,
    /// The prefetched leases that may be recalled for a free slot elsewhere.
    pub(crate) recallable: BTreeMap<Lease, WorkerId>,
    /// The worker that is reserved for one of its operations.
    pub(crate) reserved: Option<Reservation>,
    /// The number of members.
    pub(crate) members: usize,
    /// The slots of the members.
    pub(crate) slots: u64,
    /// The number of unfinished operations.
    pub(crate) operations: usize,
    /// How many of those are parked.
    pub(crate) parked: usize,
    /// When the queued operations fail for lack of a suitable worker.
    pub(crate) refuses_at: Option<Duration>,
    /// When one of its operations last went to a worker or came back.
    pub(crate) last_turnover: Duration,
    pub(crate) due: Deadline,
}

/// A pool's claim on a worker; see `reservation.rs`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    /// The reservation ends when this operation leaves the queue.
    pub(super) seq: Seq,
    pub(super) worker: WorkerId,
    /// The operation has waited too long, so more urgent work does not end the reservation.
    pub(super) is_for_age: bool,
}

impl Pool {
    pub(crate) fn new(name: PoolName) -> Self {
        Self {
            name,
            queue: Queue::default(),
            free: BTreeSet::new(),
            spare: BTreeSet::new(),
            prefetched: Prefetched::default(),
            recallable: BTreeMap::new(),
            reserved: None,
            members: 0,
            slots: 0,
            operations: 0,
            parked: 0,
            refuses_at: None,
            last_turnover: Duration::ZERO,
            due: Deadline::default(),
        }
    }

    /// What each operation takes from its worker, as far as that has it.
    pub(super) fn need(&self) -> Need {
        let demand = self.name.demand.plus(self.name.estimated);
        Need {
            demand: self.name.with_retry_memory(demand),
            ran_out_of_memory: self.name.retry_memory_bytes > 0,
        }
    }

    /// Priorities of its operations without a slot, queued or prefetched. Includes the most and the least urgent.
    pub(super) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        self.queue.priority_bounds().chain(self.prefetched.priority_bounds())
    }

    /// The priority of its most urgent operation without a slot.
    pub(super) fn most_urgent(&self) -> Option<i32> {
        self.priority_bounds().min()
    }

    /// Adds a worker to `free` or `spare`.
    pub(super) fn insert(&mut self, load: Load, vacancy: Option<Vacancy>) {
        match vacancy {
            Some(Vacancy::Slot) => self.free.insert(load),
            Some(Vacancy::Prefetch) => self.spare.insert(load),
            None => false,
        };
    }
}

impl Core {
    /// The part of what a client asks for that restricts the choice of worker; see `hints.rs`.
    pub(super) fn requirement(&self, submitted: Platform, demand: Demand) -> Platform {
        self.hints.requirement(submitted, |id, requirement| {
            self.workers.get(&id).is_some_and(|worker| can_run(&worker.offer, requirement, demand))
        })
    }

    pub(super) fn pool_name_of(&self, seq: Seq) -> Option<&PoolName> {
        Some(&self.pools.get(&self.operations.get(&seq)?.pool)?.name)
    }

    /// Finds or creates a pool.
    pub(super) fn pool(&mut self, name: PoolName) -> Result<PoolId, Full> {
        if let Some(&id) = self.pool_names.get(&name) {
            return Ok(id);
        }
        let is_full = self.pools.len() >= MAX_POOLS;
        if (is_full || self.idle_pools.len() >= MAX_IDLE_POOLS)
            && let Some(oldest) = self.idle_pools.pop_first()
        {
            self.drop_pool(oldest);
        }
        if self.pools.len() >= MAX_POOLS {
            return Err(Full(format!("the limit is {MAX_POOLS} distinct platforms in the queue")));
        }
        self.last_pool += 1;
        let id = PoolId(self.last_pool);
        let mut pool = Pool::new(name.clone());
        for worker in self.workers.values_mut() {
            if !worker.draining && pool.name.suits(&worker.offer) {
                worker.pools.push(id);
                pool.members += 1;
                pool.slots += u64::from(worker.offer.slots);
                if let Some(load) = worker.indexed {
                    pool.insert(load, worker.vacancy(id, &pool));
                }
            }
        }
        self.pools.insert(id, pool);
        self.pool_names.insert(name, id);
        self.idle_pools.insert(id);
        Ok(id)
    }

    fn drop_pool(&mut self, id: PoolId) {
        let Some(mut pool) = self.pools.remove(&id).or_bug() else { return };
        self.timers.set(TimerOwner::Pool(id), &mut pool.due, None);
        self.pool_names.remove(&pool.name);
        for worker in self.workers.values_mut() {
            worker.pools.retain(|other| *other != id);
        }
    }

    /// Moves a detached operation to the pool whose name differs by `change`. At the limit on pools it stays where it is.
    pub(super) fn move_to_pool(&mut self, seq: Seq, change: impl FnOnce(&mut PoolName)) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let from = operation.pool;
        let flow = (*operation.flow).clone();
        let Some(mut name) = self.pools.get(&from).map(|pool| pool.name.clone()).or_bug() else {
            return;
        };
        change(&mut name);
        name.requirement = self.requirement(name.requirement, name.demand);
        let Ok(to) = self.pool(name) else { return };
        let flow = self.entered_pool(to, flow);
        self.left_pool(from);
        if let Some(operation) = self.operations.get_mut(&seq).or_bug() {
            operation.pool = to;
            operation.flow = flow;
        }
    }

    /// Counts a new unfinished operation. Returns the queue's shared copy of `flow`, the operation's build.
    pub(super) fn entered_pool(&mut self, id: PoolId, flow: Flow) -> Arc<Flow> {
        self.idle_pools.remove(&id);
        let Some(pool) = self.pools.get_mut(&id).or_bug() else { return Arc::new(flow) };
        pool.operations += 1;
        pool.queue.interned(flow)
    }

    /// Counts an operation as finished, and marks the pool idle if it was the last.
    pub(super) fn left_pool(&mut self, id: PoolId) {
        let Some(pool) = self.pools.get_mut(&id).or_bug() else { return };
        pool.operations -= 1;
        if pool.operations == 0 {
            self.idle_pools.insert(id);
        }
    }

    /// If the operation's pool has no worker, sets the timer that fails its queued operations.
    pub(super) fn arm_unsatisfiable_timer(&mut self, now: Now, seq: Seq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(pool) = self.pools.get_mut(&operation.pool).or_bug() else { return };
        if pool.members > 0 {
            return;
        }
        // An operation that waited at another scheduler probably had a worker there, which may be moving over.
        let from_elsewhere = operation.waited_before >= QUEUED_ELSEWHERE;
        let grace = if from_elsewhere { LOST_POOL_GRACE } else { UNSATISFIABLE_GRACE };
        let at = (now.since_start + grace.max(self.limits.worker_wait)).max(STARTUP_GRACE);
        if pool.refuses_at.is_none() || from_elsewhere {
            pool.refuses_at = pool.refuses_at.max(Some(at));
            self.timers.set(TimerOwner::Pool(operation.pool), &mut pool.due, pool.refuses_at);
        }
    }

    /// Refuses the queued operations of a pool without workers, unless a suitable worker is restarting or about to be started.
    pub(super) fn on_pool_timer(&mut self, now: Now, id: PoolId) {
        let Some(pool) = self.pools.get_mut(&id).or_bug() else { return };
        let refuses_at = pool.refuses_at.take();
        self.timers.set(TimerOwner::Pool(id), &mut pool.due, None);
        if refuses_at.is_none() || pool.members > 0 {
            return;
        }
        if pool.name.wants_lasting {
            let waiting: Vec<Seq> = pool.queue.iter().collect();
            return waiting.into_iter().for_each(|seq| self.stop_wanting_lasting(now, seq));
        }
        let pool = &self.pools[&id];
        let restarting =
            self.restarts.expected_until(now.since_start, &pool.name, self.workers.values());
        // Such operations return to the excluded workers by themselves.
        let has_exclusions = !pool.name.excluded.is_empty() && pool.queue.len() > 0;
        let returning = has_exclusions.then(|| now.since_start + EXCLUSION_CHECK_EVERY);
        if let Some(until) = restarting.or(returning).or_else(|| self.asleep_until(now, pool))
            && let Some(pool) = self.pools.get_mut(&id)
        {
            pool.refuses_at = Some(until);
            return self.timers.set(TimerOwner::Pool(id), &mut pool.due, pool.refuses_at);
        }
        self.lower_retry_memory(now, id);
        // A pool that was emptied may have been dropped for a new one.
        let Some(pool) = self.pools.get(&id) else { return };
        let sleeping = self.sleeping_workers(now, pool);
        let offers = self.workers.values().map(|worker| &worker.offer).chain(&sleeping);
        let why: Arc<str> = explain(&pool.name.requirement, pool.name.demand, offers).into();
        let waiting: Vec<Seq> = pool.queue.iter().collect();
        for seq in waiting {
            self.end(now, seq, End::Failed(Failure::Unsatisfiable(Arc::clone(&why))));
        }
    }
}

pub(super) fn can_run(offer: &WorkerOffer, requirement: &Platform, demand: Demand) -> bool {
    requirement.iter().all(|pair| offer.satisfies(pair))
        && offer.capacity.covers(demand)
        && offer.platform.objection(requirement).is_none()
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
    fn idle_pool_is_evicted_at_the_pool_limit() {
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
        for number in 0..MAX_POOLS {
            submit(number, &mut core).unwrap();
        }
        assert!(submit(MAX_POOLS, &mut core).is_err());
        core.cancel(now, OperationId(7), "test");
        submit(MAX_POOLS, &mut core).unwrap();
        assert_eq!(core.pools.len(), MAX_POOLS);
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
