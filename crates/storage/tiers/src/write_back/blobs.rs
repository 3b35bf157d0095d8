//! The `Cas` layer of write-back. A write returns once the blob is in the queue and, in a cluster,
//! on a second node; or else once it is in the backing store.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, EntryKind, Error, LocalCache, ReadOptions, Result, Source, SourceContent,
    SourceStream,
};

use super::{
    queue::{Admission, UploadTarget, WriteBackQueue},
    replication::{Replica, ReplicaAvailability},
};
use crate::write_through::upload_from_local;

/// The layer for one instance.
pub(crate) struct QueuedBlobs {
    /// Reads the local cache first, and writes through.
    pub(crate) inner: Arc<dyn Cas>,
    pub(crate) local: Arc<dyn LocalCache>,
    pub(crate) queue: Arc<WriteBackQueue>,
    pub(crate) target: UploadTarget,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for QueuedBlobs {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        self.inner.get(digest, options).await
    }

    /// Stores a blob in the local cache and queues its write-back. Writes through if that is not
    /// possible.
    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        let Self { queue, target, .. } = self;
        if digest.is_empty() {
            return self.inner.put(digest, source).await;
        }
        let announce = |replica| queue.announce(&target.instance, EntryKind::Blob, digest, replica);
        let slot = match queue.reserve_slot(&target.instance, digest) {
            Admission::QueueSlot(slot) => slot,
            Admission::AlreadyPending => {
                // The write that has queued it may not have told the other nodes yet.
                announce(Replica::NotNeeded).await;
                return Ok(());
            }
            Admission::Full => return self.inner.put(digest, source).await,
        };
        // No peer accepts a replica, so only the backing store can make the write durable.
        if queue.replica_availability() == ReplicaAvailability::Impossible {
            drop(slot);
            return self.inner.put(digest, source).await;
        }
        // Check for space first, because a stream cannot be replayed after a failed local write.
        if !queue.store.has_space(digest.size_bytes()).await {
            queue.suspend_blob_queueing();
            return self.inner.put(digest, source).await;
        }
        let replayable: Option<Source> = match &source.content {
            SourceContent::Bytes(bytes) => {
                let content = SourceContent::Bytes(bytes.clone());
                Some(Source { encoding: source.encoding, content })
            }
            SourceContent::File(file) => Some(file.clone().into()),
            SourceContent::Stream(_) => None,
        };
        match self.local.put(digest, source).await {
            Ok(()) => {}
            Err(error @ (Error::Full { .. } | Error::Unavailable { .. })) => {
                tracing::warn!(
                    id = "write_back_bypassed", %digest, %error,
                    "Failed to store a blob for write-back; writing it to the bucket directly. Check the disk of --cache_dir and its free space"
                );
                queue.suspend_blob_queueing();
                return match replayable {
                    Some(source) => self.inner.put(digest, source).await,
                    None => Err(error),
                };
            }
            Err(error) => return Err(error),
        }
        // Replicate first, because a queued blob is reported as present.
        let replica = queue.replicate_blob(&target.instance, digest, &*self.local).await;
        if replica == Replica::Refused {
            drop(slot);
            return upload_from_local(&*self.local, &*target.cas, digest).await;
        }
        let Err(error) = queue.add_blob(&target.instance, digest, /* origin */ None, slot).await
        else {
            announce(replica).await;
            return Ok(());
        };
        tracing::warn!(
            id = "write_back_bypassed", %digest, %error,
            "Failed to queue a write-back; writing the blob to the bucket directly. Check the disk of --cache_dir and its free space"
        );
        queue.suspend_blob_queueing();
        upload_from_local(&*self.local, &*target.cas, digest).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.put(digest, stream.into()).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        // Check the queue first: a blob that is uploaded meanwhile is then found in the backing
        // store.
        let (pending, others) = self.queue.partition_pending(&self.target.instance, digests);
        self.local.touch(&pending);
        if others.is_empty() { Ok(Vec::new()) } else { self.inner.find_missing(&others).await }
    }

    fn verifies_reads(&self) -> bool {
        self.inner.verifies_reads()
    }
}

impl fmt::Display for QueuedBlobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queued({})", self.inner)
    }
}

impl fmt::Debug for QueuedBlobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
