//! Reserves a worker for an operation that needs more resources than become free at once.
//!
//! A reserved worker takes only tasks that fit beside that operation, so smaller operations cannot starve a large one, and
//! it starts at the latest when the worker's earlier tasks have ended. A pool reserves one worker at a time. The
//! reservation lasts although the order among equally urgent builds changes meanwhile, because the capacity that was left
//! idle would otherwise be wasted.
//!
//! A *pool* is the operations with the same platform and demand.

use bbb_sync::OrBug as _;

use super::{
    Core, Now, PoolId, WorkerId,
    pool::{Pool, Reservation},
    queue::Seq,
    worker::{ReservedFor, Vacancy, Worker},
};
use crate::Lease;

impl Core {
    pub(super) fn reserve(&mut self, pool_id: PoolId, reservation: Reservation) {
        let Some(worker) = self.workers.get_mut(&reservation.worker).or_bug() else { return };
        let Some(pool) = self.pools.get_mut(&pool_id).or_bug() else { return };
        let since = Lease(self.last_lease + 1);
        worker.reserved = Some(ReservedFor { pool: pool_id, need: worker.own(pool.need()), since });
        worker.claims.reserve(&pool.name.requirement);
        pool.reserved = Some(reservation);
    }

    /// The operation for a reserved worker, once it fits.
    pub(super) fn pick_reserved(&self, worker: &Worker) -> Option<Seq> {
        let pool_id = worker.reserved?.pool;
        let pool = self.pools.get(&pool_id).or_bug()?;
        let fits = worker.vacancy(pool_id, pool) == Some(Vacancy::Slot);
        let reservation = pool.reserved.filter(|_| fits)?;
        if reservation.is_for_age { Some(reservation.seq) } else { Some(pool.queue.head()?.seq) }
    }

    /// Cancels a pool's reservation, so that the reserved worker takes other operations again.
    pub(super) fn end_reservation(&mut self, now: Now, pool: PoolId) {
        let Some(id) = self.clear_reservation(pool) else { return };
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        // An already expired backoff triggers an immediate tick, which fills the worker.
        worker.backoff_until = worker.backoff_until.max(Some(now.since_start));
        self.update_worker_timer(id);
        self.index(id);
    }

    /// Clears a reservation when the reserved worker gets an operation of the pool.
    pub(super) fn claim_reservation(&mut self, seq: Seq, id: WorkerId) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let reserved = self.workers.get(&id).and_then(|worker| worker.reserved);
        if reserved.is_some_and(|reserved| reserved.pool == operation.pool) {
            self.clear_reservation(operation.pool);
        }
    }

    /// Lets the workers that are reserved for less urgent work than this pool's choose again.
    pub(super) fn review_reservations(&mut self, now: Now, pool: PoolId) {
        let Some(priority) = self.pools.get(&pool).and_then(head_priority) else { return };
        let outranked = self.pools.values().filter_map(|other| {
            let reservation = other.reserved.filter(|reservation| !reservation.is_for_age)?;
            (priority < head_priority(other)?).then_some(reservation.worker)
        });
        for id in outranked.collect::<Vec<_>>() {
            self.fill(now, id);
        }
    }

    /// Frees a reserved worker if it could run a more urgent operation. The caller must then call `Core::index`.
    pub(super) fn end_outranked_reservation(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id) else { return };
        let Some(ReservedFor { pool: pool_id, .. }) = worker.reserved else { return };
        let Some(pool) = self.pools.get(&pool_id).or_bug() else { return };
        if pool.reserved.is_some_and(|reservation| !reservation.is_for_age)
            && self.pools_of(worker).filter_map(head_priority).min() < head_priority(pool)
        {
            self.clear_reservation(pool_id);
        }
    }

    /// Returns the worker that was reserved, if any.
    fn clear_reservation(&mut self, pool: PoolId) -> Option<WorkerId> {
        let id = self.pools.get_mut(&pool).or_bug()?.reserved.take()?.worker;
        self.workers.get_mut(&id).or_bug()?.reserved = None;
        Some(id)
    }
}

/// The priority of the pool's next queued operation. A lower number is more urgent.
fn head_priority(pool: &Pool) -> Option<i32> {
    pool.queue.head().map(|head| head.priority)
}
