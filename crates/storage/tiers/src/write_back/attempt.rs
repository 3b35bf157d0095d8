//! Makes one attempt to upload a pending write-back, for the upload task. Depending on the outcome,
//! the entry is then removed, retried, postponed or dropped.

use std::{io, sync::Arc};

use bbb_store::{EntryKind, Error, QueueEntry};
use bbb_sync::Budget;
use prost::Message as _;
use rustix::io::Errno;
use tokio::{sync::Semaphore, time::Instant};

use super::{
    backlog::{SET_ASIDE_AFTER, SizeClass},
    queue::{UploadTarget, WriteBackQueue},
};

/// The memory for the small entries that are being uploaded.
const SMALL_UPLOADS_BYTES: u64 = 16 << 20;

/// How many small entries are read from the disk at once. Each may take a thread and an open file.
const MAX_READS: usize = 16;

/// An entry whose file has a media error is dropped after this many failures, so that clients
/// upload it again.
const MAX_READ_FAILURES: u32 = 5;

/// The outcome of one attempt to upload an entry.
enum UploadOutcome {
    Written,
    /// A newer or equal result of the same action exists, or the entry is a replica that needs no
    /// upload any more.
    Superseded,
    /// The entry is a replica whose original is still pending on its origin, the node that accepted
    /// the write.
    LeftToOrigin,
    /// The result needs the pending blob with this number.
    Blocked(u64),
    /// The entry can never be uploaded.
    Dropped(String),
    /// The entry itself is the problem: the backing store refuses it, or its file cannot be read.
    Refused(String),
    /// The backing store failed.
    Failed(String),
}

impl From<Error> for UploadOutcome {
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

/// The backing store's health, as one attempt observed it.
pub(super) enum BackingStoreHealth {
    Up,
    /// With the entry that failed, and the error.
    Down(QueueEntry, String),
    Unknown,
}

/// The resources that all attempts share.
pub(super) struct AttemptLimits {
    /// Acquired before `memory`, and released before the upload.
    reads: Semaphore,
    memory: Budget,
}

impl Default for AttemptLimits {
    fn default() -> Self {
        Self { reads: Semaphore::new(MAX_READS), memory: Budget::new(SMALL_UPLOADS_BYTES) }
    }
}

impl WriteBackQueue {
    /// Tries to upload an entry that was taken from the backlog, then removes or requeues it.
    pub(super) async fn attempt(
        self: Arc<Self>,
        entry: QueueEntry,
        target: Arc<UploadTarget>,
        limits: Arc<AttemptLimits>,
    ) -> BackingStoreHealth {
        let mut health = BackingStoreHealth::Unknown;
        match self.write(&entry, &target, &limits).await.unwrap_or_else(UploadOutcome::from) {
            UploadOutcome::Written => {
                self.state().backlog.written += 1;
                self.remove(&entry).await;
                health = BackingStoreHealth::Up;
            }
            UploadOutcome::Superseded => self.remove(&entry).await,
            UploadOutcome::Blocked(blob) => self.state().backlog.block(&entry, blob),
            UploadOutcome::LeftToOrigin => {
                self.state()
                    .backlog
                    .postpone(&entry, Instant::now() + self.settings.replica_poll_interval);
            }
            UploadOutcome::Dropped(error) => {
                let QueueEntry { kind, digest, .. } = entry;
                tracing::error!(
                    id = "write_back_dropped", ?kind, %digest, error,
                    "Dropped a pending write-back that can never be uploaded; a client must upload or rebuild it. If this repeats, check the disk of --cache_dir"
                );
                self.state().backlog.dropped += 1;
                self.remove(&entry).await;
            }
            UploadOutcome::Refused(error) => {
                health = self.retry_later(entry, /* is_own_failure */ true, error);
            }
            UploadOutcome::Failed(error) => {
                health = self.retry_later(entry, /* is_own_failure */ false, error);
            }
        }
        health
    }

    async fn write(
        &self,
        entry: &QueueEntry,
        target: &UploadTarget,
        limits: &AttemptLimits,
    ) -> Result<UploadOutcome, Error> {
        if self.state().backlog.is_superseded(entry) {
            return Ok(UploadOutcome::Superseded);
        }
        if let Some(outcome) = self.check_replica(entry).await? {
            return Ok(outcome);
        }
        match entry.kind {
            EntryKind::Blob => self.write_blob(entry, target, limits).await,
            EntryKind::Result => self.write_result(entry, target, limits).await,
        }
    }

    /// Returns the outcome for a replica that needs no upload now; see
    /// [`replication`](super::replication).
    async fn check_replica(&self, entry: &QueueEntry) -> Result<Option<UploadOutcome>, Error> {
        let origin = self.state().backlog.origin(entry);
        let Some((origin, peers)) = origin.zip(self.peers()) else { return Ok(None) };
        // A stopping node cannot wait for the origin, so it acts as if the origin were gone.
        let is_stopping = self.state().backlog.is_stopping();
        if !is_stopping && peers.is_left_to(&origin, entry).await {
            return Ok(Some(UploadOutcome::LeftToOrigin));
        }
        // The origin may have dropped the entry as damaged, so only the bucket shows that it is
        // done. `write_result` checks that for a result.
        let is_done = entry.kind == EntryKind::Blob
            && peers.is_uploaded(&entry.instance, entry.digest).await?;
        Ok(is_done.then_some(UploadOutcome::Superseded))
    }

    async fn write_blob(
        &self,
        entry: &QueueEntry,
        target: &UploadTarget,
        limits: &AttemptLimits,
    ) -> Result<UploadOutcome, Error> {
        let mut read_permit = None;
        let _memory = if SizeClass::of(entry) == SizeClass::Small {
            read_permit = Some(limits.reads.acquire().await);
            Some(limits.memory.reserve(entry.digest.size_bytes()).await)
        } else {
            None
        };
        let source = match self.store.read_blob(entry).await {
            Ok(source) => source,
            Err(error) => return Ok(self.unreadable(entry, &error)),
        };
        drop(read_permit);
        match target.cas.put(entry.digest, source).await {
            Err(Error::Interrupted { source, .. }) => Ok(self.unreadable(entry, &source)),
            put => put.map(|()| UploadOutcome::Written),
        }
    }

    async fn write_result(
        &self,
        entry: &QueueEntry,
        target: &UploadTarget,
        limits: &AttemptLimits,
    ) -> Result<UploadOutcome, Error> {
        let read_permit = limits.reads.acquire().await;
        let result = match self.store.read_result(entry).await {
            Ok(Some(result)) => result,
            Ok(None) => return Ok(UploadOutcome::Dropped("wrong checksum".to_owned())),
            Err(error) => return Ok(self.unreadable(entry, &error)),
        };
        let number = Some(entry.number);
        if let Some(blob) = self.pending_blob_of(target, entry.digest, &result, number).await? {
            return Ok(UploadOutcome::Blocked(blob));
        }
        // A message takes about twice its length in memory.
        let _memory = limits.memory.reserve(2 * result.encoded_len() as u64).await;
        drop(read_permit);
        // Skip the upload if the bucket has an equal or newer result.
        if let Some(age) = self.pending_age(entry)
            && let Some(stored) = target.results.get(entry.digest).await?
            && (*stored == result || age.is_overridden(&result, &stored))
        {
            tracing::debug!(action = %entry.digest, "Discarded a stale write-back; the bucket has a result");
            return Ok(UploadOutcome::Superseded);
        }
        target.results.put(entry.digest, result).await.map(|()| UploadOutcome::Written)
    }

    /// Classifies an error in reading an entry's file. The entry was acknowledged, so transient
    /// errors are retried.
    fn unreadable(&self, entry: &QueueEntry, error: &io::Error) -> UploadOutcome {
        let is_gone =
            matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof);
        let is_media_error = matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
            || is_corrupt_metadata(error);
        let error = format!("cannot read the local file: {error}");
        if is_gone || is_media_error && self.state().backlog.failures(entry) >= MAX_READ_FAILURES {
            UploadOutcome::Dropped(error)
        } else {
            UploadOutcome::Refused(error)
        }
    }

    /// Requeues a failed entry. `is_own_failure` says that the entry is known to be the cause,
    /// rather than an outage.
    fn retry_later(
        &self,
        entry: QueueEntry,
        is_own_failure: bool,
        error: String,
    ) -> BackingStoreHealth {
        let QueueEntry { kind, digest, .. } = entry;
        let own_failures = self.state().backlog.fail(&entry, is_own_failure, Instant::now());
        let Some(failures) = own_failures else {
            // Nothing shows that the entry is at fault, so the bucket may be down.
            return BackingStoreHealth::Down(entry, error);
        };
        if failures == SET_ASIDE_AFTER {
            tracing::error!(
                id = "write_back_set_aside",
                ?kind, %digest, error, file = %self.store.location(&entry),
                "Write-back keeps failing; the entry is set aside and exists only on this node. Fix the cause, or delete the file to give it up"
            );
        } else {
            tracing::debug!(?kind, %digest, error, failures, "Write-back failed; retrying the entry later");
        }
        BackingStoreHealth::Unknown
    }

    async fn remove(&self, entry: &QueueEntry) {
        // Delete the file before the backlog releases a newer result of the same action. Otherwise
        // a crash could leave only the older result in the queue.
        self.store.remove(entry).await;
        // The entry's space in the store is released outside the lock.
        let _space = self.state().backlog.remove(entry);
        self.removed.notify_waiters();
    }
}

#[cfg(target_os = "linux")]
fn is_corrupt_metadata(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::UCLEAN)
}

#[cfg(not(target_os = "linux"))]
fn is_corrupt_metadata(_: &io::Error) -> bool {
    false
}
