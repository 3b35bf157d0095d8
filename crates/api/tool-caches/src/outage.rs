//! A circuit breaker that keeps HTTP cache requests from waiting for a bucket that is down.
//!
//! The stores retry a failing bucket for most of a minute, which suits Bazel's gRPC calls. A tool
//! that can build without its cache needs a quick answer instead. There is no fixed deadline: an
//! operation is abandoned only while the node knows that the bucket fails, so a slow bucket and
//! large transfers keep working.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::response::{IntoResponse as _, Response};
use bbb_sync::lock;
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};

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

/// The bucket's health, as the node observes it.
pub trait BucketState: Send + Sync + fmt::Debug {
    /// Whether the bucket fails all requests. Sends none.
    fn is_down(&self) -> bool;

    /// Whether the bucket fails all writes. Sends no request.
    fn fails_writes(&self) -> bool;

    /// Has the node keep [`Self::is_down`] current for a while.
    fn watch(&self);

    /// Whether the bucket answers a request now.
    fn is_reachable(&self) -> BoxFuture<'_, bool>;
}

/// The kinds of operations. An outage can affect one and spare another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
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
#[derive(Clone, Debug)]
pub(crate) struct OutageGuard {
    /// `None` without a bucket.
    bucket: Option<Arc<dyn BucketState>>,
    /// Until when each [`Operation`] fails at once during an outage, indexed by its discriminant.
    skipped_until: Arc<Mutex<[Option<Instant>; 4]>>,
}

impl OutageGuard {
    pub(crate) fn new(bucket: Option<Arc<dyn BucketState>>) -> Self {
        Self { bucket, skipped_until: Arc::default() }
    }

    /// Runs `work`, unless it would wait for a bucket that fails. A write that is given up may
    /// still take effect.
    pub(crate) async fn run<T, E: Into<Error>>(
        &self,
        operation: Operation,
        work: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T> {
        let Some(bucket) = &self.bucket else { return work.await.map_err(Into::into) };
        let is_failing =
            || bucket.is_down() || operation == Operation::Write && bucket.fails_writes();
        let began = Instant::now();
        let skipped_until = lock(&self.skipped_until)[operation as usize];
        if skipped_until.is_some_and(|until| began < until) && is_failing() {
            return Err(bucket_fails());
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
            done = work => done.map_err(Into::into),
            () = until_failing => {
                // Downloads are never skipped, since the disk may have the blob. Lookups are
                // skipped instead: a client that gets no hits starts no further downloads.
                let skipped = if is_download { Operation::Lookup } else { operation };
                lock(&self.skipped_until)[skipped as usize] = Some(Instant::now() + SKIP_FOR);
                Err(bucket_fails())
            }
        }
    }

    /// Fails unless the bucket answers now.
    pub(crate) async fn check(&self) -> Result<()> {
        match &self.bucket {
            Some(bucket) if bucket.is_down() || !bucket.is_reachable().await => Err(bucket_fails()),
            _ => Ok(()),
        }
    }
}

fn bucket_fails() -> Error {
    Error::Unavailable("the cluster's bucket fails, so the cache is not used".to_owned())
}

/// Answers 503, for a client that then warns and stops using the cache.
pub(crate) fn as_fault(_: &Method, reason: String) -> Response {
    Error::Unavailable(reason).into_response()
}

/// Answers as an empty, read-only cache would, for a client that fails or retries after a 503.
pub(crate) fn as_miss(method: &Method, reason: String) -> Response {
    let status = match method.as_str() {
        "GET" | "HEAD" | "PROPFIND" => StatusCode::NOT_FOUND,
        "PUT" => StatusCode::FORBIDDEN,
        _ => return as_fault(method, reason),
    };
    crate::error::plain_text(status, &reason)
}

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
        fn is_down(&self) -> bool {
            self.is_down.load(Relaxed)
        }

        fn fails_writes(&self) -> bool {
            self.fails_writes.load(Relaxed)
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
        (Arc::clone(&bucket), OutageGuard::new(Some(bucket)))
    }

    /// Whether an operation that takes so long succeeds.
    async fn passes(guard: &OutageGuard, operation: Operation, takes: Duration) -> bool {
        let work = async {
            sleep(takes).await;
            Ok::<_, Error>(())
        };
        guard.run(operation, work).await.is_ok()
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
            assert!(guard.run(operation, pending::<Result<()>>()).await.is_err());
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
}
