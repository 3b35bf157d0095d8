//! Keeps tasks that wait for the pull of a container image from delaying other tasks.
//!
//! A task that waits for its image is *set aside*: it stays at its worker, but takes neither a slot
//! nor a place for prefetching. The operations of an action queue have the same image, so the
//! worker takes no more of that queue meanwhile, and returns those that wait as well. They go to
//! workers that have the image, or stay queued.
//!
//! When the image is ready, the task counts again, even if the worker is full. A task that was
//! returned at this point could wait for the image at one worker after another.

use bbb_sync::OrBug as _;

use super::{Core, Now, WorkerId, limits::MAX_QUEUED_FOR, operation::Phase};
use crate::{Lease, MAX_AWAITING_IMAGE};

impl Core {
    /// Sets a task aside, or recalls it if the worker has set aside another of its queue.
    pub(super) fn await_image(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let Some(&grant) = worker.grants.get(&lease) else { return };
        let Some(seq) = grant.operation() else { return };
        if grant.need.is_call
            || grant.recalled_for.is_some()
            || worker.awaiting_image.contains_key(&lease)
        {
            return;
        }
        if worker.lacks_image_of(grant.queue) {
            self.recall(id, lease, id);
            return;
        }
        if worker.awaiting_image.len() >= MAX_AWAITING_IMAGE as usize {
            return;
        }
        let next = worker.set_aside(lease, grant);
        let was_reserved = worker.reserved.is_some_and(|reserved| reserved.queue == grant.queue);
        self.clear_prefetched(grant.queue, lease);
        if let Some(next) = next {
            self.on_slot_granted(now, id, next);
        }
        if was_reserved {
            self.end_reservation(now, grant.queue);
        }
        // A pull may take any time while it makes progress, which the worker checks.
        if let Some(Phase::Leased(leased)) = self.operations.get_mut(&seq).map(|it| &mut it.phase) {
            leased.deadline = now.since_start + MAX_QUEUED_FOR;
        }
        self.update_timer(seq);
        self.fill_worker(now, id);
    }

    /// Counts a task that was set aside again: with a slot if one is free, otherwise as prefetched.
    /// It is not recalled for a free slot elsewhere, where the image may be absent.
    pub(super) fn stop_awaiting_image(&mut self, now: Now, id: WorkerId, lease: Lease) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        let Some(&grant) = worker.grants.get(&lease) else { return };
        if !worker.resume(lease) {
            return;
        }
        if !worker.is_prefetched(lease) {
            self.on_slot_granted(now, id, lease);
        } else if let Some(operation) = grant.operation().and_then(|seq| self.operations.get(&seq))
            && let Some(queue) = self.queues.get_mut(&grant.queue).or_bug()
        {
            queue.prefetched.insert(lease, operation.priority, id);
        }
        self.fill_worker(now, id);
        self.restore_priority_order(id);
    }
}
