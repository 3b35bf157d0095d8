//! Read-only summaries of the core's state, for status pages and metrics.

use super::{Core, Now};
use crate::{PoolState, Snapshot, WorkerState};

impl Core {
    /// The numbers of queued, executing and finished operations. Executing includes those that
    /// await their worker. Parked operations are not counted.
    pub fn counts(&self) -> (usize, usize, usize) {
        let finished = self.finished.len();
        (self.operations.len() - finished - self.executing - self.parked, self.executing, finished)
    }

    /// Summarizes operations, workers and pools.
    pub fn snapshot(&self, now: Now) -> Snapshot {
        let (queued, executing, completed) = self.counts();
        let mut workers: Vec<_> = self
            .workers
            .values()
            .map(|worker| WorkerState {
                offer: worker.offer.clone(),
                busy: worker.busy().min(worker.offer.slots),
                draining: worker.draining,
            })
            .collect();
        workers.sort_by(|one, other| one.offer.name.cmp(&other.offer.name));
        let pools = self.pools.values().filter(|pool| pool.operations > pool.parked);
        let pools = pools.map(|pool| PoolState {
            requirement: pool.requirement.clone(),
            demand: pool.demand,
            queued: pool.queue.len(),
            executing: pool.operations - pool.parked - pool.queue.len(),
            oldest_wait: (pool.queue.oldest())
                .and_then(|seq| self.operations.get(&seq))
                .map_or_else(Default::default, |oldest| oldest.age(now.since_start)),
            slots: pool.slots,
        });
        Snapshot {
            queued,
            executing,
            completed,
            workers,
            pools: pools.collect(),
            granted: self.granted,
            retries: self.retries,
            waited: self.waited,
        }
    }
}
