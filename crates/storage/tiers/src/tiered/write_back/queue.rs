//! Admits entries to the journal and the backlog, within the limits.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::Disk;
use bbb_store::{ActionCache, ActionResult, Cas, Error, Result, TreeError, Trees};
use tokio::{sync::Notify, time::Instant};

use super::{
    backlog::{Backlog, Hold, PendingWriteBacks},
    journal::{self, Entry, Journal, Kind},
};

/// The limit on pending entries. Each takes a few hundred bytes of memory.
const MAX_WAITING: usize = 50_000;

/// How long blobs are written through after the local disk has failed to take one.
const BACKOFF: Duration = Duration::from_secs(10);

/// Settings of write-back.
#[derive(Clone, Debug)]
pub struct WriteBackSettings {
    /// The limit on the size of pending blobs, capped at half of the cache size.
    pub limit_bytes: u64,
    /// How many uploads run at once.
    pub concurrency: usize,
    /// How long uploads continue after a stop request. The rest resumes at the next start.
    pub drain: Duration,
}

impl Default for WriteBackSettings {
    fn default() -> Self {
        Self { limit_bytes: 4 << 30, concurrency: 16, drain: Duration::from_secs(8) }
    }
}

impl WriteBackSettings {
    /// For a node without `--write_back`: it only uploads the entries of a previous run.
    pub fn leftovers() -> Self {
        Self { limit_bytes: 0, ..Self::default() }
    }
}

/// The backing store of one instance, as write-back uses it.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) instance: InstanceName,
    pub(crate) cas: Arc<dyn Cas>,
    /// Stores and serves only results whose blobs are in the backing store.
    pub(crate) results: Arc<dyn ActionCache>,
    /// Reads the local cache first, so it also finds pending blobs.
    pub(crate) trees: Arc<Trees>,
}

/// All pending write-backs of a node.
pub(crate) struct Queue {
    pub(super) settings: WriteBackSettings,
    disk: Arc<Disk>,
    pub(super) journal: Arc<Journal>,
    state: Mutex<State>,
    /// Wakes the uploader when an entry is added or a claim ends.
    pub(super) changed: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) backlog: Backlog,
    /// The number and size of the blobs that are about to be added.
    claims: usize,
    claimed_bytes: u64,
    backoff_until: Option<Instant>,
    is_closing: bool,
}

/// The queue's answer to a new blob.
pub(crate) enum Claim {
    /// The blob fits.
    QueueSlot(QueueSlot),
    /// The blob is already pending.
    AlreadyPending,
    /// The blob must be written through.
    Full,
}

/// A place in the queue, given back when dropped.
pub(crate) struct QueueSlot {
    queue: Arc<Queue>,
    bytes: u64,
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        state.claimed_bytes -= self.bytes;
        state.claims -= 1;
        self.queue.changed.notify_one();
    }
}

impl Queue {
    /// Opens a disk's queue and loads the entries of the previous run.
    pub(crate) async fn open(
        mut settings: WriteBackSettings,
        disk: &Arc<Disk>,
    ) -> Result<Arc<Self>> {
        settings.limit_bytes = settings.limit_bytes.min(disk.stats().limit_bytes / 2);
        let dir = disk.queue_dir();
        let what = format!("opening {}", dir.display());
        let opened = bbb_sync::spawn_blocking(move || Journal::open(dir)).await;
        let opened = opened.map_err(io::Error::other).flatten();
        let (journal, entries) = opened.map_err(|error| Error::unavailable(what, error))?;
        let disk = Arc::clone(disk);
        let queue = Arc::new(Self {
            settings,
            disk,
            journal: Arc::new(journal),
            state: Mutex::default(),
            changed: Notify::new(),
        });
        for entry in entries {
            let hold = queue.hold_again(&entry).await?;
            queue.state().backlog.insert(entry, hold, None);
        }
        let waiting = queue.waiting();
        if waiting.blobs + waiting.results > 0 {
            tracing::info!(?waiting, "Resuming write-back of entries left by the previous run");
        }
        Ok(queue)
    }

    pub(crate) fn waiting(&self) -> PendingWriteBacks {
        self.state().backlog.waiting()
    }

    /// The given blobs that are not pending.
    pub(crate) fn without(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        let state = self.state();
        let is_absent =
            |digest: &Digest| state.backlog.find(instance, Kind::Blob, *digest).is_none();
        digests.iter().copied().filter(is_absent).collect()
    }

    /// Reserves a place for a blob that is about to enter the local cache.
    pub(crate) fn claim(self: &Arc<Self>, instance: &InstanceName, digest: Digest) -> Claim {
        let mut state = self.state();
        if state.backlog.find(instance, Kind::Blob, digest).is_some() {
            return Claim::AlreadyPending;
        }
        let bytes = digest.size_bytes();
        let taken_bytes = state.backlog.waiting().bytes + state.claimed_bytes;
        let is_backing_off = state.backoff_until.is_some_and(|until| Instant::now() < until);
        if is_backing_off
            || state.is_closing
            || state.is_full()
            || taken_bytes.saturating_add(bytes) > self.settings.limit_bytes
        {
            return Claim::Full;
        }
        state.claimed_bytes += bytes;
        state.claims += 1;
        Claim::QueueSlot(QueueSlot { queue: Arc::clone(self), bytes })
    }

    /// Adds a blob from the local cache. On return, the entry survives the end of the process.
    pub(crate) async fn add_blob(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
        room: QueueSlot,
    ) -> Result<()> {
        let blob = self.disk.local_files(instance).pin(digest, false).await?;
        let queue = Arc::clone(self);
        let instance = instance.clone();
        run(move || {
            let entry = queue.journal.entry(&instance, Kind::Blob, digest);
            queue.journal.add_blob(&entry, &*blob)?;
            let added = Some(SystemTime::now());
            if !queue.state().backlog.insert(entry.clone(), Some(Box::new(blob)), added) {
                // A concurrent put of the same blob was faster.
                queue.journal.remove(&entry);
            }
            drop(room);
            Ok(())
        })
        .await
    }

    /// Whether the queue takes results that could also be written through.
    pub(super) fn takes_results(&self) -> bool {
        let state = self.state();
        self.settings.limit_bytes > 0 && !state.is_full() && !state.is_closing
    }

    /// Adds a result. On return, the entry survives the end of the process.
    pub(super) async fn add_result(
        self: &Arc<Self>,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> Result<()> {
        let bytes = journal::encode(instance, action, result);
        if self.state().is_full() {
            let what = format!("{MAX_WAITING} write-backs are pending");
            return Err(Error::Full { size_bytes: bytes.len() as u64, what });
        }
        let room = self.disk.reserve_file(bytes.len() as u64).await?;
        let queue = Arc::clone(self);
        let instance = instance.clone();
        run(move || {
            let entry = queue.journal.entry(&instance, Kind::Result, action);
            queue.journal.add_result(&entry, &bytes)?;
            queue.state().backlog.insert(entry, Some(Box::new(room)), Some(SystemTime::now()));
            queue.changed.notify_one();
            Ok(())
        })
        .await
    }

    /// The latest pending result of an action.
    pub(super) fn pending_result(&self, instance: &InstanceName, action: Digest) -> Option<Entry> {
        self.state().backlog.find(instance, Kind::Result, action).cloned()
    }

    /// Reads a pending result; `None` if its file is damaged.
    pub(super) async fn read_result(&self, entry: &Entry) -> io::Result<Option<ActionResult>> {
        let journal = Arc::clone(&self.journal);
        let entry = entry.clone();
        bbb_sync::spawn_blocking(move || journal.result(&entry)).await?
    }

    /// Whether a result in the backing store takes precedence over this pending one.
    pub(super) fn is_stale(&self, entry: &Entry) -> bool {
        self.state().backlog.is_stale(entry, SystemTime::now())
    }

    /// The number of the latest pending blob that a result needs.
    pub(super) async fn pending_blob_of(
        &self,
        target: &Target,
        action: Digest,
        result: &ActionResult,
    ) -> Result<Option<u64>> {
        if self.waiting().blobs == 0 {
            return Ok(None);
        }
        let needed = match target.trees.closure(action, result).await {
            Ok(needed) => needed,
            Err(TreeError::Storage(Error::Missing(digest))) => vec![digest],
            Err(TreeError::Storage(error)) => return Err(error),
            // The target rejects such a result.
            Err(TreeError::Invalid { .. }) => Vec::new(),
        };
        let state = self.state();
        let pending = needed
            .iter()
            .filter_map(|digest| state.backlog.find(&target.instance, Kind::Blob, *digest));
        Ok(pending.map(|entry| entry.number).max())
    }

    /// Begins the drain: new writes go through, and every deferred entry gets another attempt.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.is_closing = true;
        state.backlog.retry_all();
    }

    /// Whether nothing is left that a drain should wait for.
    pub(crate) fn is_stalled(&self) -> bool {
        let state = self.state();
        state.claims == 0 && state.backlog.is_stalled()
    }

    /// Writes blobs through for a while, because the local cache has failed to take one.
    pub(crate) fn back_off(&self) {
        self.state().backoff_until = Some(Instant::now() + BACKOFF);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Retains the space of an entry from the previous run. Restores a blob that was evicted meanwhile.
    async fn hold_again(&self, entry: &Entry) -> Result<Hold> {
        let Entry { instance, digest, .. } = entry;
        if entry.kind == Kind::Blob {
            let files = self.disk.local_files(instance);
            if let Ok(blob) = files.pin(*digest, false).await {
                return Ok(Some(Box::new(blob)));
            }
            let restored = match crate::tiered::write::open(*digest, self.journal.path(entry)).await
            {
                Ok(source) => self.disk.cas(instance).put(*digest, source).await,
                Err(error) => Err(Error::unavailable("reading a pending write-back", error)),
            };
            match restored {
                Ok(()) => return Ok(Some(Box::new(files.pin(*digest, false).await?))),
                Err(error) => {
                    tracing::warn!(%digest, %error, "Failed to restore a pending write-back to the local cache; it stays queued for upload");
                }
            }
        }
        let reserved = match entry.kind {
            Kind::Blob => self.disk.reserve_file(digest.size_bytes()).await,
            Kind::Result => self.disk.reserve_file(self.journal.len(entry)).await,
        };
        match reserved {
            Ok(room) => Ok(Some(Box::new(room))),
            Err(error) => {
                tracing::warn!(%digest, %error, "A pending write-back does not fit in --cache_size; disk use may exceed the limit until it is uploaded");
                Ok(None)
            }
        }
    }
}

impl State {
    fn is_full(&self) -> bool {
        let PendingWriteBacks { blobs, results, .. } = self.backlog.waiting();
        blobs + results + self.claims >= MAX_WAITING
    }
}

/// Runs blocking work off the reactor.
async fn run<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = bbb_sync::spawn_blocking(work).await;
    done.map_err(|error| Error::unavailable("writing back", io::Error::other(error)))?
}
