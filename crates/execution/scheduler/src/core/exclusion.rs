//! Keeps an operation away from the workers on which it has failed, so that one bad machine cannot
//! use up its attempts while the good ones are busy
//! (docs/adr/0046-retries-learn-from-what-ended-the-run.md).
//!
//! The operation moves to an action queue whose key lists those workers, and which they do not
//! serve.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bbb_sync::{Backoff, OrBug as _};

use super::{
    Core, Now,
    action_queue::QueueKey,
    fair_queue::OperationSeq,
    limits::{EXCLUSION_CHECK_EVERY, MAX_ATTEMPTS, MAX_QUEUES},
};

/// How long an exclusion lasts, after the first and each further fault. The fault may have been
/// brief, and the other workers may be busy for an hour.
pub(super) const EXCLUDED_FOR: Backoff =
    Backoff::new(Duration::from_secs(30), Duration::from_hours(4));

/// With only this many attempts left, an operation waits for another worker however long it takes.
const RESERVED_ATTEMPTS: usize = 2;

impl Core {
    /// Whether the operation can wait for a worker other than `worker` and those that it excludes.
    pub(super) fn has_untried_worker(
        &self,
        now: Now,
        seq: OperationSeq,
        worker: &Arc<str>,
    ) -> bool {
        self.queue_key_of(seq).is_some_and(|key| {
            let mut excluded = key.excluded.clone();
            excluded.insert(Arc::clone(worker));
            self.has_worker_besides(now, key, &excluded)
        })
    }

    /// Excludes `worker` for an operation that is about to be queued again, if another worker can
    /// run it. Once all workers have failed it, only the latest stays excluded.
    pub(super) fn exclude(&mut self, now: Now, seq: OperationSeq, worker: &Arc<str>) {
        let Some(key) = self.queue_key_of(seq).or_bug() else { return };
        let latest = BTreeSet::from([Arc::clone(worker)]);
        let excluded = [&key.excluded | &latest, latest]
            .into_iter()
            .find(|excluded| self.has_worker_besides(now, key, excluded))
            // An outage of the bucket makes many such queues, which must leave room for new
            // actions.
            .filter(|_| self.queues.len() < MAX_QUEUES / 2);
        self.move_to_queue(seq, |key| {
            key.excluded = excluded.unwrap_or_default();
            key.avoids_preemptible = false;
        });
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let attempts = operation.attempts.failures.len();
        let earlier_faults = (operation.attempts.refusals + attempts as u32).saturating_sub(1);
        operation.attempts.excludes_until = (attempts + RESERVED_ATTEMPTS < MAX_ATTEMPTS)
            .then(|| now.since_start + EXCLUDED_FOR.delay(earlier_faults));
    }

    /// Opens a queued operation to all workers if its exclusion has expired or the others are gone.
    pub(super) fn review_exclusion(&mut self, now: Now, seq: OperationSeq) {
        let Some(key) = self.queue_key_of(seq).or_bug() else { return };
        let has_worker = self.has_worker_besides(now, key, &key.excluded);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        if has_worker
            && operation.attempts.excludes_until.is_none_or(|until| now.since_start < until)
        {
            operation.timer.review_at = Some(now.since_start + EXCLUSION_CHECK_EVERY);
            return self.update_timer(seq);
        }
        self.leave_phase(now, seq);
        self.move_to_queue(seq, |key| key.excluded.clear());
        self.enqueue(now, seq);
    }

    /// Whether a suitable worker exists outside `excluded`. Restarting and preemptible workers
    /// count.
    fn has_worker_besides(&self, now: Now, key: &QueueKey, excluded: &BTreeSet<Arc<str>>) -> bool {
        let key = QueueKey { excluded: excluded.clone(), ..key.for_any_worker() };
        let mut serving =
            self.workers.values().filter(|it| !it.draining && it.health.quarantine.is_none());
        serving.any(|worker| key.suits(&worker.offer))
            || self.restarts.expected_until(now.since_start, &key, self.workers.values()).is_some()
    }
}
