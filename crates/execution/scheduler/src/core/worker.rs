//! The core's record of one worker: its leases ([`Grant`]) and remaining capacity.
//!
//! Tasks get slots in lease order. Tasks beyond the slot count are prefetched: the worker fetches
//! their inputs while they wait for its next free slot. A task's demand counts only while it has a
//! slot.
//!
//! A task that waits for its image neither has a slot nor counts as prefetched; see `images.rs`.
//!
//! While the retry of an action that ran out of memory or disk space has a slot, each task that
//! declares no memory counts as needing as much as that retry, and nothing is prefetched.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    Now, QueueId, WorkerId, claims::Claims, fair_queue::OperationSeq, health_record::Health,
    timers::Deadline, worker_findings::Observations,
};
use crate::{Demand, Lease, Measurement, Platform, RunnerState, WorkerOffer};

#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) offer: WorkerOffer,
    pub(super) name: Arc<str>,
    /// The queues that it serves.
    pub(super) queues: Vec<QueueId>,
    pub(super) grants: BTreeMap<Lease, Grant>,
    /// The prefetched grants, which wait for a slot.
    waiting: BTreeSet<Lease>,
    /// The grants that are set aside until their image is ready, each with its queue.
    pub(super) awaiting_image: BTreeMap<Lease, QueueId>,
    /// The grants of calls, which neither have a slot nor wait for one; see `calls.rs`.
    pub(super) calls: BTreeMap<Lease, CallKeys>,
    /// Whether it takes no calls but the next steps of its CI jobs; see `jobs.rs`.
    pub(super) is_finishing_jobs: bool,
    /// Whether it takes no further calls, because it is about to stop.
    pub(super) refuses_calls: bool,
    /// The tasks that it had when it attached have no later lease than this.
    pub(super) last_adopted: Lease,
    /// As the worker has last reported them.
    pub(super) runners: Vec<RunnerState>,
    /// The total demand of the tasks that have a slot.
    used: Demand,
    /// The counted resources, such as GPUs, that its tasks have.
    pub(super) claims: Claims,
    /// How many grants are retries of actions that ran out of memory.
    memory_retries: u32,
    /// When it started, in milliseconds since the start of the scheduler. A worker that does not
    /// say counts as oldest.
    pub(super) started_ms: Option<i128>,
    pub(super) last_seen: Duration,
    /// The number of consecutive failed attempts.
    pub(super) failures: u32,
    /// While this is set, the worker gets no tasks. Its timer clears it.
    pub(super) backoff_until: Option<Duration>,
    /// Until when its last report of a full disk is valid.
    pub(super) disk_full_until: Option<Duration>,
    pub(super) draining: bool,
    pub(super) health: Health,
    pub(super) observations: Observations,
    /// How many tasks it was granted.
    pub(super) granted_count: u64,
    /// If set, the worker takes no task that would keep this queue's next operation from fitting.
    pub(super) reserved: Option<ReservedFor>,
    /// The number of pending recalls (requests to return a prefetched task) on its behalf.
    pub(super) recalls: u32,
    /// The worker's current key in the `with_free_slot` and `with_prefetch_room` sets of its
    /// queues.
    pub(super) indexed_load: Option<Load>,
    pub(super) due: Deadline,
}

/// The worker's side of a reservation.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReservedFor {
    pub(super) queue: QueueId,
    pub(super) need: Need,
    /// The first lease that was granted during the reservation.
    pub(super) since: Lease,
}

/// The resources that a task takes from its worker, besides a slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub(super) demand: Demand,
    /// Whether an earlier attempt ran out of memory or disk space.
    pub(super) ran_out_of_memory: bool,
    /// Whether it is a call, which takes none of this.
    pub(super) is_call: bool,
}

/// The worker's side of a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub(super) state: GrantState,
    pub(super) queue: QueueId,
    pub(super) need: Need,
    /// How many bytes of its inputs the worker was believed to have.
    pub(super) expected_cached_bytes: u64,
    /// Whether its inputs are staged, and its command has not started.
    pub(super) is_ready: bool,
    /// Whether the task was prefetched for its age although more urgent work was waiting.
    pub(super) is_out_of_order: bool,
    /// A recall is pending, on behalf of this worker: one with a free slot, or the assigned worker
    /// itself if it has to make way.
    pub(super) recalled_for: Option<WorkerId>,
    /// When the task got its slot, or until then when it was granted.
    pub(super) since: Duration,
    /// Set once its command has ended.
    pub(super) measured: Option<Measurement>,
}

/// The keys of a call at a worker. Both are 0 once its lease is revoked.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CallKeys {
    pub(super) runner_key: u64,
    pub(super) job_key: u64,
}

impl Grant {
    pub(super) const fn new(state: GrantState, queue: QueueId, need: Need, now: Now) -> Self {
        Self {
            state,
            queue,
            need,
            expected_cached_bytes: 0,
            is_ready: false,
            is_out_of_order: false,
            recalled_for: None,
            since: now.since_start,
            measured: None,
        }
    }

    /// The operation whose lease this is. `None` once the lease is revoked.
    pub(super) const fn operation(&self) -> Option<OperationSeq> {
        match self.state {
            GrantState::For(seq) => Some(seq),
            GrantState::Revoked { .. } => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum GrantState {
    /// The lease is valid for this operation.
    For(OperationSeq),
    /// The lease was revoked, and the worker must stop the task by this time.
    Revoked { by: Duration },
}

/// The [`Load::busy`] of a fully used worker.
pub(super) const FULL_LOAD: u64 = 65_536;

/// Sort key of workers with capacity: fewest consecutive failures first, then least busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Load {
    pub(crate) failures: u32,
    /// The highest utilization among slots, CPUs and memory, where [`FULL_LOAD`] is full.
    /// Prefetched tasks raise it above that.
    pub(crate) busy: u64,
    pub(crate) worker: WorkerId,
}

/// How a worker can take one more task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vacancy {
    /// The task gets a slot at once.
    Slot,
    /// The task is prefetched and waits for a slot.
    Prefetch,
}

impl Worker {
    pub(super) fn new(offer: WorkerOffer, queues: Vec<QueueId>, last_seen: Duration) -> Self {
        Self {
            name: offer.name.as_str().into(),
            // Like a draining worker, a worker without slots belongs to no queue.
            draining: offer.slots == 0 || offer.is_draining,
            started_ms: (offer.uptime)
                .map(|uptime| last_seen.as_millis() as i128 - uptime.as_millis() as i128),
            claims: Claims::new(&offer.platform),
            offer,
            queues,
            last_seen,
            ..Self::default()
        }
    }

    /// Whether and how the worker can take a task of the queue `id`.
    pub(super) fn vacancy(
        &self,
        id: QueueId,
        requirement: &Platform,
        need: Need,
    ) -> Option<Vacancy> {
        let reserved_by_other = self.reserved.filter(|reserved| reserved.queue != id);
        let need = self.capped(need);
        if need.is_call
            || !self.has_vacancy()
            || self.lacks_image_of(id)
            || !self.claims.admits(requirement, reserved_by_other.map(|it| it.since))
            || reserved_by_other.is_some_and(|reserved| !self.fits_beside(reserved, need))
        {
            return None;
        }
        let guards_memory = need.ran_out_of_memory || self.memory_retries > 0;
        if self.free_slots() > 0 {
            let fits = self.has_resources_for(need.demand)
                && (!guards_memory || self.has_memory_for_all(need));
            return fits.then_some(Vacancy::Slot);
        }
        let may_wait = self.reserved.is_none() && !guards_memory;
        let fits = if self.offer.max_slots > 0 {
            self.fits_beside_all(need.demand)
        } else {
            self.fits_after_any_task(need.demand)
        };
        (may_wait && fits).then_some(Vacancy::Prefetch)
    }

    /// Whether `demand` fits beside all running and prefetched tasks. A worker that opens slots by
    /// itself may start a prefetched task before any other has ended.
    fn fits_beside_all(&self, demand: Demand) -> bool {
        let waiting = self.prefetched().map(|(_, grant)| grant.need.demand);
        self.has_resources_for(waiting.fold(demand, Demand::plus))
    }

    /// Whether the worker can take another task, ignoring demands and reservations.
    pub(super) fn has_vacancy(&self) -> bool {
        let max_grants = self.offer.slots.saturating_add(self.offer.prefetch) as usize;
        self.takes_tasks() && self.counted_grants() < max_grants
    }

    /// Whether the worker can take another call now.
    pub(super) fn takes_call(&self, may_use_reserve: bool) -> bool {
        let reserve = if may_use_reserve { self.offer.reserved_calls() } else { 0 };
        self.takes_tasks()
            && !self.refuses_calls
            && self.calls.len() < (self.offer.max_calls() + reserve) as usize
    }

    /// Whether the worker takes calls, if only after a pause or once it has a place.
    pub(super) const fn serves_calls(&self) -> bool {
        !self.draining && !self.refuses_calls && self.health.quarantine.is_none()
    }

    /// The grants other than calls.
    pub(super) fn actions(&self) -> impl Iterator<Item = &Grant> {
        self.grants.values().filter(|grant| !grant.need.is_call)
    }

    /// Whether a task of this queue waits for its image here.
    pub(super) fn lacks_image_of(&self, queue: QueueId) -> bool {
        self.awaiting_image.values().any(|other| *other == queue)
    }

    /// How many tasks have a slot or are prefetched.
    fn counted_grants(&self) -> usize {
        self.grants.len() - self.awaiting_image.len() - self.calls.len()
    }

    /// Whether the worker can run probes, for its own health check or another's. That needs network
    /// isolation, because a probe repeats a command.
    pub(super) const fn takes_probes(&self) -> bool {
        self.offer.is_isolated && !self.draining
    }

    /// Caps `need` at this worker's capacity, which an estimate can exceed.
    pub(super) fn capped(&self, need: Need) -> Need {
        Need { demand: need.demand.at_most(self.offer.capacity), ..need }
    }

    /// Gives free slots to prefetched tasks, after the number of slots has grown. Returns their
    /// leases.
    pub(super) fn promote(&mut self) -> Vec<Lease> {
        let promoted: Vec<_> =
            self.waiting.iter().copied().take(self.free_slots() as usize).collect();
        promoted.iter().for_each(|lease| self.begin(*lease));
        promoted
    }

    pub(super) fn free_slots(&self) -> u32 {
        self.offer.slots.saturating_sub(self.busy())
    }

    /// How many tasks have a slot.
    pub(super) fn busy(&self) -> u32 {
        u32::try_from(self.counted_grants() - self.waiting.len()).unwrap_or(u32::MAX)
    }

    /// Whether the lease is prefetched.
    pub(super) fn is_prefetched(&self, lease: Lease) -> bool {
        self.waiting.contains(&lease)
    }

    /// The operation that this worker holds under `lease`. `None` once the lease is revoked.
    pub(super) fn operation_of(&self, lease: Lease) -> Option<OperationSeq> {
        self.grants.get(&lease)?.operation()
    }

    /// How many of its tasks from `queue` have got a slot and are not revoked.
    pub(super) fn started_tasks_of(&self, queue: QueueId) -> usize {
        let started = self.grants.iter().filter(|(lease, _)| !self.is_prefetched(**lease));
        started.filter(|(_, grant)| grant.queue == queue && grant.operation().is_some()).count()
    }

    /// The grants that wait for a slot.
    pub(super) fn prefetched(&self) -> impl Iterator<Item = (Lease, Grant)> {
        self.waiting.iter().filter_map(|lease| Some((*lease, *self.grants.get(lease)?)))
    }

    /// The worker's sort key for placement.
    pub(super) fn load(&self, id: WorkerId) -> Load {
        let utilization = |used: u64, of: u64| used.saturating_mul(FULL_LOAD) / of.max(1);
        let tasks = utilization(self.counted_grants() as u64, self.offer.slots.into());
        let cpus = utilization(self.used.millicpus, self.offer.capacity.millicpus);
        // In MiB, so that the multiplication does not saturate.
        let memory =
            utilization(self.used.memory_bytes >> 20, self.offer.capacity.memory_bytes >> 20);
        Load { failures: self.failures, busy: tasks.max(cpus).max(memory), worker: id }
    }

    /// Adds a grant. A started task counts as having a slot even if none appears to be free.
    pub(super) fn add_grant(&mut self, lease: Lease, mut grant: Grant, has_begun: bool) {
        grant.need = self.capped(grant.need);
        if grant.need.is_call {
            grant.need.demand = Demand::default();
            self.calls.insert(lease, CallKeys::default());
        } else if has_begun || self.free_slots() > 0 {
            self.used = self.used.plus(grant.need.demand);
        } else {
            self.waiting.insert(lease);
        }
        self.memory_retries += u32::from(grant.need.ran_out_of_memory);
        self.grants.insert(lease, grant);
        self.granted_count += 1;
    }

    /// Removes a grant. Returns it with the prefetched lease that gets its slot, if any.
    pub(super) fn release(&mut self, lease: Lease) -> Option<(Grant, Option<Lease>)> {
        let grant = self.grants.remove(&lease)?;
        self.claims.remove(lease);
        self.memory_retries -= u32::from(grant.need.ran_out_of_memory);
        if self.awaiting_image.remove(&lease).is_some() || self.calls.remove(&lease).is_some() {
            return Some((grant, None));
        }
        Some((grant, self.vacate(lease, grant.need)))
    }

    /// Sets a grant aside until its image is ready. Returns the prefetched lease that gets its
    /// slot, if any.
    pub(super) fn set_aside(&mut self, lease: Lease, grant: Grant) -> Option<Lease> {
        self.awaiting_image.insert(lease, grant.queue);
        self.vacate(lease, grant.need)
    }

    /// Counts a grant again. Returns false if it was not set aside.
    pub(super) fn resume(&mut self, lease: Lease) -> bool {
        let has_free_slot = self.free_slots() > 0;
        if self.awaiting_image.remove(&lease).is_none() {
            return false;
        }
        self.waiting.insert(lease);
        if has_free_slot {
            self.begin(lease);
        }
        true
    }

    /// Frees the place of a grant that no longer counts. Returns the prefetched lease that gets its
    /// slot, if any.
    fn vacate(&mut self, lease: Lease, need: Need) -> Option<Lease> {
        if self.waiting.remove(&lease) {
            return None;
        }
        self.used = self.used.minus(need.demand);
        let next = if self.free_slots() > 0 { self.waiting.pop_first() } else { None };
        if let Some(next) = next.and_then(|next| self.grants.get(&next)) {
            self.used = self.used.plus(next.need.demand);
        }
        next
    }

    /// Gives a slot to a started task. The report may arrive before that of its predecessor's end.
    pub(super) fn begin(&mut self, lease: Lease) {
        if let Some(grant) = self.grants.get(&lease)
            && self.waiting.remove(&lease)
        {
            self.used = self.used.plus(grant.need.demand);
        }
    }

    /// Takes the slot back from a task that has not started, which is then prefetched.
    pub(super) fn demote(&mut self, lease: Lease) {
        if let Some(grant) = self.grants.get(&lease)
            && self.waiting.insert(lease)
        {
            self.used = self.used.minus(grant.need.demand);
        }
    }

    /// The earliest deadline for stopping a revoked task.
    pub(super) fn revocation_deadline(&self) -> Option<Duration> {
        let revoked = self.grants.values().filter_map(|grant| match grant.state {
            GrantState::For(_) => None,
            GrantState::Revoked { by } => Some(by),
        });
        revoked.min()
    }

    fn takes_tasks(&self) -> bool {
        !self.draining && self.backoff_until.is_none() && !self.health.is_suspended()
    }

    /// Whether the unused resources cover `demand`. A zero demand always fits.
    fn has_resources_for(&self, demand: Demand) -> bool {
        let with = self.used.plus(demand);
        (demand.millicpus == 0 || with.millicpus <= self.offer.capacity.millicpus)
            && (demand.memory_bytes == 0 || with.memory_bytes <= self.offer.capacity.memory_bytes)
    }

    /// Whether a task leaves enough for the reserved operation once all tasks from before the
    /// reservation have ended.
    fn fits_beside(&self, reserved: ReservedFor, need: Need) -> bool {
        let later = self.grants.range(reserved.since..).map(|(_, grant)| grant.need.demand);
        !reserved.need.ran_out_of_memory
            && !need.ran_out_of_memory
            && self
                .offer
                .capacity
                .covers(later.fold(reserved.need.demand.plus(need.demand), Demand::plus))
    }

    /// Whether the memory suffices for all tasks and one more. A task that declares no memory is
    /// assumed to need as much as the largest out-of-memory retry among them. So is each such
    /// retry, because its reservation is only a guess.
    fn has_memory_for_all(&self, need: Need) -> bool {
        let all = || self.actions().map(|grant| grant.need).chain([need]);
        let retries = all().filter(|need| need.ran_out_of_memory);
        let assumed = retries.map(|need| need.demand.memory_bytes).max().unwrap_or(0);
        let bytes = all().map(|need| match need.demand.memory_bytes {
            declared if declared > 0 && !need.ran_out_of_memory => declared,
            _ => assumed,
        });
        bytes.fold(0, u64::saturating_add) <= self.offer.capacity.memory_bytes
    }

    /// Whether `demand` is no larger than that of every granted task, so that it fits whichever
    /// ends first.
    fn fits_after_any_task(&self, demand: Demand) -> bool {
        demand == Demand::default() || self.actions().all(|grant| grant.need.demand.covers(demand))
    }
}
