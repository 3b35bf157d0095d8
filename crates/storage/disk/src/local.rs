//! The traits through which workers link to stored files and account for their own files.

use std::{fmt, path::Path, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_store::Result;

use crate::{ExternalEntry, Reservation};

/// A store whose blobs are local files that can be hard-linked.
///
/// `Display` describes the store for logs.
#[async_trait]
pub trait LocalFiles: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// Pins a blob's file, or an executable copy of it, for linking. Counts as a use of the blob.
    ///
    /// # Errors
    /// [`Error::Missing`](bbb_store::Error::Missing) if the store lacks the blob,
    /// [`Error::Full`](bbb_store::Error::Full) if there is no space for the executable copy,
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) on any fault.
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn LocalFile>>;
}

/// A local file that is protected from eviction while this value lives.
pub trait LocalFile: Send + Sync + fmt::Debug + 'static {
    /// Creates `to` as a hard link to the file; blocks. `to` must not exist and must be on the same
    /// file system. The caller may change the file's owner, but never its content, mode or times.
    /// It has the mode [`input_mode`](crate::input_mode), the time
    /// [`input_mtime`](crate::input_mtime) and no extended attributes.
    ///
    /// # Errors
    /// [`Error::Missing`](bbb_store::Error::Missing) if the file was deleted or damaged,
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) if it cannot be linked.
    fn link(&self, to: &Path) -> Result<()>;

    /// Like [`Self::link`], for a link that no action sees. The file may keep its time, which saves
    /// hashing it after a restart.
    ///
    /// # Errors
    /// As for [`Self::link`].
    fn link_as_stored(&self, to: &Path) -> Result<()> {
        self.link(to)
    }

    /// Whether the blob had to be fetched to this machine for the pin.
    fn was_fetched(&self) -> bool {
        false
    }
}

/// Lets other components keep files in the store's folder as external entries. These count against
/// the store's limit and are evicted in the same LRU order as blobs.
#[async_trait]
pub trait ExternalEntries: Send + Sync + fmt::Debug + 'static {
    /// Adds an external entry of `bytes`, rounded up to whole blocks, as the most recently used.
    /// Evicts other entries as needed.
    ///
    /// `leave` deletes the entry's files when it is evicted. It runs at most once, on a blocking
    /// thread and without the index lock, and may be dropped without running. The space counts as
    /// free when it returns, so it must finish the deletion and release its pins itself. It must
    /// not wait for space, because reservations wait for it.
    ///
    /// # Errors
    /// [`Error::Full`](bbb_store::Error::Full) if there is no space and all entries are in use.
    async fn take(&self, bytes: u64, leave: Box<dyn FnOnce() + Send>) -> Result<ExternalEntry>;

    /// Reserves space for files that cannot be evicted, until the reservation is dropped. Evicts
    /// entries as needed.
    ///
    /// # Errors
    /// [`Error::Full`](bbb_store::Error::Full) if there is no space and all entries are in use.
    async fn reserve(&self, bytes: u64) -> Result<Reservation>;

    /// Reports that `bytes` did not fit on the file system despite eviction. The store's health is then "full"
    /// until that much is free.
    fn report_full(&self, bytes: u64);

    /// How often the file system has reported lost writes. Files written there before the count last changed
    /// may read back wrong.
    fn damage_count(&self) -> u64;

    /// Evicts about `bytes` in LRU order even below the limit; less if the remaining entries are pinned.
    ///
    /// # Errors
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) if the store is stopping.
    async fn evict(&self, bytes: u64) -> Result<()>;

    /// The size of all entries, without reservations.
    fn stored_bytes(&self) -> u64;

    /// The store's size limit.
    fn limit_bytes(&self) -> u64;
}
