//! Reserves a worker for an operation that needs more resources than become free at once.
//!
//! A reserved worker takes only tasks that fit beside that operation, so smaller operations cannot
//! starve a large one, and it starts at the latest when the worker's earlier tasks have ended. An
//! action queue reserves one worker at a time. The reservation lasts although the order among
//! equally urgent builds changes meanwhile, because the capacity that was left idle would otherwise
//! be wasted.

use bbb_sync::OrBug as _;

use super::{
    Core, Now, QueueId, WorkerId,
    action_queue::{ActionQueue, Reservation},
    fair_queue::OperationSeq,
    worker::{ReservedFor, Vacancy, Worker},
};
use crate::Lease;

impl Core {
    pub(super) fn reserve(&mut self, queue_id: QueueId, reservation: Reservation) {
        let Some(worker) = self.workers.get_mut(&reservation.worker).or_bug() else { return };
        let Some(queue) = self.queues.get_mut(&queue_id).or_bug() else { return };
        let since = Lease(self.last_lease + 1);
        worker.reserved =
            Some(ReservedFor { queue: queue_id, need: worker.capped(queue.need()), since });
        worker.claims.reserve(&queue.key.requirement);
        queue.reserved = Some(reservation);
    }

    /// The operation for a reserved worker, once it fits.
    pub(super) fn pick_reserved(&self, worker: &Worker) -> Option<OperationSeq> {
        let queue_id = worker.reserved?.queue;
        let queue = self.queues.get(&queue_id).or_bug()?;
        let fits = queue.vacancy_at(queue_id, worker) == Some(Vacancy::Slot);
        let reservation = queue.reserved.filter(|_| fits)?;
        if reservation.is_for_oldest {
            Some(reservation.seq)
        } else {
            Some(queue.ready.head()?.seq)
        }
    }

    /// Cancels an action queue's reservation, so that the reserved worker takes other operations
    /// again.
    pub(super) fn end_reservation(&mut self, now: Now, queue: QueueId) {
        let Some(id) = self.clear_reservation(queue) else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        // An already expired backoff triggers an immediate tick, which fills the worker.
        worker.backoff_until = worker.backoff_until.max(Some(now.since_start));
        self.update_worker_timer(id);
        self.reindex_worker(id);
    }

    /// Clears a reservation when the reserved worker gets an operation of the queue.
    pub(super) fn claim_reservation(&mut self, seq: OperationSeq, id: WorkerId) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let reserved = self.workers.get(&id).and_then(|worker| worker.reserved);
        if reserved.is_some_and(|reserved| reserved.queue == operation.queue) {
            self.clear_reservation(operation.queue);
        }
    }

    /// Lets the workers that are reserved for less urgent work than this queue's choose again.
    pub(super) fn review_reservations(&mut self, now: Now, queue: QueueId) {
        let Some(priority) = self.queues.get(&queue).and_then(head_priority) else { return };
        let outranked = self.queues.values().filter_map(|other| {
            let reservation = other.reserved.filter(|reservation| !reservation.is_for_oldest)?;
            (priority < head_priority(other)?).then_some(reservation.worker)
        });
        for id in outranked.collect::<Vec<_>>() {
            self.fill_worker(now, id);
        }
    }

    /// Frees a reserved worker if it could run a more urgent operation. The caller must then call
    /// `Core::reindex_worker`.
    pub(super) fn end_outranked_reservation(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id) else { return };
        let Some(ReservedFor { queue: queue_id, .. }) = worker.reserved else { return };
        let Some(queue) = self.queues.get(&queue_id).or_bug() else { return };
        if queue.reserved.is_some_and(|reservation| !reservation.is_for_oldest)
            && self.queues_of(worker).filter_map(head_priority).min() < head_priority(queue)
        {
            self.clear_reservation(queue_id);
        }
    }

    /// Returns the worker that was reserved, if any.
    fn clear_reservation(&mut self, queue: QueueId) -> Option<WorkerId> {
        let id = self.queues.get_mut(&queue).or_bug()?.reserved.take()?.worker;
        self.workers.get_mut(&id).or_bug()?.reserved = None;
        Some(id)
    }
}

/// The priority of the queue's next queued operation. A lower number is more urgent.
fn head_priority(queue: &ActionQueue) -> Option<i32> {
    queue.ready.head().map(|head| head.priority)
}
