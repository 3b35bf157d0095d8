//! Admission to the write-back queue. An entry within the limits is persisted in the `QueueStore`
//! on disk, and added to the [`Backlog`], which orders uploads in memory. The caller writes any
//! other entry through to the backing store.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    ActionCache, ActionResult, Cas, EntryKind, Error, QueueEntry, QueueStore, Result, TreeError,
    Trees,
};
use bbb_sync::wall_clock;
use prost::Message as _;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    backlog::{Arrival, Backlog, PendingWriteBacks},
    pending_since::PendingAge,
    replication::{Replica, ReplicaAvailability, ReplicaOrigin, ReplicaPeers},
};

/// The limit on pending entries. Each takes a few hundred bytes of memory.
pub(crate) const MAX_WAITING: usize = 50_000;

/// How long blobs are written through after the local disk has failed to take one.
const BLOBS_SUSPENDED_FOR: Duration = Duration::from_secs(10);

/// How long a call waits for the uploader.
const MAX_UPLOAD_WAIT: Duration = Duration::from_secs(60);

/// Settings of write-back.
#[derive(Clone, Debug)]
pub struct WriteBackSettings {
    /// The limit on the size of pending blobs, capped at half of the cache size.
    pub limit_bytes: u64,
    /// How many large blobs are uploaded at once; while the backing store fails, also how many
    /// small entries.
    pub concurrency: usize,
    /// The interval at which small entries are uploaded as one batch, a flush. With zero, each is
    /// uploaded at once.
    pub flush_every: Duration,
    /// The interval at which a node asks a replica's origin, the node that sent it, whether the
    /// entry is still pending. It must be the same on all nodes, and should allow for two flushes:
    /// one for a result's blobs and one for the result.
    pub replica_poll_interval: Duration,
    /// Whether a replica is acknowledged only when it would survive a power loss.
    pub syncs_replicas: bool,
    /// How long uploads continue after a stop request. The rest resumes at the next start.
    pub drain: Duration,
}

impl Default for WriteBackSettings {
    fn default() -> Self {
        Self {
            limit_bytes: 4 << 30,
            concurrency: 16,
            flush_every: Duration::from_secs(2),
            replica_poll_interval: Duration::from_secs(5),
            syncs_replicas: false,
            drain: Duration::from_secs(8),
        }
    }
}

impl WriteBackSettings {
    /// For a node without `--write_back`: it only uploads the entries of a previous process.
    pub fn leftovers() -> Self {
        Self { limit_bytes: 0, ..Self::default() }
    }
}

/// The backing store of one instance, as write-back uses it.
#[derive(Clone)]
pub(crate) struct UploadTarget {
    pub(crate) instance: InstanceName,
    pub(crate) cas: Arc<dyn Cas>,
    /// Does not check that a result's blobs exist. Each read of a client does.
    pub(crate) results: Arc<dyn ActionCache>,
    /// Reads the local cache first, so it also finds pending blobs.
    pub(crate) trees: Arc<Trees>,
}

/// All pending write-backs of a node.
pub struct WriteBackQueue {
    pub(super) settings: WriteBackSettings,
    pub(super) store: Arc<dyn QueueStore>,
    state: Mutex<QueueState>,
    /// Wakes the uploader when an entry is added or a reserved slot is released.
    pub(super) changed: Notify,
    /// Wakes the calls that wait for an upload.
    pub(super) removed: Notify,
    /// Weak, because the implementation refers back to this queue.
    pub(super) peers: OnceLock<Weak<dyn ReplicaPeers>>,
}

#[derive(Default)]
pub(super) struct QueueState {
    pub(super) backlog: Backlog,
    /// The number and size of the blobs that are about to be added.
    reserved_slots: usize,
    reserved_bytes: u64,
    blobs_suspended_until: Option<Instant>,
    is_closing: bool,
    /// How many calls wait for an upload.
    upload_waiters: usize,
}

/// The outcome of admitting a blob to the queue.
pub(crate) enum Admission {
    /// The blob fits.
    QueueSlot(QueueSlot),
    /// The blob is already pending.
    AlreadyPending,
    /// The blob must be written through.
    Full,
}

/// A slot in the queue, released when dropped.
pub(crate) struct QueueSlot {
    queue: Arc<WriteBackQueue>,
    bytes: u64,
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        state.reserved_bytes -= self.bytes;
        state.reserved_slots -= 1;
        self.queue.changed.notify_one();
    }
}

/// Counts a call that waits for the uploader, until dropped.
struct UploadWaiter<'a>(&'a WriteBackQueue);

impl<'a> UploadWaiter<'a> {
    fn new(queue: &'a WriteBackQueue) -> Self {
        queue.state().upload_waiters += 1;
        queue.changed.notify_one();
        Self(queue)
    }
}

impl Drop for UploadWaiter<'_> {
    fn drop(&mut self) {
        self.0.state().upload_waiters -= 1;
    }
}

impl WriteBackQueue {
    /// Resumes the entries that the previous process left in `store`. Call it right after opening
    /// the disk. Returns `None` for [`WriteBackSettings::leftovers`] if there are none.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the store fails.
    pub async fn open(
        mut settings: WriteBackSettings,
        store: Arc<dyn QueueStore>,
    ) -> Result<Option<Arc<Self>>> {
        let leftovers = store.resume().await?;
        if settings.limit_bytes == 0 && leftovers.is_empty() {
            return Ok(None);
        }
        settings.limit_bytes = settings.limit_bytes.min(store.limit_bytes() / 2);
        let mut state = QueueState::default();
        for (entry, space) in leftovers {
            state.backlog.insert(entry, space, Arrival::Leftover);
        }
        let waiting = state.backlog.pending_counts();
        if waiting.blobs + waiting.results > 0 {
            tracing::info!(?waiting, "Resuming write-back of entries left by the previous run");
        }
        Ok(Some(Arc::new(Self {
            settings,
            store,
            state: state.into(),
            changed: Notify::new(),
            removed: Notify::new(),
            peers: OnceLock::new(),
        })))
    }

    pub(crate) fn pending_counts(&self) -> PendingWriteBacks {
        self.state().backlog.pending_counts()
    }

    /// Splits blobs into those that are pending and the others.
    pub(super) fn partition_pending(
        &self,
        instance: &InstanceName,
        digests: &[Digest],
    ) -> (Vec<Digest>, Vec<Digest>) {
        let backlog = &self.state().backlog;
        digests
            .iter()
            .partition(|digest| backlog.find(instance, EntryKind::Blob, **digest).is_some())
    }

    /// Reserves a slot for a blob that is about to enter the local cache.
    pub(crate) fn reserve_slot(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
    ) -> Admission {
        let mut state = self.state();
        if state.backlog.find(instance, EntryKind::Blob, digest).is_some() {
            return Admission::AlreadyPending;
        }
        let bytes = digest.size_bytes();
        let taken_bytes = state.backlog.pending_counts().bytes + state.reserved_bytes;
        let is_suspended = state.blobs_suspended_until.is_some_and(|until| Instant::now() < until);
        if is_suspended
            || state.is_closing
            || state.is_full()
            || taken_bytes.saturating_add(bytes) > self.settings.limit_bytes
        {
            return Admission::Full;
        }
        state.reserved_bytes += bytes;
        state.reserved_slots += 1;
        Admission::QueueSlot(QueueSlot { queue: Arc::clone(self), bytes })
    }

    /// Adds a blob from the local cache, as a replica if it has an `origin`. On return, the entry
    /// survives the end of the process.
    pub(crate) async fn add_blob(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
        origin: Option<ReplicaOrigin>,
        slot: QueueSlot,
    ) -> Result<()> {
        let queue = Arc::clone(self);
        let added = move |entry, space| {
            // A concurrent put of the same blob may have been faster.
            let is_new = queue.state().backlog.insert(entry, space, queue.arrival(origin));
            drop(slot);
            is_new
        };
        self.store.add_blob(instance, digest, Box::new(added)).await
    }

    /// Whether write-back is on, and the queue is open and not full. Otherwise a result is queued
    /// only if it must not overtake a pending entry.
    pub(super) fn takes_results(&self) -> bool {
        let state = self.state();
        self.settings.limit_bytes > 0 && !state.is_full() && !state.is_closing
    }

    /// Adds a result, as a replica if it has an `origin`. On return, the entry survives the end of
    /// the process.
    pub(super) async fn add_result(
        self: &Arc<Self>,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        origin: Option<ReplicaOrigin>,
    ) -> Result<()> {
        if self.state().is_full() {
            let what = format!("{MAX_WAITING} write-backs are pending");
            return Err(Error::Full { size_bytes: result.encoded_len() as u64, what });
        }
        let queue = Arc::clone(self);
        let added = move |entry, space| {
            let is_new = queue.state().backlog.insert(entry, space, queue.arrival(origin));
            queue.changed.notify_one();
            is_new
        };
        self.store.add_result(instance, action, result, Box::new(added)).await
    }

    fn arrival(&self, origin: Option<ReplicaOrigin>) -> Arrival {
        let at = wall_clock();
        let due = Instant::now() + self.settings.replica_poll_interval;
        origin.map_or(Arrival::Written(at), |origin| Arrival::Replicated { at, origin, due })
    }

    /// Waits until this node has no entry of its own for `digest` left to upload. Uploads skip the
    /// flush delay meanwhile.
    pub(super) async fn until_uploaded(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> io::Result<()> {
        let mut waiter = None;
        let is_pending = || {
            let backlog = &self.state().backlog;
            let entry = backlog.find(instance, kind, digest);
            entry.is_some_and(|entry| backlog.origin(entry).is_none())
        };
        let uploaded = async {
            loop {
                let removed = self.removed.notified();
                if !is_pending() {
                    return;
                }
                waiter.get_or_insert_with(|| UploadWaiter::new(self));
                removed.await;
            }
        };
        Ok(timeout(MAX_UPLOAD_WAIT, uploaded).await?)
    }

    /// The latest pending result of an action.
    pub(super) fn pending_result(
        &self,
        instance: &InstanceName,
        action: Digest,
    ) -> Option<QueueEntry> {
        self.state().backlog.find(instance, EntryKind::Result, action).cloned()
    }

    /// How long an entry has waited; `None` if it has left the queue.
    pub(super) fn pending_age(&self, entry: &QueueEntry) -> Option<PendingAge> {
        self.state().backlog.pending_age(entry, wall_clock())
    }

    /// The queue entry number of the latest pending blob that a result needs; `None` if it needs no
    /// pending blob.
    ///
    /// If its output folders have too many files to list, the result counts as needing every blob
    /// that came before it. `number` is its own, or `None` if it is not in the queue yet.
    pub(super) async fn pending_blob_of(
        &self,
        target: &UploadTarget,
        action: Digest,
        result: &ActionResult,
        number: Option<u64>,
    ) -> Result<Option<u64>> {
        if self.pending_counts().blobs == 0 {
            return Ok(None);
        }
        let needed = match target.trees.referenced_blobs(action, result).await {
            Ok(needed) => needed,
            Err(TreeError::Storage(Error::Missing(digest))) => vec![digest],
            Err(TreeError::Storage(Error::Full { .. })) => {
                let before = number.unwrap_or(u64::MAX);
                return Ok(self.state().backlog.last_blob_before(&target.instance, before));
            }
            Err(TreeError::Storage(error)) => return Err(error),
            // No client is served such a result.
            Err(TreeError::Invalid { .. }) => Vec::new(),
        };
        let state = self.state();
        let pending = needed
            .iter()
            .filter_map(|digest| state.backlog.find(&target.instance, EntryKind::Blob, *digest));
        Ok(pending.map(|entry| entry.number).max())
    }

    /// The other nodes; `None` outside a cluster.
    pub(super) fn peers(&self) -> Option<Arc<dyn ReplicaPeers>> {
        self.peers.get().and_then(Weak::upgrade)
    }

    pub(super) fn replica_availability(&self) -> ReplicaAvailability {
        self.peers().map_or(ReplicaAvailability::Alone, |peers| peers.availability())
    }

    /// Replicates a blob, unless this node is alone.
    pub(super) async fn replicate_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        local: &dyn Cas,
    ) -> Replica {
        let Some(peers) = self.peers_unless_alone() else { return Replica::NotNeeded };
        peers.replicate_blob(instance, digest, local, self.wanted_replicas()).await
    }

    /// Replicates a result, unless this node is alone.
    pub(super) async fn replicate_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> Replica {
        let Some(peers) = self.peers_unless_alone() else { return Replica::NotNeeded };
        peers.replicate_result(instance, action, result, self.wanted_replicas()).await
    }

    /// An entry must be on two nodes that stay.
    fn wanted_replicas(&self) -> usize {
        if self.state().backlog.is_stopping() { 2 } else { 1 }
    }

    fn peers_unless_alone(&self) -> Option<Arc<dyn ReplicaPeers>> {
        self.peers().filter(|peers| peers.availability() != ReplicaAvailability::Alone)
    }

    /// Call it once the entry is queued: a node that joins after the announcement finds it there.
    pub(super) async fn announce(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
        replica: Replica,
    ) {
        if let Some(peers) = self.peers() {
            peers.announce(instance, kind, digest, replica).await;
        }
    }

    /// Begins the drain: new writes go straight to the backing store, and every deferred entry gets
    /// another attempt.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.is_closing = true;
        state.backlog.prepare_stop();
    }

    /// Whether nothing is left that a drain should wait for.
    pub(crate) fn has_nothing_to_drain(&self) -> bool {
        let state = self.state();
        state.reserved_slots == 0 && state.backlog.has_nothing_to_drain()
    }

    /// Writes blobs through for a while, because the local cache has failed to take one.
    pub(crate) fn suspend_blob_queueing(&self) {
        self.state().blobs_suspended_until = Some(Instant::now() + BLOBS_SUSPENDED_FOR);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QueueState {
    /// Whether small entries must be uploaded without waiting for `flush_every`: the node stops, a
    /// call waits for an upload, or the queue is half full.
    pub(super) fn must_flush_now(&self, settings: &WriteBackSettings) -> bool {
        let PendingWriteBacks { blobs, results, bytes, .. } = self.backlog.pending_counts();
        self.backlog.is_stopping()
            || self.upload_waiters > 0
            || blobs + results > MAX_WAITING / 2
            || bytes > settings.limit_bytes / 2
    }

    fn is_full(&self) -> bool {
        let PendingWriteBacks { blobs, results, .. } = self.backlog.pending_counts();
        blobs + results + self.reserved_slots >= MAX_WAITING
    }
}
