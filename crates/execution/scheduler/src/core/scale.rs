//! What an autoscaler needs: how many slots a pool wants, and that its operations wait while it has no worker.
//!
//! An autoscaler names its workers by a value of the property `Pool`. That *named pool* is *asleep* while it has no
//! worker and an autoscaler keeps asking about it.

use std::time::Duration;

use bbb_platform::{EXTERNAL, UNIQUE_EXEC_ROOT};

use super::{Core, Now, PoolId, pool::Pool, queue::Seq, worker::Worker};
use crate::{Demand, Platform, WorkerOffer};

/// An autoscaler counts as present for this long after its last question.
const AUTOSCALER_PRESENT: Duration = Duration::from_mins(5);
/// How long operations wait for a sleeping pool. New machines take minutes.
const MAX_WAKE_TIME: Duration = Duration::from_mins(15);
/// How often they check that it is still asleep.
const WAKE_CHECK: Duration = Duration::from_secs(5);
/// How many of the oldest, and of the newest, waiting operations stand for all.
const SAMPLE: usize = 32;
const MAX_NAME_BYTES: usize = 256;

/// The properties and the capacity of a worker that has been seen.
type Shape = (Platform, Demand);

fn suits((platform, capacity): &Shape, pool: &Pool) -> bool {
    // The pool's next worker may be of a later release than its last.
    let is_satisfied = |pair| pair == UNIQUE_EXEC_ROOT || platform.satisfies(pair);
    capacity.covers(pool.name.demand) && pool.name.requirement.iter().all(is_satisfied)
}

impl Core {
    /// Notes that an autoscaler has asked about the named pool.
    pub fn note_autoscaler(&mut self, now: Now, pool: &str) {
        if pool.len() <= MAX_NAME_BYTES {
            self.history.note_autoscaler(pool, now.wall);
        }
    }

    /// When to look again at a pool without members, if an autoscaler is about to start a worker that suits it.
    pub(super) fn asleep_until(&self, now: Now, pool: &Pool) -> Option<Duration> {
        let shapes = self.scaled_shapes(now, pool)?;
        let waited = self.operations.get(&pool.queue.oldest()?)?.age(now.since_start);
        // Until a worker of the pool has been seen, any property may be right.
        let may_suit = shapes.is_empty() || shapes.iter().any(|shape| suits(shape, pool));
        (waited < MAX_WAKE_TIME && may_suit).then(|| now.since_start + WAKE_CHECK)
    }

    /// The workers that an autoscaler would start for a pool and that do not suit it, to explain a refusal.
    pub(super) fn sleeping_workers(&self, now: Now, pool: &Pool) -> Vec<WorkerOffer> {
        let shapes = self.scaled_shapes(now, pool).into_iter().flatten();
        let offer = |(platform, capacity): &Shape| WorkerOffer {
            platform: platform.clone(),
            capacity: *capacity,
            ..WorkerOffer::of("an earlier worker of the pool", 1)
        };
        shapes.filter(|shape| !suits(shape, pool)).map(offer).collect()
    }

    /// The workers that the named pool has had. `None` if no autoscaler looks after it.
    fn scaled_shapes(&self, now: Now, pool: &Pool) -> Option<Vec<&Shape>> {
        let name = pool.name.requirement.pools().next().unwrap_or_default();
        let asked = now.wall.duration_since(self.history.scaled_at(name)?).unwrap_or_default();
        // A worker that is meant for other actions says nothing about the one that is being started.
        let requirement = &pool.name.requirement;
        let is_of_pool = |(platform, _): &&Shape| {
            platform.served_pools().any(|it| it == name)
                && platform.objection(requirement).is_none()
                && (platform.contains(EXTERNAL) || !requirement.contains(EXTERNAL))
        };
        (asked < AUTOSCALER_PRESENT)
            .then(|| self.history.worker_shapes.iter().filter(is_of_pool).collect())
    }

    /// See [`PoolState::wanted_slots`](crate::PoolState::wanted_slots).
    pub(super) fn wanted_slots(&self, now: Now, id: PoolId, pool: &Pool) -> u64 {
        let waiting = pool.queue.len() + pool.prefetched.len();
        let running = self.slots_in_use(id, pool, waiting);
        let age = |seq| self.operations.get(&seq).map(|it| it.age(now.since_start));
        let oldest = pool.queue.oldest().and_then(age).unwrap_or_default();
        // An old queue has less time left.
        let left = self.limits.slot_wait.saturating_sub(oldest).max(self.limits.slot_wait / 4);
        // While none ends, the operations take at least this long, whatever their estimates say.
        let stalled = if running > 0 {
            now.since_start.saturating_sub(pool.last_turnover)
        } else {
            Duration::ZERO
        };
        let sample = self.sample_of_waiting(pool);
        let slots_of = |seq| {
            let estimate = self.history.estimate(self.operations.get(seq)?.action())?;
            Some(
                Duration::from_millis(estimate.run_ms.into())
                    .max(stalled)
                    .div_duration_f64(left)
                    .min(1.0),
            )
        };
        let sum: f64 = sample.iter().map(|seq| slots_of(seq).unwrap_or(1.0)).sum();
        let each = sum / sample.len().max(1) as f64;
        // Running operations make way for queued ones, so their slots count towards the queue too.
        let for_all = (running + waiting) as f64 * each;
        (for_all.max(running.max(1) as f64) * self.slots_per_operation(id, pool)).ceil() as u64
    }

    /// How many slots of its members a pool uses. Any more would have a full fleet grow, however short its queue is.
    fn slots_in_use(&self, id: PoolId, pool: &Pool, waiting: usize) -> usize {
        let running = |worker: &Worker| {
            let grants = worker.grants.iter().filter(|(lease, _)| !worker.waits(**lease));
            grants.filter(|(_, grant)| grant.pool == id && grant.operation().is_some()).count()
        };
        let draining = self.workers.values().filter(|worker| worker.draining).map(running).sum();
        let started = (pool.operations - pool.parked - waiting).saturating_sub(draining);
        // An operation that stores its outputs has passed its slot on.
        started.min(pool.slots as usize)
    }

    /// Some of the operations that have no slot, whether queued or prefetched.
    fn sample_of_waiting(&self, pool: &Pool) -> Vec<Seq> {
        let prefetched = pool.prefetched.iter().filter_map(|(lease, holder)| {
            self.workers.get(&holder)?.grants.get(&lease)?.operation()
        });
        let mut waiting = prefetched.chain(pool.queue.iter());
        let mut sample: Vec<_> = waiting.by_ref().take(SAMPLE).collect();
        sample.extend(waiting.rev().take(SAMPLE));
        sample
    }

    /// Above 1 if a worker's processors, memory or counted resources run out before its slots do.
    fn slots_per_operation(&self, id: PoolId, pool: &Pool) -> f64 {
        let Some(worker) = self.workers.values().find(|worker| worker.pools.contains(&id)) else {
            return 1.0;
        };
        let capacity = worker.offer.capacity;
        let need = pool.need().demand.at_most(capacity);
        let fitting = [
            capacity.millicpus.checked_div(need.millicpus),
            capacity.memory_bytes.checked_div(need.memory_bytes),
            worker.claims.capacity_for(&pool.name.requirement),
        ];
        let fitting = fitting.into_iter().flatten().min().unwrap_or(u64::MAX);
        (f64::from(worker.offer.slots) / fitting as f64).max(1.0)
    }
}
