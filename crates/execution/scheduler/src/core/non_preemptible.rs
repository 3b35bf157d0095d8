//! Keeps long actions and retries away from preemptible workers, where they could be lost again.
//!
//! Such an operation is queued in an action queue of its own, which only non-preemptible workers
//! serve. If it is still there after `NON_PREEMPTIBLE_WAIT`, any worker may have it: most
//! machines are not taken away.

use bbb_sync::OrBug as _;

use super::{
    Core, Now,
    action_queue::{QueueKey, can_run},
    fair_queue::OperationSeq,
};
use crate::Estimate;

/// An action is long from this estimated run time on.
const LONG_MS: u32 = 60_000;

impl Core {
    /// Whether an operation for this queue is to wait for a non-preemptible worker.
    pub(super) fn avoids_preemptible(
        &self,
        key: &QueueKey,
        estimate: Option<Estimate>,
        is_retry: bool,
    ) -> bool {
        self.preemptible > 0
            && (is_retry
                || estimate.is_some_and(|it| it.is_of_own_target() && it.run_ms >= LONG_MS))
            && self.workers.values().any(|worker| {
                !worker.offer.is_preemptible
                    && !worker.draining
                    && !key.excluded.contains(&worker.name)
                    && can_run(&worker.offer, &key.requirement, key.demand)
            })
    }

    /// Moves an operation that is about to be queued again to the non-preemptible workers, if that
    /// makes a difference.
    pub(super) fn retry_on_non_preemptible(&mut self, seq: OperationSeq) {
        let Some(key) = self.queue_key_of(seq).or_bug() else { return };
        if self.avoids_preemptible(key, /* estimate */ None, /* is_retry */ true) {
            self.move_to_queue(seq, |key| key.avoids_preemptible = true);
        }
    }

    /// Opens a queued operation to preemptible workers.
    pub(super) fn allow_preemptible(&mut self, now: Now, seq: OperationSeq) {
        self.leave_phase(now, seq);
        self.move_to_queue(seq, |key| key.avoids_preemptible = false);
        self.enqueue(now, seq);
    }
}
