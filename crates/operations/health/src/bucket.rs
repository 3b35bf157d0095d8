//! The health check of the bucket. It reports failing requests, lack of space, lost objects,
//! overdue garbage collection, and lifecycle rules or versioning that work against the cache.

use std::{fmt, sync::Arc, time::Duration};

use bbb_access::BucketState;
use bbb_bucket::{Bucket, BucketFindings, NodeMark, RetentionKind};
use bbb_sync::lock;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, UPDATE_EVERY, kinds};

/// How long a successful request or check counts as proof that the bucket works.
const BUCKET_TRUSTED_FOR: Duration = Duration::from_secs(4);
/// A build that starts within this time of a successful request causes no check.
const ANSWER_RECENT_FOR: Duration = Duration::from_millis(250);
/// How long a check of the bucket may retry.
pub(super) const BUCKET_CHECK_DEADLINE: Duration = Duration::from_secs(4);
/// The bucket is checked only for this long after a health query or a failed bucket request, or
/// while it is failing. Requests cost money, so an idle node sends none.
const BUCKET_WATCHED_FOR: Duration = Duration::from_secs(60);

/// Reports what the bucket store last learned of the bucket's settings. Sends no request.
fn report_retention(bucket: &Bucket, health: &NodeHealth) {
    let found = bucket.retention_findings().unwrap_or_default();
    for (kind, hazard) in [
        (&kinds::BUCKET_LIFECYCLE_RULE, RetentionKind::LifecycleRule),
        (&kinds::BUCKET_VERSIONING, RetentionKind::Versioning),
    ] {
        let found = found.iter().find(|found| found.kind == hazard);
        let cause = found.map(|it| format!("{}. {}", it.what, it.remedy.trim_end_matches('.')));
        health.report(kind, cause);
    }
}

/// Reports on `bucket` until the future is dropped.
pub(super) async fn watch(bucket: Arc<Bucket>, mark: Option<NodeMark>, health: NodeHealth) {
    let mut last_check = None;
    loop {
        sleep(UPDATE_EVERY).await;
        report_retention(&bucket, &health);
        let BucketFindings { full, damaged, overdue } = bucket.findings();
        health.report(&kinds::BUCKET_FULL, full);
        health.report(&kinds::BUCKET_DAMAGED, damaged);
        health.report(&kinds::SWEEP_OVERDUE, overdue);
        let began = Instant::now();
        let is_within = |time: Option<Instant>, age| time.is_some_and(|time| time.elapsed() < age);
        let recent = bucket.recent_attempts();
        let is_failing = health.has(&kinds::BUCKET_FAILING);
        let is_watched =
            is_within(health.healthz.last_queried().max(recent.failed), BUCKET_WATCHED_FOR);
        // Only a check can clear a problem: writes succeed in a bucket that has lost its contents.
        let needs_check = is_failing || recent.has_last_write_failed();
        let last_evidence = if needs_check { last_check } else { last_check.max(recent.succeeded) };
        if (is_failing || is_watched) && !is_within(last_evidence, BUCKET_TRUSTED_FOR) {
            let (read, write) =
                tokio::join!(read_problem(&bucket, &health), write_problem(&bucket, mark));
            health.report(&kinds::BUCKET_FAILING, read.or(write));
            last_check = Some(Instant::now());
        }
        // Wakes `NodeHealth::refresh`, which waits for a round that began after its call.
        if let Some(round_began) = &health.bucket_check_began {
            round_began.send_replace(began);
        }
    }
}

async fn read_problem(bucket: &Bucket, health: &NodeHealth) -> Option<String> {
    let problem = bucket.problem(BUCKET_CHECK_DEADLINE).await;
    let mut since = lock(&health.bucket_down_since);
    *since = problem.as_ref().map(|_| since.unwrap_or_else(Instant::now));
    problem
}

/// Writes only after a write has failed. A full bucket has a finding of its own.
async fn write_problem(bucket: &Bucket, mark: Option<NodeMark>) -> Option<String> {
    let before = bucket.recent_attempts();
    let mark = mark.filter(|_| before.has_last_write_failed())?;
    let problem = bucket.write_problem(mark, BUCKET_CHECK_DEADLINE).await?;
    let after = bucket.recent_attempts();
    (after.has_last_write_failed() && after.written == before.written)
        .then(|| format!("it takes no writes: {problem}"))
}

/// Tells the breaker for clients' requests whether the bucket is down.
pub struct WatchedBucket {
    /// The node's bucket.
    pub bucket: Arc<Bucket>,
    /// Has the findings about that bucket.
    pub health: NodeHealth,
}

impl BucketState for WatchedBucket {
    fn down_since(&self) -> Option<Instant> {
        let since = (*lock(&self.health.bucket_down_since))?;
        // A bucket that is too slow for the check may still answer other requests.
        Some(since).max(self.bucket.recent_attempts().succeeded)
    }

    fn failing_writes_since(&self) -> Option<Instant> {
        self.bucket.recent_attempts().failing_writes_since()
    }

    /// A health query makes the node check the bucket for a while.
    fn watch(&self) {
        self.health.healthz.record_query();
    }

    fn has_just_answered(&self) -> bool {
        let recent = self.bucket.recent_attempts();
        recent.succeeded > recent.failed
            && recent.succeeded.is_some_and(|at| at.elapsed() < ANSWER_RECENT_FOR)
    }

    fn is_reachable(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.bucket.problem(BUCKET_CHECK_DEADLINE).await.is_none() })
    }
}

impl fmt::Debug for WatchedBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WatchedBucket({})", self.bucket)
    }
}
