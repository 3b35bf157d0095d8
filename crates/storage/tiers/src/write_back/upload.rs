//! The task that uploads pending write-backs.
//!
//! A failure that may be an outage of the bucket pauses all uploads. An entry that fails while others succeed is
//! retried alone, and after [`SET_ASIDE_AFTER`] such failures it is *set aside*: it stays in the queue, but a
//! stopping node does not wait for it. The queue is *stalled* if only such entries, and those that need them, are left.

use std::{io, sync::Arc, time::Duration};

use bbb_digest::InstanceName;
use bbb_lifecycle::Stop;
use bbb_store::{EntryKind, Error, QueueEntry};
use bbb_sync::Backoff;
use futures::{StreamExt as _, stream::FuturesUnordered};
use rustix::io::Errno;
use tokio::time::{Instant, sleep_until};

use super::{
    backlog::SET_ASIDE_AFTER,
    queue::{UploadTarget, WriteBackQueue},
};

/// The pause of all uploads after a failure that may be an outage.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// How long a stopping node waits for the next success when only set-aside entries are left.
const LAST_TRY: Duration = Duration::from_secs(2);

/// An entry whose file has a media error is dropped after this many failures, so that clients upload it again.
const MAX_READ_FAILURES: u32 = 5;

/// The outcome of one attempt to upload an entry.
enum Outcome {
    Written,
    /// Another result of the same action takes precedence.
    Superseded,
    /// The result needs the pending blob with this number.
    Blocked(u64),
    /// The entry can never be uploaded.
    Dropped(String),
    /// The entry itself is the problem: the backing store refuses it, or its file cannot be read.
    Refused(String),
    /// The backing store failed.
    Failed(String),
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable { source, .. }
                if source.kind() == io::ErrorKind::PermissionDenied =>
            {
                Self::Refused(source.to_string())
            }
            Error::Unavailable { what, source } => Self::Failed(format!("{what}: {source}")),
            Error::Full { .. } => Self::Failed(error.to_string()),
            _ => Self::Dropped(error.to_string()),
        }
    }
}

/// What an attempt says about the backing store.
enum Health {
    Up,
    Down,
    Unknown,
}

impl WriteBackQueue {
    /// Uploads entries until a stop is requested, and then drains the queue.
    pub(crate) async fn run(
        self: Arc<Self>,
        target: impl Fn(&InstanceName) -> UploadTarget + Send + Sync + 'static,
        stop: Stop,
    ) {
        let mut running = FuturesUnordered::new();
        let mut pauses = 0;
        let mut paused_until = Instant::now();
        let mut last_progress = Instant::now();
        // Set once a stop is requested.
        let mut drain_deadline: Option<Instant> = None;
        loop {
            let now = Instant::now();
            let is_paused = now < paused_until;
            while !is_paused
                && running.len() < self.settings.concurrency
                && let Some(entry) = self.take(now)
            {
                let target = target(&entry.instance);
                running.push(Arc::clone(&self).attempt(entry, target));
            }
            let mut stop_at = drain_deadline;
            if drain_deadline.is_some() && self.is_stalled() {
                if running.is_empty() {
                    break;
                }
                stop_at = stop_at.min(Some(last_progress + LAST_TRY));
            }
            let wake_at =
                if is_paused { Some(paused_until) } else { self.state().backlog.next_retry() };
            let has_capacity = running.len() < self.settings.concurrency;
            tokio::select! {
                biased;
                () = stop.requested(), if drain_deadline.is_none() => {
                    self.close();
                    last_progress = Instant::now();
                    paused_until = last_progress;
                    drain_deadline = Some(last_progress + self.settings.drain);
                }
                () = sleep_until(stop_at.unwrap_or(now)), if stop_at.is_some() => break,
                Some(health) = running.next() => match health {
                    Health::Up => {
                        pauses = 0;
                        last_progress = Instant::now();
                        paused_until = last_progress;
                    }
                    // Uploads that fail together lengthen the pause once.
                    Health::Down if paused_until <= Instant::now() => {
                        paused_until = Instant::now() + PAUSE.jittered(pauses);
                        pauses += 1;
                    }
                    Health::Down | Health::Unknown => {}
                },
                () = self.changed.notified() => {}
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() && has_capacity => {}
            }
        }
        let pending = self.waiting();
        if pending.blobs + pending.results > 0 {
            tracing::warn!(
                ?pending,
                "Stopping with pending write-backs; they resume at the next start with this --cache_dir"
            );
        }
    }

    fn take(&self, now: Instant) -> Option<QueueEntry> {
        self.state().backlog.take(now)
    }

    async fn attempt(self: Arc<Self>, entry: QueueEntry, target: UploadTarget) -> Health {
        let outcome = match entry.kind {
            EntryKind::Blob => self.write_blob(&entry, &target).await,
            EntryKind::Result => self.write_result(&entry, &target).await,
        };
        match outcome.unwrap_or_else(Outcome::from) {
            Outcome::Written => {
                self.state().backlog.written += 1;
                self.remove(entry).await;
                return Health::Up;
            }
            Outcome::Superseded => self.remove(entry).await,
            Outcome::Blocked(blob) => self.state().backlog.block(&entry, blob),
            Outcome::Dropped(error) => {
                let QueueEntry { kind, digest, .. } = entry;
                tracing::error!(?kind, %digest, error, "Dropped a pending write-back that can never be uploaded; a client must upload or rebuild it");
                self.state().backlog.dropped += 1;
                self.remove(entry).await;
            }
            Outcome::Refused(error) => {
                return self.retry_later(&entry, /* is_own_failure */ true, &error);
            }
            Outcome::Failed(error) => {
                return self.retry_later(&entry, /* is_own_failure */ false, &error);
            }
        }
        Health::Unknown
    }

    async fn write_blob(
        &self,
        entry: &QueueEntry,
        target: &UploadTarget,
    ) -> Result<Outcome, Error> {
        let source = match self.store.read_blob(entry).await {
            Ok(source) => source,
            Err(error) => return Ok(self.unreadable(entry, &error)),
        };
        match target.cas.put(entry.digest, source).await {
            Err(Error::Interrupted { source, .. }) => Ok(self.unreadable(entry, &source)),
            put => put.map(|()| Outcome::Written),
        }
    }

    async fn write_result(
        &self,
        entry: &QueueEntry,
        target: &UploadTarget,
    ) -> Result<Outcome, Error> {
        if self.state().backlog.is_superseded(entry) {
            return Ok(Outcome::Superseded);
        }
        let result = match self.store.read_result(entry).await {
            Ok(Some(result)) => result,
            Ok(None) => return Ok(Outcome::Dropped("wrong checksum".to_owned())),
            Err(error) => return Ok(self.unreadable(entry, &error)),
        };
        if let Some(blob) = self.pending_blob_of(target, entry.digest, &result).await? {
            return Ok(Outcome::Blocked(blob));
        }
        // A result that has waited long, or over a restart, must not replace a newer one.
        if self.is_stale(entry) && target.results.get(entry.digest).await?.is_some() {
            tracing::debug!(action = %entry.digest, "Discarded a stale write-back; the bucket has a result");
            return Ok(Outcome::Superseded);
        }
        target.results.put(entry.digest, result).await.map(|()| Outcome::Written)
    }

    /// Classifies an error in reading an entry's file. The entry was acknowledged, so errors that may pass are retried.
    fn unreadable(&self, entry: &QueueEntry, error: &io::Error) -> Outcome {
        let is_gone =
            matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof);
        let is_media_error =
            matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG));
        let error = format!("cannot read the local file: {error}");
        if is_gone || is_media_error && self.state().backlog.failures(entry) >= MAX_READ_FAILURES {
            Outcome::Dropped(error)
        } else {
            Outcome::Refused(error)
        }
    }

    fn retry_later(&self, entry: &QueueEntry, is_own_failure: bool, error: &str) -> Health {
        let QueueEntry { kind, digest, .. } = entry;
        let own_failures = self.state().backlog.fail(entry, is_own_failure, Instant::now());
        let Some(failures) = own_failures else {
            // Nothing shows that the entry is at fault, so the bucket may be down.
            tracing::warn!(?kind, %digest, error, "Write-back failed; pausing uploads, then retrying");
            return Health::Down;
        };
        if failures == SET_ASIDE_AFTER {
            tracing::error!(
                ?kind, %digest, error, file = %self.store.location(entry),
                "Write-back keeps failing; the entry is set aside and exists only on this node. Fix the cause, or delete the file to give it up"
            );
        } else {
            tracing::debug!(?kind, %digest, error, failures, "Write-back failed; retrying the entry later");
        }
        Health::Unknown
    }

    async fn remove(&self, entry: QueueEntry) {
        // The stored entry goes first, so that a crash cannot leave an older result without the newer one.
        self.store.remove(&entry).await;
        // The entry's space in the store is released outside the lock.
        let _space = self.state().backlog.remove(&entry);
    }
}
