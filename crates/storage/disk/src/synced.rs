//! Implements `--sync_writes`: a storage layer that acknowledges a write only after `syncfs`, so
//! that the write survives a power loss.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, ActionResult, Blob, Cas, ReadOptions, Result, Source, SourceStream};

use super::{Disk, instance::DiskInstance, layout::FileKind};

/// Syncs the disk's file system after each write.
///
/// Wraps a [`Cas`] or [`ActionCache`] that writes below the disk's folder: the disk's own, or tiers
/// with write-back.
#[derive(Debug)]
pub struct Synced<S: ?Sized> {
    store: Arc<S>,
    instance: DiskInstance,
}

impl<S: ?Sized> Synced<S> {
    /// Syncs `disk` after each write to `store`, which holds the data of `instance`.
    pub fn new(store: Arc<S>, disk: &Arc<Disk>, instance: &InstanceName) -> Self {
        Self { store, instance: DiskInstance::new(disk, instance) }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for Synced<dyn Cas> {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        self.store.get(digest, options).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.instance.disk.durably(self.store.put(digest, source)).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.instance.disk.durably(self.store.put_verified(digest, stream)).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        // "Present" ends a client's upload just as an acknowledgement does.
        let disk = &self.instance.disk;
        let failures = disk.write_out.failures();
        let missing = self.store.find_missing(digests).await?;
        let mut keys =
            digests.iter().filter_map(|digest| self.instance.key(FileKind::Blob, *digest));
        // So sync first if any of the blobs may not be on the device yet.
        if keys.any(|key| disk.write_out.may_be_unconfirmed(&key)) {
            disk.sync().await?;
        }
        disk.refuse_if_failed_since(failures).map(|()| missing)
    }

    fn verifies_reads(&self) -> bool {
        self.store.verifies_reads()
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Synced<dyn ActionCache> {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.store.get(action).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.instance.disk.durably(self.store.put(action, result)).await
    }
}

impl<S: fmt::Display + ?Sized> fmt::Display for Synced<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "synced({})", self.store)
    }
}
