//! Supports autoscalers: computes how many slots an action queue wants, and keeps its operations
//! waiting while their worker pool is scaled to zero.
//!
//! A worker pool (the property `Pool`) counts as asleep while it has no worker and an autoscaler
//! keeps polling it.

use std::time::Duration;

use bbb_platform::{EXTERNAL, UNIQUE_EXEC_ROOT};

use super::{
    Core, Now, QueueId, action_queue::ActionQueue, fair_queue::OperationSeq, worker::Worker,
};
use crate::{Demand, Platform, WorkerOffer};

/// An autoscaler counts as present for this long after its last poll.
const AUTOSCALER_PRESENT: Duration = Duration::from_mins(5);
/// How long operations wait for a sleeping worker pool. New machines take minutes.
const MAX_WAKE_TIME: Duration = Duration::from_mins(15);
/// How often waiting operations check that the worker pool is still asleep.
const WAKE_CHECK: Duration = Duration::from_secs(5);
/// How many of the oldest, and of the newest, waiting operations stand for all.
const SAMPLE_SIZE: usize = 32;
const MAX_NAME_BYTES: usize = 256;

/// The properties and the capacity of a worker that has been seen.
type WorkerShape = (Platform, Demand);

fn suits((platform, capacity): &WorkerShape, queue: &ActionQueue) -> bool {
    // The worker pool's next worker may be of a later release than its last, and so offer the exec
    // root that those of 0.2.0 lack.
    let is_satisfied = |pair| pair == UNIQUE_EXEC_ROOT || platform.satisfies(pair);
    capacity.covers(queue.key.demand) && queue.key.requirement.iter().all(is_satisfied)
}

impl Core {
    /// Records that an autoscaler has polled this worker pool.
    pub fn record_autoscaler_poll(&mut self, now: Now, pool: &str) {
        if pool.len() <= MAX_NAME_BYTES {
            self.history.record_autoscaler_poll(pool, now.wall);
        }
    }

    /// When to look again at an action queue without workers, if an autoscaler is about to start a
    /// worker that suits it.
    pub(super) fn asleep_until(&self, now: Now, queue: &ActionQueue) -> Option<Duration> {
        let shapes = self.autoscaled_worker_shapes(now, queue)?;
        let waited = self.operations.get(&queue.ready.oldest()?)?.age(now.since_start);
        // Until a worker of the pool has been seen, any property may be right.
        let may_suit = shapes.is_empty() || shapes.iter().any(|shape| suits(shape, queue));
        (waited < MAX_WAKE_TIME && may_suit).then(|| now.since_start + WAKE_CHECK)
    }

    /// The workers that an autoscaler would start for an action queue and that do not suit it, to
    /// explain a refusal.
    pub(super) fn sleeping_workers(&self, now: Now, queue: &ActionQueue) -> Vec<WorkerOffer> {
        let shapes = self.autoscaled_worker_shapes(now, queue).into_iter().flatten();
        let offer = |(platform, capacity): &WorkerShape| WorkerOffer {
            platform: platform.clone(),
            capacity: *capacity,
            ..WorkerOffer::of("an earlier worker of the pool", 1)
        };
        shapes.filter(|shape| !suits(shape, queue)).map(offer).collect()
    }

    /// The workers that the queue's worker pool has had. `None` if no autoscaler looks after it.
    fn autoscaled_worker_shapes(&self, now: Now, queue: &ActionQueue) -> Option<Vec<&WorkerShape>> {
        let name = queue.key.requirement.pools().next().unwrap_or_default();
        let since_poll = now.wall.duration_since(self.history.scaled_at(name)?).unwrap_or_default();
        // A worker that is meant for other actions says nothing about the one that is being
        // started.
        let requirement = &queue.key.requirement;
        let is_of_pool = |(platform, _): &&WorkerShape| {
            platform.served_pools().any(|it| it == name)
                && platform.refusal_reason(requirement).is_none()
                && (platform.contains(EXTERNAL) || !requirement.contains(EXTERNAL))
        };
        (since_poll < AUTOSCALER_PRESENT)
            .then(|| self.history.worker_shapes.iter().filter(is_of_pool).collect())
    }

    /// The slots that would finish the queue's operations within the target queue time, and at
    /// least those in use.
    pub(super) fn wanted_slots(&self, now: Now, id: QueueId, queue: &ActionQueue) -> u64 {
        let waiting = queue.ready.len() + queue.prefetched.len();
        let running = self.slots_in_use(id, queue, waiting);
        let age = |seq| self.operations.get(&seq).map(|it| it.age(now.since_start));
        let oldest = queue.ready.oldest().and_then(age).unwrap_or_default();
        // An old queue has less time left.
        let time_left = self.limits.slot_wait.saturating_sub(oldest).max(self.limits.slot_wait / 4);
        // While none ends, the operations take at least this long, whatever their estimates say.
        let stalled = if running > 0 {
            now.since_start.saturating_sub(queue.last_turnover)
        } else {
            Duration::ZERO
        };
        let sample = self.sample_of_waiting(queue);
        let slots_of = |seq| {
            let estimate = self.history.estimate(self.operations.get(seq)?.action())?;
            Some(
                Duration::from_millis(estimate.run_ms.into())
                    .max(stalled)
                    .div_duration_f64(time_left)
                    .min(1.0),
            )
        };
        let sum: f64 = sample.iter().map(|seq| slots_of(seq).unwrap_or(1.0)).sum();
        let mean_slots = sum / sample.len().max(1) as f64;
        // Running operations make way for queued ones, so their slots count towards the queue too.
        let for_all = (running + waiting) as f64 * mean_slots;
        (for_all.max(running.max(1) as f64) * self.slots_per_operation(id, queue)).ceil() as u64
    }

    /// How many slots of its workers an action queue uses. Overcounting would make an autoscaler
    /// grow a fully busy pool, however short its queue is.
    fn slots_in_use(&self, id: QueueId, queue: &ActionQueue, waiting: usize) -> usize {
        let running = |worker: &Worker| {
            let grants = worker.grants.iter().filter(|(lease, _)| !worker.is_prefetched(**lease));
            grants.filter(|(_, grant)| grant.queue == id && grant.operation().is_some()).count()
        };
        let draining = self.workers.values().filter(|worker| worker.draining).map(running).sum();
        let started = (queue.operations - queue.parked - waiting).saturating_sub(draining);
        // An operation that stores its outputs has passed its slot on.
        started.min(queue.slots as usize)
    }

    /// Some of the operations that have no slot, whether queued or prefetched.
    fn sample_of_waiting(&self, queue: &ActionQueue) -> Vec<OperationSeq> {
        let prefetched = queue.prefetched.iter().filter_map(|(lease, assigned_worker)| {
            self.workers.get(&assigned_worker)?.grants.get(&lease)?.operation()
        });
        let mut waiting = prefetched.chain(queue.ready.iter());
        let mut sample: Vec<_> = waiting.by_ref().take(SAMPLE_SIZE).collect();
        sample.extend(waiting.rev().take(SAMPLE_SIZE));
        sample
    }

    /// Above 1 if a worker's processors, memory or counted resources run out before its slots do.
    fn slots_per_operation(&self, id: QueueId, queue: &ActionQueue) -> f64 {
        let Some(worker) = self.workers.values().find(|worker| worker.queues.contains(&id)) else {
            return 1.0;
        };
        let capacity = worker.offer.capacity;
        let need = queue.need().demand.at_most(capacity);
        let fitting = [
            capacity.millicpus.checked_div(need.millicpus),
            capacity.memory_bytes.checked_div(need.memory_bytes),
            worker.claims.capacity_for(&queue.key.requirement),
        ];
        let fitting = fitting.into_iter().flatten().min().unwrap_or(u64::MAX);
        (f64::from(worker.offer.slots) / fitting as f64).max(1.0)
    }
}
