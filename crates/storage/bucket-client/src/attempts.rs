//! Records the outcome and latency of every request to the bucket, including retries. That feeds
//! the metrics, the health check, and the detection of a full bucket.

use std::{sync::Mutex, time::Duration};

use bbb_metrics::{Counters, Histograms, REQUEST_SECONDS, Scrape, counters, histograms};
use bbb_sync::lock;
use tokio::{sync::watch, time::Instant};

/// The mean latency follows about this many of the latest attempts.
const RECENT_ATTEMPTS: u32 = 20;

/// How long a bucket counts as full after it has refused a write, even if smaller writes succeed
/// meanwhile.
const FULL_FOR: Duration = Duration::from_secs(30);

/// Writes count as failing once all of them have failed for this long, which is longer than a usual
/// burst of errors.
const WRITES_FAIL_AFTER: Duration = Duration::from_secs(3);
/// How long they count as failing after the last failure. It is longer than the pause between two
/// attempts.
const WRITES_FAIL_FOR: Duration = Duration::from_secs(10);

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptOutcome {
    Ok,
    /// The bucket gave an ordinary negative response. The string is the metric's `code` label.
    Declined(&'static str),
    /// The request failed. The string is the metric's `code` label.
    Failed(&'static str),
    /// The bucket has no space for a write of this size.
    Full {
        body_bytes: u64,
    },
}

/// A summary of the latest requests, for the health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentAttempts {
    /// When a request last succeeded.
    pub succeeded: Option<Instant>,
    /// When a request last failed or was refused.
    pub failed: Option<Instant>,
    /// The moving average of request latency.
    pub latency: Option<Duration>,
    /// When a write last succeeded.
    pub written: Option<Instant>,
    /// When a write was last refused for lack of space.
    full: Option<Instant>,
    /// The first and the last of the writes that have failed in a row.
    failed_writes: Option<(Instant, Instant)>,
}

impl RecentAttempts {
    /// Whether the latest write failed for another reason than a lack of space.
    pub const fn has_last_write_failed(&self) -> bool {
        self.failed_writes.is_some()
    }

    /// Since when the bucket has been failing all writes, if it has. Reads may still work.
    pub fn failing_writes_since(&self) -> Option<Instant> {
        let (first, last) = self.failed_writes?;
        (last - first >= WRITES_FAIL_AFTER && last.elapsed() < WRITES_FAIL_FOR).then_some(first)
    }
}

/// The outcomes and durations of all attempts.
#[derive(Debug)]
pub struct Attempts {
    by_code: Counters,
    seconds: Histograms,
    recent: Mutex<RecentAttempts>,
    /// The size of the largest write that was refused for lack of space since
    /// [`Self::forget_refusals`].
    refused_bytes: watch::Sender<Option<u64>>,
}

impl Default for Attempts {
    fn default() -> Self {
        Self {
            by_code: counters(
                "bbb_bucket_requests_total",
                "Requests to the bucket for the cache, retries included.",
                &["op", "code"],
            ),
            seconds: histograms(
                "bbb_bucket_request_seconds",
                "Duration of requests to the bucket, with the wait for a free connection.",
                &["op"],
                &REQUEST_SECONDS,
            ),
            recent: Mutex::default(),
            refused_bytes: watch::Sender::default(),
        }
    }
}

impl Attempts {
    pub(super) fn record(&self, op: &'static str, began: Instant, outcome: AttemptOutcome) {
        let now = Instant::now();
        let took = now - began;
        let code = match outcome {
            AttemptOutcome::Ok => "ok",
            AttemptOutcome::Full { .. } => "full",
            AttemptOutcome::Declined(code) | AttemptOutcome::Failed(code) => code,
        };
        self.by_code.with_label_values(&[op, code]).inc();
        self.seconds.with_label_values(&[op]).observe(took.as_secs_f64());
        let mut recent = lock(&self.recent);
        let mean = recent.latency.unwrap_or(took);
        recent.latency = Some((mean * (RECENT_ATTEMPTS - 1) + took) / RECENT_ATTEMPTS);
        match outcome {
            AttemptOutcome::Ok => recent.succeeded = Some(now),
            AttemptOutcome::Declined(_) => {}
            AttemptOutcome::Failed(_) | AttemptOutcome::Full { .. } => recent.failed = Some(now),
        }
        match outcome {
            AttemptOutcome::Ok if op == "put" => recent.written = Some(now),
            AttemptOutcome::Full { body_bytes } => {
                recent.full = Some(now);
                self.refused_bytes.send_modify(|bytes| *bytes = (*bytes).max(Some(body_bytes)));
            }
            _ => {}
        }
        if matches!(op, "put" | "part") {
            let first = recent.failed_writes.map_or(now, |(first, _)| first);
            recent.failed_writes =
                matches!(outcome, AttemptOutcome::Failed(_)).then_some((first, now));
        }
    }

    /// Whether a write was refused for lack of space, lately or since the last one succeeded.
    pub fn is_full(&self) -> bool {
        let RecentAttempts { written, full, .. } = self.recent();
        full > written || full.is_some_and(|at| at.elapsed() < FULL_FOR)
    }

    /// Waits until a write has been refused for lack of space.
    pub async fn wait_for_refusal(&self) {
        let mut refused_bytes = self.refused_bytes.subscribe();
        let _never_closed = refused_bytes.wait_for(Option::is_some).await;
    }

    /// The size of the largest write that was refused for lack of space, or 0.
    pub fn refused_bytes(&self) -> u64 {
        self.refused_bytes.borrow().unwrap_or(0)
    }

    /// Resets [`Self::refused_bytes`], so that [`Self::wait_for_refusal`] waits again.
    pub fn forget_refusals(&self) {
        self.refused_bytes.send_replace(None);
    }

    /// A summary of the latest attempts.
    pub fn recent(&self) -> RecentAttempts {
        *lock(&self.recent)
    }

    /// Adds the metrics to a scrape.
    pub fn add_to(&self, scrape: &mut Scrape) {
        // `rate()` misses the first increase of a series that did not exist before, so the error
        // series are created at zero.
        for op in ["get", "head", "put"] {
            for code in ["full", "no_bucket", "refused", "throttled", "fault"] {
                self.by_code.with_label_values(&[op, code]);
            }
        }
        scrape.add(&self.by_code);
        scrape.add(&self.seconds);
    }
}
