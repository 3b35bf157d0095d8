//! The interface through which `bbb-node-rpc` serves peers from the write-back queue: they look up
//! and read this node's pending entries, and store replicas of their own.

use std::{
    fmt, io,
    sync::{Arc, Weak},
};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    ActionResult, EntryKind, Error, LocalStore, QueueEntry, Result, Source, write_time,
};
use bbb_sync::wall_clock;
use futures::{StreamExt as _, stream};
use prost::Message as _;

use super::{
    backlog::PendingWriteBacks,
    pending_since::PendingAge,
    queue::{Admission, WriteBackQueue},
    replication::{ReplicaAvailability, ReplicaOrigin, ReplicaPeers},
};

/// Looks up the entries that this node has acknowledged and not uploaded. An entry is found from
/// before its acknowledgement until after its upload, so a reader that asks here first and the
/// bucket second cannot miss it.
#[derive(Clone)]
pub struct PendingEntries {
    pub(crate) queue: Arc<WriteBackQueue>,
    pub(crate) local: Arc<dyn LocalStore>,
}

impl PendingEntries {
    /// Whether any entry is pending, or may be added later.
    pub fn is_in_use(&self) -> bool {
        let PendingWriteBacks { blobs, results, .. } = self.queue.pending_counts();
        self.queue.settings.limit_bytes > 0 || blobs + results > 0
    }

    /// How long a blob has been pending; `None` if it is not. A pending blob is in the local cache.
    pub fn blob(&self, instance: &InstanceName, digest: Digest) -> Option<PendingAge> {
        self.pending_age(instance, EntryKind::Blob, digest)
    }

    /// Finds a pending blob by its hash. The size in `hash` is ignored.
    pub fn blob_by_hash(&self, instance: &InstanceName, hash: Digest) -> Option<Digest> {
        Some(self.queue.state().backlog.find_by_hash(instance, EntryKind::Blob, hash)?.digest)
    }

    /// How long an action's result has been pending; `None` if it is not.
    pub fn result(&self, instance: &InstanceName, action: Digest) -> Option<PendingAge> {
        self.pending_age(instance, EntryKind::Result, action)
    }

    /// All pending blobs and results, including replicas.
    pub fn all(&self) -> Vec<QueueEntry> {
        let backlog = &self.queue.state().backlog;
        [EntryKind::Blob, EntryKind::Result].map(|kind| backlog.latest_entries(kind)).concat()
    }

    /// Reads the latest pending result of an action. Returns `None` if there is none, or if it is
    /// unreadable.
    pub async fn read_result(
        &self,
        instance: &InstanceName,
        action: Digest,
    ) -> Option<ActionResult> {
        let mut unreadable = None;
        // A file vanishes when its entry is uploaded or superseded.
        while let Some(entry) = self.queue.pending_result(instance, action)
            && unreadable != Some(entry.number)
        {
            match self.queue.store.read_result(&entry).await {
                Ok(Some(result)) => return Some(result),
                Ok(None) | Err(_) => unreadable = Some(entry.number),
            }
        }
        None
    }

    /// Uploads a pending entry without delay, and waits for the upload. Returns at once for a
    /// replica, whose upload is left to the node that sent it.
    ///
    /// # Errors
    /// If the upload takes too long.
    pub async fn upload_now(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> io::Result<()> {
        self.queue.until_uploaded(instance, kind, digest).await
    }

    /// Makes the queue replicate new entries to `peers`. Only the first call has an effect.
    pub fn replicate_to(&self, peers: Weak<dyn ReplicaPeers>) {
        let _already_set = self.queue.peers.set(peers);
    }

    /// Queues the replica of a blob that is about to be pending on `origin`.
    ///
    /// # Errors
    /// [`Error::Full`] if the queue takes no more, or as for [`Cas::put`](bbb_store::Cas::put).
    pub async fn add_blob_replica(
        &self,
        origin: ReplicaOrigin,
        instance: &InstanceName,
        digest: Digest,
        source: Source,
    ) -> Result<()> {
        let queue = &self.queue;
        self.write_replica(async {
            let slot = match queue.reserve_slot(instance, digest) {
                Admission::QueueSlot(slot) => slot,
                Admission::AlreadyPending => return Ok(()),
                Admission::Full => return Err(queue_full(digest.size_bytes())),
            };
            Arc::clone(&self.local).local_cache(instance).put(digest, source).await?;
            queue.add_blob(instance, digest, Some(origin), slot).await
        })
        .await
    }

    /// Queues the replica of a result that is about to be pending on `origin`, unless a newer
    /// result is pending here.
    ///
    /// # Errors
    /// [`Error::Full`] if the queue takes no more, [`Error::Unavailable`] if its store fails.
    pub async fn add_result_replica(
        &self,
        origin: ReplicaOrigin,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> Result<()> {
        if !self.queue.takes_results() {
            return Err(queue_full(result.encoded_len() as u64));
        }
        self.write_replica(async {
            let pending = self.read_result(instance, action).await;
            if pending
                .is_some_and(|pending| write_time::is_replaced_by(result, &pending) == Some(true))
            {
                return Ok(());
            }
            self.queue.add_result(instance, action, result, Some(origin)).await
        })
        .await
    }

    /// Runs the write of a replica, and syncs it if the settings require that.
    async fn write_replica(&self, write: impl Future<Output = Result<()>> + Send) -> Result<()> {
        if self.queue.settings.syncs_replicas {
            self.queue.store.durably(Box::pin(write)).await
        } else {
            write.await
        }
    }

    /// Uploads all entries without delay from now on, including replicas. For a node that begins to
    /// drain.
    pub fn prepare_stop(&self) {
        self.queue.state().backlog.prepare_stop();
        self.queue.changed.notify_one();
    }

    /// Replicates all that is still pending, including replicas, to two nodes that stay. For a node
    /// that stops, whose disk may go with it.
    pub async fn hand_over(&self) {
        self.prepare_stop();
        if self.queue.replica_availability() != ReplicaAvailability::Possible {
            return;
        }
        // A result is of no use without its blobs.
        for kind in [EntryKind::Blob, EntryKind::Result] {
            let entries = self.queue.state().backlog.latest_entries(kind);
            let limit = self.queue.settings.concurrency;
            stream::iter(entries).for_each_concurrent(limit, |entry| self.replicate(entry)).await;
        }
    }

    /// Skips an entry that was uploaded meanwhile.
    async fn replicate(&self, QueueEntry { instance, kind, digest, .. }: QueueEntry) {
        let replica = if kind == EntryKind::Result {
            let Some(result) = self.read_result(&instance, digest).await else { return };
            self.queue.replicate_result(&instance, digest, &result).await
        } else if self.blob(&instance, digest).is_some() {
            let local = Arc::clone(&self.local).local_cache(&instance);
            self.queue.replicate_blob(&instance, digest, &*local).await
        } else {
            return;
        };
        self.queue.announce(&instance, kind, digest, replica).await;
    }

    /// Writes new entries through from now on. For a node that leaves its cluster: once its port is
    /// closed, its peers cannot read what is pending.
    pub fn stop_adding(&self) {
        self.queue.close();
        self.queue.changed.notify_one();
    }

    fn pending_age(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<PendingAge> {
        let state = self.queue.state();
        let entry = state.backlog.find(instance, kind, digest)?;
        state.backlog.pending_age(entry, wall_clock())
    }
}

fn queue_full(size_bytes: u64) -> Error {
    Error::Full { size_bytes, what: "the write-back queue is full or closed".to_owned() }
}

impl fmt::Debug for PendingEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.queue.pending_counts().fmt(f)
    }
}
