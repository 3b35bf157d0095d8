//! The task that uploads pending write-backs.
//!
//! Small entries are gathered until the next *flush* and then put concurrently, so that a backing
//! store with group commit writes them as one object. A result whose blobs are in one flush goes
//! with the next. Flushes are aligned to the wall clock, so that a result reaches its owner just as
//! the owner flushes, and joins the same object.
//!
//! A failure that may be an outage of the bucket pauses all uploads. An entry that fails while
//! others succeed is retried alone. After a few such failures it stays in the queue, but a stopping
//! node no longer waits for it.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bbb_digest::InstanceName;
use bbb_lifecycle::Stop;
use bbb_store::QueueEntry;
use bbb_sync::{Backoff, wall_clock};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

use super::{
    attempt::{AttemptLimits, BackingStoreHealth},
    backlog::SizeClass,
    queue::{UploadTarget, WriteBackQueue},
};

/// The number of concurrent small uploads. A batch of this size is flushed early.
const MAX_SMALL_UPLOADS: usize = 1024;

/// The pause of all uploads after a failure that may be an outage.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// How long a stopping node waits for the next success when only entries that keep failing are
/// left.
const LAST_TRY_TIMEOUT: Duration = Duration::from_secs(2);

impl WriteBackQueue {
    /// Uploads entries until a stop is requested, and then drains the queue.
    pub(crate) async fn run(
        self: Arc<Self>,
        target: impl Fn(&InstanceName) -> UploadTarget + Send + Sync + 'static,
        stop: Stop,
    ) {
        let limits = Arc::new(AttemptLimits::default());
        let mut small = FuturesUnordered::new();
        let mut large = FuturesUnordered::new();
        let mut backoff = OutageBackoff::new();
        let mut flush_at = None;
        let mut last_target: Option<Arc<UploadTarget>> = None;
        // Set once a stop is requested.
        let mut drain_deadline: Option<Instant> = None;
        loop {
            let now = Instant::now();
            flush_at = self.release_due_entries(flush_at, now);
            let OutageBackoff { pauses, paused_until, last_progress } = backoff;
            let is_paused = now < paused_until;
            let large_limit = self.settings.concurrency;
            // A few attempts are enough to learn whether an outage is over.
            let small_limit = if pauses == 0 { MAX_SMALL_UPLOADS } else { large_limit };
            for (class, running, limit) in [
                (SizeClass::Small, &mut small, small_limit),
                (SizeClass::Large, &mut large, large_limit),
            ] {
                while !is_paused
                    && running.len() < limit
                    && let Some(entry) = self.take(class)
                {
                    last_target.take_if(|last| last.instance != entry.instance);
                    let target = last_target.get_or_insert_with(|| target(&entry.instance).into());
                    let target = Arc::clone(target);
                    running.push(Arc::clone(&self).attempt(entry, target, Arc::clone(&limits)));
                }
            }
            let mut stop_at = drain_deadline;
            if drain_deadline.is_some() && self.has_nothing_to_drain() {
                if small.is_empty() && large.is_empty() {
                    break;
                }
                stop_at = stop_at.min(Some(last_progress + LAST_TRY_TIMEOUT));
            }
            let next_retry = self.state().backlog.next_retry();
            let wake_at = if is_paused {
                Some(paused_until)
            } else {
                next_retry.into_iter().chain(flush_at).min()
            };
            let health = tokio::select! {
                biased;
                () = stop.requested(), if drain_deadline.is_none() => {
                    self.close();
                    backoff = OutageBackoff { pauses, ..OutageBackoff::new() };
                    drain_deadline = Some(Instant::now() + self.settings.drain);
                    continue;
                }
                () = sleep_until(stop_at.unwrap_or(now)), if stop_at.is_some() => break,
                Some(health) = large.next() => health,
                Some(health) = small.next() => health,
                () = self.changed.notified() => continue,
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => continue,
            };
            backoff.record(health);
            // Small uploads end in large numbers, and need only one turn of this loop.
            while let Some(health) = small.next().now_or_never().flatten() {
                backoff.record(health);
            }
        }
        self.warn_of_leftovers();
    }

    /// Makes due retries ready for upload, and flushes if it is time. `flush_at` is the planned
    /// time of the next flush. Returns its new value, or `None` if no entry waits for a flush.
    fn release_due_entries(&self, flush_at: Option<Instant>, now: Instant) -> Option<Instant> {
        let mut state = self.state();
        state.backlog.release_due(now);
        let gathered = state.backlog.gathered();
        if gathered == 0 {
            return None;
        }
        let flush_at = flush_at.unwrap_or_else(|| now + until_multiple(self.settings.flush_every));
        if now < flush_at && gathered < MAX_SMALL_UPLOADS && !state.must_flush_now(&self.settings) {
            return Some(flush_at);
        }
        state.backlog.flush();
        None
    }

    fn take(&self, class: SizeClass) -> Option<QueueEntry> {
        self.state().backlog.take(class)
    }

    fn warn_of_leftovers(&self) {
        let pending = self.pending_counts();
        if pending.blobs + pending.results > 0 {
            tracing::warn!(
                id = "write_backs_pending",
                ?pending,
                "Stopping with pending write-backs; they resume at the next start with this --cache_dir. Keep the disk until then, and raise --drain_timeout"
            );
        }
    }
}

/// The backoff state that pauses all uploads during an outage.
#[derive(Clone, Copy)]
struct OutageBackoff {
    /// The number of pauses since the last success.
    pauses: u32,
    paused_until: Instant,
    last_progress: Instant,
}

impl OutageBackoff {
    fn new() -> Self {
        let now = Instant::now();
        Self { pauses: 0, paused_until: now, last_progress: now }
    }

    fn record(&mut self, health: BackingStoreHealth) {
        match health {
            BackingStoreHealth::Up => *self = Self::new(),
            // Uploads that fail together lengthen the pause once, and are logged once.
            BackingStoreHealth::Down(QueueEntry { kind, digest, .. }, error)
                if self.paused_until <= Instant::now() =>
            {
                tracing::warn!(
                    id = "write_back_failed", ?kind, %digest, error,
                    "Write-back failed; pausing uploads, then retrying. Fix the bucket, and keep this node's --cache_dir until then"
                );
                self.paused_until = Instant::now() + PAUSE.jittered(self.pauses);
                self.pauses += 1;
            }
            BackingStoreHealth::Down(..) | BackingStoreHealth::Unknown => {}
        }
    }
}

/// The time until the wall clock shows the next multiple of `interval`.
fn until_multiple(interval: Duration) -> Duration {
    let now = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    let past_nanos = now.as_nanos().checked_rem(interval.as_nanos()).unwrap_or(0);
    interval.saturating_sub(Duration::from_nanos(past_nanos as u64))
}
