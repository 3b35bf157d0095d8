//! A circuit breaker that keeps clients' requests from waiting for a bucket that is down.
//!
//! The stores retry a failing bucket for most of a minute, which suits remote execution. A tool
//! that can build without its cache needs a quick answer instead. There is no fixed deadline: an
//! operation is abandoned only while the node knows that the bucket fails, so a slow bucket and
//! large transfers keep working.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sync::lock;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

/// How long an operation gets while the bucket fails. The disk, the index and the write-back queue
/// answer in this time.
const GRACE: Duration = Duration::from_millis(100);
/// The same for a download, whose client already counts on a hit.
const DOWNLOAD_GRACE: Duration = Duration::from_secs(2);
/// After one operation has used up its grace, those of its kind get none for this long. Otherwise
/// the waits of a job with thousands of requests would add up.
const SKIP_FOR: Duration = Duration::from_secs(30);
/// An operation that takes this long makes the node check the bucket, because a hanging bucket has
/// no other symptom.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// How often a caller that waits for the end of an outage looks again.
const RECHECK_EVERY: Duration = Duration::from_millis(500);

/// The bucket's health, as the node observes it.
pub trait BucketState: Send + Sync + fmt::Debug {
    /// Since when the bucket fails all requests, if it does. Sends none.
    fn down_since(&self) -> Option<Instant>;

    /// Since when the bucket fails all writes, if it does. Sends no request.
    fn failing_writes_since(&self) -> Option<Instant>;

    /// Has the node keep [`Self::down_since`] current for a while.
    fn watch(&self);

    /// Whether a request has succeeded a moment ago.
    fn has_just_answered(&self) -> bool;
    /// Whether the bucket answers a request now.
    fn is_reachable(&self) -> BoxFuture<'_, bool>;
}

/// The kinds of operations. An outage can affect one and spare another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Verifies a credential that the node has not seen.
    Authentication,
    /// Finds an entry, or whether a blob exists.
    Lookup,
    /// Stores a blob or an entry.
    Write,
    /// Reads a blob, or the next piece of one.
    Download,
}

/// Limits the waits of all requests of a node. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct OutageGuard {
    /// How long an outage must have lasted before operations are given up.
    patience: Duration,
    /// `None` without a bucket.
    bucket: Option<Arc<dyn BucketState>>,
    /// Until when each [`Operation`] fails at once during an outage, indexed by its discriminant.
    skipped_until: Arc<Mutex<[Option<Instant>; 4]>>,
}

impl OutageGuard {
    /// Guards the operations on `bucket`. The default guard, for a node without one, does nothing.
    pub fn new(bucket: Arc<dyn BucketState>) -> Self {
        Self { bucket: Some(bucket), ..Self::default() }
    }

    /// A guard that lets operations wait through outages shorter than `patience`.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Whether the bucket has been failing `operation` for longer than this guard waits.
    pub fn is_failing(&self, operation: Operation) -> bool {
        let Some(bucket) = &self.bucket else { return false };
        let writes = (operation == Operation::Write).then(|| bucket.failing_writes_since());
        let mut starts = bucket.down_since().into_iter().chain(writes.flatten());
        starts.any(|since| since.elapsed() >= self.patience)
    }

    /// Runs `work`, unless it would wait for a bucket that fails. A write that is given up may
    /// still take effect.
    ///
    /// # Errors
    /// If `work` was given up.
    pub async fn run<T>(
        &self,
        operation: Operation,
        work: impl Future<Output = T>,
    ) -> Result<T, Outage> {
        let Some(bucket) = &self.bucket else { return Ok(work.await) };
        let is_failing = || self.is_failing(operation);
        let began = Instant::now();
        let skipped_until = lock(&self.skipped_until)[operation as usize];
        if skipped_until.is_some_and(|until| began < until) && is_failing() {
            return Err(Outage);
        }
        let is_download = operation == Operation::Download;
        let until_failing = async {
            sleep(if is_download { DOWNLOAD_GRACE } else { GRACE }).await;
            while !is_failing() {
                if began.elapsed() >= SUSPECT_AFTER {
                    bucket.watch();
                }
                sleep(GRACE).await;
            }
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = until_failing => {
                // Downloads are never skipped, since the disk may have the blob. Lookups are
                // skipped instead: a client that gets no hits starts no further downloads.
                let skipped = if is_download { Operation::Lookup } else { operation };
                lock(&self.skipped_until)[skipped as usize] = Some(Instant::now() + SKIP_FOR);
                Err(Outage)
            }
        }
    }

    /// Sends a request to the bucket.
    ///
    /// # Errors
    /// Unless the bucket answers it.
    pub async fn check(&self) -> Result<(), Outage> {
        let Some(bucket) = &self.bucket else { return Ok(()) };
        let works = bucket.down_since().is_none() && bucket.is_reachable().await;
        works.then_some(()).ok_or(Outage)
    }

    /// Resolves once the bucket answers and is not known to fail writes. Sends no requests while
    /// the node knows of an outage.
    pub async fn until_bucket_works(&self) {
        let Some(bucket) = &self.bucket else { return };
        while bucket.failing_writes_since().is_some() || self.check().await.is_err() {
            bucket.watch();
            sleep(RECHECK_EVERY).await;
        }
    }

    /// Whether writes are likely to work. Sends a request only if the node has been idle.
    pub async fn expects_writes_to_work(&self) -> bool {
        let is_known = self.bucket.as_ref().is_none_or(|bucket| bucket.has_just_answered());
        !self.is_failing(Operation::Write) && (is_known || self.check().await.is_ok())
    }
}

/// An operation was given up, because it would wait for the bucket.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the cluster's bucket fails, so the cache is not used")]
pub struct Outage;

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        sync::atomic::{AtomicBool, Ordering::Relaxed},
    };

    use super::*;

    #[derive(Debug, Default)]
    struct Bucket {
        is_down: AtomicBool,
        fails_writes: AtomicBool,
        /// Found to be down once it is watched.
        is_frozen: AtomicBool,
    }

    impl BucketState for Bucket {
        fn down_since(&self) -> Option<Instant> {
            self.is_down.load(Relaxed).then(Instant::now)
        }

        fn failing_writes_since(&self) -> Option<Instant> {
            self.fails_writes.load(Relaxed).then(Instant::now)
        }

        fn has_just_answered(&self) -> bool {
            false
        }

        fn watch(&self) {
            self.is_down.fetch_or(self.is_frozen.load(Relaxed), Relaxed);
        }

        fn is_reachable(&self) -> BoxFuture<'_, bool> {
            Box::pin(async { !self.is_frozen.load(Relaxed) })
        }
    }

    fn guarded() -> (Arc<Bucket>, OutageGuard) {
        let bucket = Arc::new(Bucket::default());
        (Arc::clone(&bucket), OutageGuard::new(bucket))
    }

    /// Whether an operation that takes so long succeeds.
    async fn passes(guard: &OutageGuard, operation: Operation, takes: Duration) -> bool {
        guard.run(operation, sleep(takes)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_operations_succeed_while_the_bucket_works() {
        let (_, guard) = guarded();
        for operation in [Operation::Lookup, Operation::Write, Operation::Download] {
            assert!(passes(&guard, operation, Duration::from_mins(10)).await);
        }
        assert!(guard.check().await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_frozen_bucket_do_not_add_up_and_end_with_the_outage() {
        let (bucket, guard) = guarded();
        bucket.is_frozen.store(true, Relaxed);
        assert!(guard.check().await.is_err());
        let began = Instant::now();
        for operation in [Operation::Lookup, Operation::Write].repeat(1000) {
            assert!(guard.run(operation, pending::<()>()).await.is_err());
        }
        assert_eq!(began.elapsed(), SUSPECT_AFTER + 2 * GRACE);
        bucket.is_down.store(false, Relaxed);
        assert!(passes(&guard, Operation::Lookup, GRACE * 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn operations_that_need_no_bucket_go_on_during_an_outage() {
        let (bucket, guard) = guarded();
        bucket.is_down.store(true, Relaxed);
        assert!(passes(&guard, Operation::Lookup, GRACE / 2).await);
        assert!(!passes(&guard, Operation::Download, Duration::from_mins(1)).await);
        assert!(!passes(&guard, Operation::Lookup, GRACE / 2).await, "a hit could not be served");
        assert!(passes(&guard, Operation::Download, GRACE * 2).await);
        assert!(passes(&guard, Operation::Write, GRACE / 2).await);
        sleep(SKIP_FOR).await;
        assert!(passes(&guard, Operation::Lookup, GRACE / 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn failing_writes_spare_reads() {
        let (bucket, guard) = guarded();
        bucket.fails_writes.store(true, Relaxed);
        assert!(!passes(&guard, Operation::Write, GRACE * 2).await);
        assert!(passes(&guard, Operation::Lookup, GRACE * 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_patient_guard_waits_through_an_outage_that_has_just_begun() {
        let (bucket, guard) = guarded();
        bucket.is_down.store(true, Relaxed);
        assert!(guard.clone().with_patience(Duration::ZERO).is_failing(Operation::Lookup));
        assert!(passes(&guard.with_patience(SKIP_FOR), Operation::Lookup, GRACE * 2).await);
    }

    #[tokio::test]
    async fn writes_are_expected_to_work_if_the_bucket_answers_and_takes_them() {
        let [healthy, frozen, full] = [(); 3].map(|()| guarded());
        frozen.0.is_frozen.store(true, Relaxed);
        full.0.fails_writes.store(true, Relaxed);
        for ((_, guard), expected) in [(healthy, true), (frozen, false), (full, false)] {
            assert_eq!(guard.expects_writes_to_work().await, expected);
        }
    }
}
