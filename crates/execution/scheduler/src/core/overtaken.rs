//! Keeps a task that has lost its slot to a later one from waiting while another worker is idle.
//!
//! The scheduler gives a worker's slots to its oldest leases, but the worker starts whichever task
//! is staged first. The *overtaken* task then counts as prefetched, so that it can be recalled. A
//! task that is still staging does not wait for a slot yet, and a recall would waste its downloads.

use bbb_sync::OrBug as _;

use super::{Core, Now, QueueId, WorkerId, operation::Phase};
use crate::{Lease, Progress};

impl Core {
    /// Turns the worker's overtaken tasks into prefetched ones, and recalls them for free slots.
    pub(super) fn demote_overtaken(&mut self, now: Now, id: WorkerId) {
        while let Some((lease, queue)) = self.find_overtaken(id) {
            let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
            worker.demote(lease);
            self.record_prefetched(now, id, lease);
            self.fill_worker(now, id);
            let Some(queue) = self.queues.get(&queue).or_bug() else { return };
            let idle = queue.with_free_slot.iter().map(|load| load.worker).find(|id| {
                self.workers.get(id).is_some_and(|worker| worker.recalls < worker.free_slots())
            });
            if let Some(idle) = idle {
                self.recall_for_idle_slots(idle);
            }
            self.restore_priority_order(id);
        }
    }

    /// A staged task that counts as having a slot, although commands run in all of them.
    fn find_overtaken(&self, id: WorkerId) -> Option<(Lease, QueueId)> {
        let worker = self.workers.get(&id).filter(|worker| worker.busy() > worker.offer.slots)?;
        let (lease, grant) = worker.grants.iter().find(|(lease, grant)| {
            grant.is_ready
                && grant.operation().is_some()
                && grant.recalled_for.is_none()
                && !worker.is_prefetched(**lease)
                && !worker.awaiting_image.contains_key(lease)
        })?;
        let running = worker.actions()
            .filter_map(|grant| self.operations.get(&grant.operation()?))
            .filter(|operation| {
                matches!(operation.phase, Phase::Leased(it) if it.progress == Progress::Running)
            });
        (running.count() >= worker.offer.slots as usize).then_some((*lease, grant.queue))
    }
}
