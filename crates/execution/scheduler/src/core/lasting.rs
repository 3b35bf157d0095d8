//! Keeps long actions and retries away from preemptible workers, where they could be lost again.
//!
//! Such an operation is queued in a pool of its own, which only lasting workers serve. If it is still there after
//! [`LASTING_WAIT`], any worker may have it: most machines are not taken away.

use std::time::Duration;

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    pool::{PoolName, can_run},
    queue::Seq,
};
use crate::Estimate;

/// An action is long from this estimated run time on.
const LONG_MS: u32 = 60_000;
/// How long an operation waits for a lasting worker.
pub(super) const LASTING_WAIT: Duration = Duration::from_secs(20);

impl Core {
    /// Whether an operation for this pool is to wait for a lasting worker.
    pub(super) fn wants_lasting(
        &self,
        name: &PoolName,
        estimate: Option<Estimate>,
        is_retry: bool,
    ) -> bool {
        self.preemptible > 0
            && (is_retry
                || estimate.is_some_and(|it| it.is_of_own_target() && it.run_ms >= LONG_MS))
            && self.workers.values().any(|worker| {
                !worker.offer.is_preemptible
                    && !worker.draining
                    && !name.excluded.contains(&worker.name)
                    && can_run(&worker.offer, &name.requirement, name.demand)
            })
    }

    /// Moves a detached operation that is to run again to the lasting workers, if that makes a difference.
    pub(super) fn retry_on_lasting(&mut self, seq: Seq) {
        let Some(pool) = self.operations.get(&seq).and_then(|it| self.pools.get(&it.pool)).or_bug()
        else {
            return;
        };
        if self.wants_lasting(&pool.name, None, true) {
            self.move_to_pool(seq, |name| name.wants_lasting = true);
        }
    }

    /// Opens a queued operation to preemptible workers.
    pub(super) fn stop_wanting_lasting(&mut self, now: Now, seq: Seq) {
        self.detach(now, seq);
        self.move_to_pool(seq, |name| name.wants_lasting = false);
        self.enqueue(now, seq);
    }
}
