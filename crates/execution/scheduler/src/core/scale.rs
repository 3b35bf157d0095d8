//! Supports autoscalers, which poll the leader to learn how many workers a worker pool (the
//! platform property `Pool`) should have.
//!
//! - Sizing: [`Core::wanted_slots`] computes how many slots an action queue needs.
//! - Scaling from zero: an operation usually fails if no worker suits it. But a worker pool that
//!   has no worker and is still polled is only *asleep*, so its operations wait for the autoscaler
//!   to start one. The pool's earlier workers show what the new one will offer.

use std::time::Duration;

use bbb_platform::EXTERNAL;

use super::{
    Core, Now, QueueId, action_queue::ActionQueue, fair_queue::OperationSeq,
    limits::LAST_WORKER_GRACE,
};
use crate::{Demand, Platform, WorkerOffer};

/// An autoscaler counts as present for this long after its last poll.
const AUTOSCALER_PRESENT: Duration = Duration::from_mins(5);
/// How long operations wait for a sleeping worker pool. New machines take minutes.
const MAX_WAKE_TIME: Duration = Duration::from_mins(15);
/// How often waiting operations check that the worker pool is still asleep.
const WAKE_CHECK: Duration = Duration::from_secs(5);
/// A long queue is sized from a sample of this many operations at each of its ends.
const SAMPLE_SIZE: usize = 32;
/// Polls for longer pool names are ignored, because the names are kept in memory.
const MAX_POOL_NAME_BYTES: usize = 256;

/// The platform properties of an earlier worker, and its processors and memory.
type WorkerShape = (Platform, Demand);

/// Whether a worker of this shape could run the queue's operations.
fn suits((platform, capacity): &WorkerShape, queue: &ActionQueue) -> bool {
    capacity.covers(queue.key.demand)
        && queue.key.requirement.iter().all(|pair| platform.satisfies(pair))
}

impl Core {
    /// Records that an autoscaler has polled this worker pool.
    pub fn record_autoscaler_poll(&mut self, now: Now, pool: &str) {
        if pool.len() <= MAX_POOL_NAME_BYTES {
            self.history.record_autoscaler_poll(pool, now.wall);
        }
    }

    /// For an action queue without workers: the time until which its operations wait before the
    /// next check. `None` if no suitable worker is expected, or the wait has been too long.
    pub(super) fn asleep_until(&self, now: Now, queue: &ActionQueue) -> Option<Duration> {
        let shapes = self.autoscaled_worker_shapes(now, queue)?;
        let waited = self.longest_wait(now, queue)?;
        // Until a worker of the pool has been seen, its properties are unknown, so it may suit any
        // queue.
        let may_suit = shapes.is_empty() || shapes.iter().any(|shape| suits(shape, queue));
        (waited < MAX_WAKE_TIME && may_suit).then(|| now.since_start + WAKE_CHECK)
    }

    /// Until when a new scheduler expects a worker for this queue. After a restart of all nodes it
    /// has seen none leave, but it has no worker yet, or knows of an earlier one that suits.
    pub(super) fn starting_until(&self, now: Now, queue: &ActionQueue) -> Option<Duration> {
        let is_expected = || {
            self.workers.values().all(|worker| worker.offer.slots == 0)
                || self.history.worker_shapes.iter().any(|shape| {
                    suits(shape, queue) && shape.0.refusal_reason(&queue.key.requirement).is_none()
                })
        };
        (now.since_start < LAST_WORKER_GRACE && is_expected()).then_some(LAST_WORKER_GRACE)
    }

    /// The earlier workers of an autoscaled pool that could not run the queue's operations. The
    /// error for the client says what they lack.
    pub(super) fn unsuitable_earlier_workers(
        &self,
        now: Now,
        queue: &ActionQueue,
    ) -> Vec<WorkerOffer> {
        let shapes = self.autoscaled_worker_shapes(now, queue).into_iter().flatten();
        let offer = |(platform, capacity): &WorkerShape| WorkerOffer {
            platform: platform.clone(),
            capacity: *capacity,
            ..WorkerOffer::of("an earlier worker of the pool", 1)
        };
        shapes.filter(|shape| !suits(shape, queue)).map(offer).collect()
    }

    /// The workers that the queue's worker pool has had. `None` if no autoscaler has polled that
    /// pool recently.
    fn autoscaled_worker_shapes(&self, now: Now, queue: &ActionQueue) -> Option<Vec<&WorkerShape>> {
        let name = queue.key.requirement.pools().next().unwrap_or_default();
        let since_poll =
            now.wall.duration_since(self.history.last_autoscaler_poll(name)?).unwrap_or_default();
        // One pool name can cover workers for different purposes. Skip those that decline such
        // actions, and nodes' own workers if the actions require an external one: they say nothing
        // about the worker that will be started for this queue.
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
    ///
    /// Each operation needs the share of a slot that its duration takes of the time left. For
    /// example, 100 operations of 6 s need 10 slots to finish within 60 s.
    pub(super) fn wanted_slots(&self, now: Now, id: QueueId, queue: &ActionQueue) -> u64 {
        let waiting = queue.ready.len() + queue.prefetched.len();
        let running = self.slots_in_use(id, queue, waiting);
        let oldest = self.longest_wait(now, queue).unwrap_or_default();
        let target = self.limits.slot_wait;
        // The oldest operation has used up part of the target. At least a quarter is left, so that
        // the result does not soar when the queue is overdue.
        let time_left = target.saturating_sub(oldest).max(target / 4);
        // If no operation has started or ended for a while, the running ones have taken at least
        // that long. Assume the same of the waiting ones, even if their estimates are lower.
        let stalled = if running > 0 {
            now.since_start.saturating_sub(queue.last_lease_change)
        } else {
            Duration::ZERO
        };
        let sample = self.sample_of_waiting(queue);
        let slot_share = |seq| {
            let duration = self.estimated_duration(seq)?.max(stalled);
            Some(duration.div_duration_f64(time_left).min(1.0))
        };
        // An operation without an estimate counts as a full slot.
        let sum: f64 = sample.iter().map(|seq| slot_share(*seq).unwrap_or(1.0)).sum();
        let mean_slots = sum / sample.len().max(1) as f64;
        // The running operations will pass their slots to waiting ones. So they count with the same
        // share, and not with a full slot each.
        let for_all = (running + waiting) as f64 * mean_slots;
        (for_all.max(running.max(1) as f64) * self.slots_per_operation(id, queue)).ceil() as u64
    }

    /// The age of the oldest operation that no worker has yet. `None` if there is none.
    fn longest_wait(&self, now: Now, queue: &ActionQueue) -> Option<Duration> {
        let oldest = self.operations.get(&queue.ready.oldest()?)?;
        Some(oldest.age(now.since_start))
    }

    fn estimated_duration(&self, seq: OperationSeq) -> Option<Duration> {
        let estimate = self.history.estimate(self.operations.get(&seq)?.action())?;
        Some(Duration::from_millis(estimate.run_ms.into()))
    }

    /// How many slots of its workers an action queue uses. Overcounting would make an autoscaler
    /// grow a fully busy pool, however short its queue is.
    fn slots_in_use(&self, id: QueueId, queue: &ActionQueue, waiting: usize) -> usize {
        // The slots of draining workers are about to go, and are not among `queue.slots`.
        let draining_workers = self.workers.values().filter(|worker| worker.draining);
        let draining = draining_workers.map(|worker| worker.started_tasks_of(id)).sum();
        let started = (queue.operations - queue.parked - waiting).saturating_sub(draining);
        // A task frees its slot before it uploads its outputs, so more operations can be started
        // than there are slots.
        started.min(queue.slots as usize)
    }

    /// Some of the operations that have no slot, whether queued or prefetched.
    fn sample_of_waiting(&self, queue: &ActionQueue) -> Vec<OperationSeq> {
        let prefetched = queue.prefetched.iter().filter_map(|(lease, assigned_worker)| {
            self.workers.get(&assigned_worker)?.operation_of(lease)
        });
        let mut waiting = prefetched.chain(queue.ready.iter());
        let mut sample: Vec<_> = waiting.by_ref().take(SAMPLE_SIZE).collect();
        sample.extend(waiting.rev().take(SAMPLE_SIZE));
        sample
    }

    /// How many of a worker's slots one operation effectively takes. Above 1 if the processors,
    /// memory or counted resources (such as GPUs) run out first: a worker with 8 slots and memory
    /// for 2 operations gives 4.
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
