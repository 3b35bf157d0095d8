//! Prevents priority inversion by prefetched tasks, which wait for a slot at one worker. As in
//! REAPI, a lower number is more urgent.
//!
//! A worker starts a prefetched task as soon as a slot is free, without asking the scheduler. So
//! when an operation has to wait, less urgent prefetched tasks are recalled ("displaced") from
//! every worker that could run it, and those workers prefetch nothing less urgent until it has a
//! slot.
//!
//! Prefetching can also delay urgent work. Once the urgent operations are too few to fill all
//! slots, a prefetched one would wait for its own worker, while less urgent ones take the slots
//! that become free elsewhere. These *last urgent* tasks are recalled too.
//!
//! Two exceptions prevent starvation: a task that overtook more urgent work because it had waited
//! long stays, and so does one that was displaced [`MAX_DISPLACEMENTS`] times.

use std::collections::BTreeSet;

use super::{
    Core, QueueId, WorkerId,
    action_queue::ActionQueue,
    fair_queue::OperationSeq,
    limits::MAX_DISPLACEMENTS,
    worker::{GrantState, Worker},
};
use crate::Lease;

impl Core {
    /// Whether a worker without a free slot may take an operation of this priority.
    ///
    /// Prefetching binds an operation to one worker. If less urgent work waits too, that work would
    /// get the other workers' next slots. The operation then stays queued, unless enough equally
    /// urgent ones are queued to fill all slots.
    pub(super) fn may_prefetch(&self, worker: &Worker, priority: i32) -> bool {
        let waiting = || self.queues_of(worker).flat_map(ActionQueue::priority_bounds);
        let has_backlog = |queue: &ActionQueue| queue.ready.len_at(priority) as u64 > queue.slots;
        waiting().all(|other| other == priority)
            || (waiting().min() == Some(priority) && self.queues_of(worker).any(has_backlog))
    }

    /// Whether more urgent work than the operation `seq` waits for a slot in one of the worker's
    /// queues.
    fn is_outranked(&self, id: WorkerId, seq: OperationSeq) -> bool {
        let (Some(worker), Some(operation)) = (self.workers.get(&id), self.operations.get(&seq))
        else {
            return false;
        };
        self.queues_of(worker)
            .filter_map(ActionQueue::most_urgent)
            .any(|other| other < operation.priority)
    }

    /// Displaces tasks from an action queue's workers if an operation more urgent than `before` now
    /// waits. `before` is the queue's most urgent waiting priority before the change; `None` skips
    /// the comparison.
    pub(super) fn recall_less_urgent_for_queue(&mut self, queue: QueueId, before: Option<i32>) {
        let Some(priority) = self.queues.get(&queue).and_then(ActionQueue::most_urgent) else {
            return;
        };
        if before.is_some_and(|before| before <= priority) {
            return;
        }
        let assigned_workers = self
            .queues
            .values()
            .flat_map(|queue| queue.prefetched.workers_with_less_urgent(priority));
        for assigned_worker in assigned_workers.collect::<BTreeSet<_>>() {
            self.recall_less_urgent_at_worker(assigned_worker);
        }
    }

    /// Recalls the last urgent prefetched tasks in all queues if the operation `seq` is the first
    /// of its priority that has to wait.
    pub(super) fn recall_last_urgent_ahead_of(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq) else { return };
        if self
            .queues
            .get(&operation.queue)
            .is_some_and(|queue| queue.ready.len_at(operation.priority) == 1)
        {
            let is_ahead = |queue: &ActionQueue| {
                queue.prefetched.priority_bounds().any(|it| it < operation.priority)
            };
            let queues = self.queues.iter().filter(|(_, queue)| is_ahead(queue)).map(|(id, _)| *id);
            queues
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|queue| self.recall_last_urgent_tasks(queue));
        }
    }

    /// Recalls the last urgent prefetched tasks after the lease of the operation `seq` has
    /// shortened its queue.
    pub(super) fn recall_last_urgent_in_queue_of(&mut self, seq: OperationSeq) {
        if let Some(operation) = self.operations.get(&seq) {
            self.recall_last_urgent_tasks(operation.queue);
        }
    }

    /// Recalls an action queue's prefetched tasks if less urgent work is queued and they are too
    /// few to be prefetched again.
    pub(super) fn recall_last_urgent_tasks(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get(&id).filter(|queue| queue.worker_count > 1) else {
            return;
        };
        let Some(priority) = queue.prefetched.priority_bounds().max() else { return };
        let Some(assigned_worker) =
            queue.recallable.values().next().and_then(|id| self.workers.get(id))
        else {
            return;
        };
        let queued =
            self.queues_of(assigned_worker).flat_map(|queue| queue.ready.priority_bounds());
        let are_few = (queue.ready.len_at(priority) + queue.prefetched.len()) as u64 <= queue.slots;
        if queued.max() > Some(priority) && are_few {
            for (lease, assigned_worker) in queue.recallable.clone() {
                self.recall_to_move(assigned_worker, lease, assigned_worker);
            }
        }
    }

    /// Restores the order after a worker attached with prefetched tasks or resumed one, which may
    /// be more or less urgent than others.
    pub(super) fn restore_priority_order(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id) else { return };
        let queues: BTreeSet<_> = worker.prefetched().map(|(_, grant)| grant.queue).collect();
        self.recall_less_urgent_at_worker(id);
        for queue in queues {
            self.recall_less_urgent_for_queue(queue, None);
        }
    }

    /// Protects a task that was just prefetched ahead of more urgent work, because it had waited
    /// long.
    pub(super) fn exempt_from_recall_if_outranked(
        &mut self,
        id: WorkerId,
        lease: Lease,
        seq: OperationSeq,
    ) {
        if self.workers.get(&id).is_some_and(|worker| worker.is_prefetched(lease))
            && self.is_outranked(id, seq)
            && let Some(worker) = self.workers.get_mut(&id)
            && let Some(grant) = worker.grants.get_mut(&lease)
        {
            grant.is_out_of_order = true;
        }
    }

    /// Recalls the prefetched tasks of one worker that would start ahead of more urgent work.
    pub(super) fn recall_less_urgent_at_worker(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id) else { return };
        let prefetched: Vec<_> = worker.prefetched().collect();
        for (lease, grant) in prefetched {
            if let GrantState::For(seq) = grant.state
                && !grant.is_out_of_order
                && grant.recalled_for.is_none()
                && self.is_outranked(id, seq)
                && let Some(operation) = self.operations.get_mut(&seq)
                && operation.attempts.displacements < MAX_DISPLACEMENTS
            {
                operation.attempts.displacements += 1;
                // The assigned worker is also the receiver: it gets other work once it has returned
                // the task.
                self.recall(id, lease, id);
            }
        }
    }

    /// The queues whose operations a worker takes at present.
    pub(super) fn queues_of(&self, worker: &Worker) -> impl Iterator<Item = &ActionQueue> {
        let served = worker.queues.iter().filter(|id| !worker.lacks_image_of(**id));
        served.filter_map(|id| self.queues.get(id))
    }
}
