//! External entries: files that other components keep in the store's folder, such as a
//! worker's staged trees. They are counted and evicted together with blobs.

use std::{
    fmt, io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use bbb_dyn_async::dyn_async;
use bbb_store::Result;

use super::{
    Disk, Reservation, TreeWatch,
    index::{ExternalId, size_on_disk},
};

/// Lets other components keep files in the store's folder as external entries. These count against
/// the store's limit and are evicted in the same LRU order as blobs.
#[dyn_async]
pub trait ExternalEntries: Send + Sync + fmt::Debug + 'static {
    /// Adds an external entry of `bytes`, rounded up to whole blocks, as the most recently used.
    /// Evicts other entries as needed.
    ///
    /// `on_evict` deletes the entry's files when it is evicted. It runs at most once, on a blocking
    /// thread and without the index lock, and may be dropped without running. The space counts as
    /// free when it returns, so it must finish the deletion and release its pins itself. It must
    /// not wait for space, because reservations wait for it.
    ///
    /// # Errors
    /// [`Error::Full`](bbb_store::Error::Full) if there is no space and all entries are in use.
    async fn add(&self, bytes: u64, on_evict: Box<dyn FnOnce() + Send>) -> Result<ExternalEntry>;

    /// Reserves space for files that cannot be evicted, until the reservation is dropped. Evicts
    /// entries as needed.
    ///
    /// # Errors
    /// [`Error::Full`](bbb_store::Error::Full) if there is no space and all entries are in use.
    async fn reserve(&self, bytes: u64) -> Result<Reservation>;

    /// Reports that `bytes` did not fit on the file system despite eviction. The store's health is
    /// then "full" until that much is free.
    fn report_full(&self, bytes: u64);

    /// A counter that increases when the file system reports lost writes, or another program
    /// deletes from the folder. Files written before the last increase may be corrupt or gone.
    fn damage_count(&self) -> u64;

    /// [`Self::damage_count`] plus the number of stored files found damaged. Earlier copies of such
    /// a file may be corrupt too.
    fn incident_count(&self) -> u64;

    /// Makes deletions from one folder increase [`Self::damage_count`], wherever it is moved.
    /// Blocks.
    fn watch_folder(&self, folder: &Path) -> TreeWatch;

    /// Makes deletions from the finished tree at `root` increase [`Self::damage_count`]. Blocks.
    ///
    /// # Errors
    /// If the tree cannot be listed.
    fn watch_tree(&self, root: &Path) -> io::Result<TreeWatch>;

    /// Evicts about `bytes` in LRU order even below the limit; less if the remaining entries are
    /// pinned.
    ///
    /// # Errors
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) if the store is stopping.
    async fn evict(&self, bytes: u64) -> Result<()>;

    /// The size of all entries, without reservations.
    fn stored_bytes(&self) -> u64;

    /// The store's size limit.
    fn limit_bytes(&self) -> u64;
}

/// Implements [`ExternalEntries`] for a [`Disk`].
#[derive(Debug)]
pub(super) struct DiskExternalEntries {
    pub(super) disk: Arc<Disk>,
}

#[dyn_async]
impl ExternalEntries for DiskExternalEntries {
    async fn add(&self, bytes: u64, on_evict: Box<dyn FnOnce() + Send>) -> Result<ExternalEntry> {
        let reservation = self.disk.reserve(size_on_disk(bytes)).await?;
        let bytes = reservation.bytes();
        let mut index = self.disk.index();
        reservation.release_locked(&mut index);
        let id = index.add_external(bytes, on_evict);
        drop(index);
        Ok(ExternalEntry { disk: Arc::clone(&self.disk), id })
    }

    async fn reserve(&self, bytes: u64) -> Result<Reservation> {
        self.disk.reserve(bytes).await
    }

    fn report_full(&self, bytes: u64) {
        self.disk.report_full(bytes);
    }

    fn damage_count(&self) -> u64 {
        self.disk.write_out.failures() + self.disk.deletions.count()
    }

    fn incident_count(&self) -> u64 {
        self.damage_count() + self.disk.counters.damaged.load(Ordering::Relaxed)
    }

    fn watch_folder(&self, folder: &Path) -> TreeWatch {
        self.disk.deletions.watch_movable(folder)
    }

    fn watch_tree(&self, root: &Path) -> io::Result<TreeWatch> {
        self.disk.deletions.watch_tree(root)
    }

    async fn evict(&self, bytes: u64) -> Result<()> {
        let target_bytes = self.disk.index().taken_bytes().saturating_sub(bytes);
        self.disk.evict(target_bytes).await.map(drop)
    }

    fn stored_bytes(&self) -> u64 {
        self.disk.index().stored_bytes()
    }

    fn limit_bytes(&self) -> u64 {
        self.disk.settings.limit_bytes
    }
}

/// An external entry. It occupies space in the store until it is evicted or this handle is dropped.
pub struct ExternalEntry {
    disk: Arc<Disk>,
    id: ExternalId,
}

impl ExternalEntry {
    /// Frees the entry's space beyond `bytes`, because files have left it.
    pub fn shrink_to(&self, bytes: u64) {
        self.disk.index().shrink_external(self.id, size_on_disk(bytes));
    }

    /// Sets the size of a pinned entry whose files have changed. Evicts other entries as needed.
    ///
    /// # Errors
    /// [`Error::Full`](bbb_store::Error::Full) if it cannot grow that far. Its size then stays.
    pub async fn resize(&self, bytes: u64) -> Result<()> {
        self.shrink_to(bytes);
        let more_bytes =
            size_on_disk(bytes).saturating_sub(self.disk.index().external_size(self.id));
        if more_bytes > 0 {
            let reservation = self.disk.reserve(more_bytes).await?;
            let mut index = self.disk.index();
            reservation.release_locked(&mut index);
            index.grow_external(self.id, more_bytes);
        }
        Ok(())
    }

    /// Pins the entry until the returned guard is dropped, which counts as a use. `None` if it was
    /// evicted.
    pub fn pin(&self) -> Option<ExternalPin> {
        let is_pinned = self.disk.index().pin_external(self.id);
        is_pinned.then(|| ExternalPin { disk: Arc::clone(&self.disk), id: self.id })
    }
}

impl Drop for ExternalEntry {
    fn drop(&mut self) {
        let removed = self.disk.index().remove_external(self.id);
        // The callback may own pins of this store, so it must be dropped outside the index lock.
        drop(removed);
    }
}

/// Protects an [`ExternalEntry`] from eviction. Its space stays occupied even if the
/// `ExternalEntry` is dropped first.
pub struct ExternalPin {
    disk: Arc<Disk>,
    id: ExternalId,
}

impl Drop for ExternalPin {
    fn drop(&mut self) {
        let removed = self.disk.index().unpin_external(self.id);
        drop(removed);
    }
}

impl fmt::Debug for ExternalEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ExternalEntry").field(&self.id).finish()
    }
}

impl fmt::Debug for ExternalPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ExternalPin").field(&self.id).finish()
    }
}
