//! The traits of a node's disk store, for the tiers that use it as a cache and for workers that
//! stage inputs from it.
//!
//! The traits hide the file layout: a caller has the store place a blob at a path, and never learns
//! the blob's own path.

use std::{fmt, path::Path, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bytes::Bytes;

use crate::{
    Cas, PinnedFile, Result,
    checked::{Hashing, VerifiedBlob},
};

/// A node's own store, for all instances.
pub trait LocalStore: Send + Sync + 'static {
    /// The blobs of one instance. Cheap, and stores nothing.
    fn local_cache(self: Arc<Self>, instance: &InstanceName) -> Arc<dyn LocalCache>;
}

/// The blobs of one instance in a node's own store, with what a cache needs beyond [`Cas`].
///
/// Writes fail with [`Error::Full`](crate::Error::Full) if there is no space, and with
/// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
#[dyn_async]
pub trait LocalCache: Cas {
    /// The size limit of the whole store.
    fn limit_bytes(&self) -> u64;

    /// Marks those of the blobs that are stored as recently used.
    fn touch(&self, digests: &[Digest]);

    /// Counts a blob as read in the eviction statistics. For a blob that was served before it was
    /// stored.
    fn mark_read(&self, digest: Digest);

    /// Stores a small blob without hashing it again.
    async fn put_checked(&self, blob: &VerifiedBlob) -> Result<()>;

    /// Starts to write a large blob, and reserves its full size. With [`Hashing::Skipped`], the
    /// caller must verify all bytes before [`GrowingBlob::finish`].
    async fn begin_blob(&self, digest: Digest, hashing: Hashing) -> Result<Box<dyn GrowingBlob>>;

    /// Creates an empty spool.
    async fn spool(&self) -> Result<Box<dyn Spool>>;
}

/// A blob that can be read while it is being written. Dropping it before [`Self::finish`] stores
/// nothing.
#[dyn_async]
pub trait GrowingBlob: Send {
    /// A reader of the whole blob. The writer must tell its users how much has been appended.
    fn reader(&self) -> &PinnedFile;

    /// Appends to the blob. After an error, earlier bytes stay readable through open readers.
    async fn append(self: Box<Self>, pieces: Vec<Bytes>) -> Result<Box<dyn GrowingBlob>>;

    /// Adds the blob to the store and returns it, pinned. Fails with
    /// [`Error::Mismatch`](crate::Error::Mismatch) if the digest differs.
    async fn finish(self: Box<Self>) -> Result<PinnedFile>;
}

/// A temporary file outside the CAS that can be read while it grows. It is deleted when the spool
/// and all its readers are dropped.
#[dyn_async]
pub trait Spool: Send {
    /// A reader of what has been appended so far.
    fn reader(&self) -> &PinnedFile;

    /// Appends to the data.
    async fn append(&mut self, bytes: Bytes) -> Result<()>;
}

/// A store that can place the blobs of one instance in folders on its own file system, without
/// copying them.
///
/// `Display` describes the store for logs.
#[dyn_async]
pub trait LocalFiles: Send + Sync + fmt::Debug + fmt::Display + 'static {
    /// Pins a blob for placing, as an executable file or a plain one. Counts as a use of the blob.
    ///
    /// # Errors
    /// [`Error::Missing`](crate::Error::Missing) if the store lacks the blob,
    /// [`Error::Full`](crate::Error::Full) if there is no space for an executable copy,
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>>;
}

/// A local blob that is protected from eviction while this value lives.
pub trait PinnedBlob: Send + Sync + fmt::Debug + 'static {
    /// Creates the file `path` with the blob's content; blocks. It must not exist, and must be on
    /// the store's file system.
    ///
    /// The file may share its inode with the store, so the caller may change its owner, but never
    /// its content, mode or times. It has the mode and time of an input that declares none, and no
    /// extended attributes.
    ///
    /// # Errors
    /// [`Error::Missing`](crate::Error::Missing) if the blob was deleted or damaged,
    /// [`Error::Unavailable`](crate::Error::Unavailable) if the file cannot be created.
    fn place_at(&self, path: &Path) -> Result<()>;

    /// Whether the blob had to be fetched to this machine for the pin.
    fn was_fetched(&self) -> bool {
        false
    }
}
