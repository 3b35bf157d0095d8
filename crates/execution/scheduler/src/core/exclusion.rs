//! Keeps an operation away from the workers on which it has failed, so that one bad machine cannot
//! use up its attempts while the good ones are busy (docs/adr/0104-a-retry-waits-for-another-worker.md).
//!
//! The operation moves to a pool whose name lists those workers, and which they do not serve.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bbb_sync::{Backoff, OrBug as _};

use super::{
    Core, Now,
    limits::{MAX_ATTEMPTS, MAX_POOLS},
    pool::PoolName,
    queue::Seq,
};

/// How often a queued operation checks that there is still another worker to wait for.
pub(super) const EXCLUSION_CHECK_EVERY: Duration = Duration::from_secs(2);

/// How long an exclusion lasts, after the first and each further fault. The fault may have been
/// brief, and the other workers may be busy for an hour.
pub(super) const EXCLUDED_FOR: Backoff =
    Backoff::new(Duration::from_secs(30), Duration::from_hours(4));

/// With only this many attempts left, an operation waits for another worker however long it takes.
const RESERVED_ATTEMPTS: usize = 2;

impl Core {
    /// Whether the operation can wait for a worker other than `worker` and those that it excludes.
    pub(super) fn has_untried_worker(&self, now: Now, seq: Seq, worker: &Arc<str>) -> bool {
        self.pool_name_of(seq).is_some_and(|name| {
            let mut excluded = name.excluded.clone();
            excluded.insert(Arc::clone(worker));
            self.has_worker_besides(now, name, &excluded)
        })
    }

    /// Keeps a detached operation from `worker`, if another can run it. Once all have failed it,
    /// the earlier ones get their next turn.
    pub(super) fn exclude(&mut self, now: Now, seq: Seq, worker: &Arc<str>) {
        let Some(name) = self.pool_name_of(seq).or_bug() else { return };
        let latest = BTreeSet::from([Arc::clone(worker)]);
        let excluded = [&name.excluded | &latest, latest]
            .into_iter()
            .find(|excluded| self.has_worker_besides(now, name, excluded))
            // An outage of the bucket makes many such pools, which must leave room for new actions.
            .filter(|_| self.pools.len() < MAX_POOLS / 2);
        self.move_to_pool(seq, |name| {
            name.excluded = excluded.unwrap_or_default();
            name.wants_lasting = false;
        });
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let attempts = operation.failed_attempts.len();
        let earlier_faults = (operation.refusals + attempts as u32).saturating_sub(1);
        operation.excludes_until = (attempts + RESERVED_ATTEMPTS < MAX_ATTEMPTS)
            .then(|| now.since_start + EXCLUDED_FOR.delay(earlier_faults));
    }

    /// Opens a queued operation to all workers if its exclusion has expired or the others are gone.
    pub(super) fn review_exclusion(&mut self, now: Now, seq: Seq) {
        let Some(name) = self.pool_name_of(seq).or_bug() else { return };
        let has_worker = self.has_worker_besides(now, name, &name.excluded);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if has_worker && operation.excludes_until.is_none_or(|until| now.since_start < until) {
            operation.review_at = Some(now.since_start + EXCLUSION_CHECK_EVERY);
            return self.update_timer(seq);
        }
        self.detach(now, seq);
        self.move_to_pool(seq, |name| name.excluded.clear());
        self.enqueue(now, seq);
    }

    /// A worker that restarts counts, and so does a preemptible one.
    fn has_worker_besides(&self, now: Now, name: &PoolName, excluded: &BTreeSet<Arc<str>>) -> bool {
        let name = PoolName { excluded: excluded.clone(), ..name.for_any_worker() };
        let mut serving =
            self.workers.values().filter(|it| !it.draining && it.health.out.is_none());
        serving.any(|worker| name.suits(&worker.offer))
            || self.restarts.expected_until(now.since_start, &name, self.workers.values()).is_some()
    }
}
