//! The trait through which write-back persists its queue on the node's disk, so that pending
//! uploads survive a restart.

use std::{any::Any, io};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use futures::future::BoxFuture;

use crate::{ActionResult, Result, Source};

/// Stores the blobs and results that were acknowledged and are not uploaded yet. It never evicts
/// them, and keeps the blobs readable through the store's [`LocalCache`](crate::LocalCache).
///
/// Writes fail with [`Error::Full`](crate::Error::Full) if there is no space, and with
/// [`Error::Unavailable`](crate::Error::Unavailable) on any fault. An [`io::ErrorKind::NotFound`]
/// of a read means that the entry is gone.
#[dyn_async]
pub trait QueueStore: Send + Sync + 'static {
    /// The size limit of the whole store.
    fn limit_bytes(&self) -> u64;

    /// Returns the entries that the previous process left, oldest first. Call it once, before any
    /// write.
    async fn resume(&self) -> Result<Vec<(QueueEntry, RetainedSpace)>>;

    /// Whether a blob of this size fits now, after eviction.
    async fn has_space(&self, size_bytes: u64) -> bool;

    /// Adds a blob that is in the local cache.
    async fn add_blob(&self, instance: &InstanceName, digest: Digest, added: OnAdded)
    -> Result<()>;

    /// Adds the result of an action.
    async fn add_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        added: OnAdded,
    ) -> Result<()>;

    /// Runs `write`, which adds an entry, and returns once the entry would survive a power loss.
    async fn durably(&self, write: BoxFuture<'_, Result<()>>) -> Result<()>;

    /// Opens a blob for its upload. The bytes are not verified.
    async fn read_blob(&self, entry: &QueueEntry) -> io::Result<Source>;

    /// Reads a result; `None` if it is damaged.
    async fn read_result(&self, entry: &QueueEntry) -> io::Result<Option<ActionResult>>;

    /// Removes an entry. A failure is logged.
    async fn remove(&self, entry: &QueueEntry);

    /// Where an operator finds the entry.
    fn location(&self, entry: &QueueEntry) -> String;
}

/// A pending write-back.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueEntry {
    /// The position in the queue; later entries have higher numbers.
    pub number: u64,
    /// The instance that was written to.
    pub instance: InstanceName,
    /// What `digest` names.
    pub kind: EntryKind,
    /// The digest of the blob, or of the result's action.
    pub digest: Digest,
}

/// Whether a digest names a blob, or the action of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A blob of the CAS.
    Blob,
    /// A result of the action cache.
    Result,
}

/// Retains an entry's space in the store until it is dropped. `None` for a resumed entry that did
/// not fit at startup; it is still uploaded.
pub type RetainedSpace = Option<Box<dyn Any + Send + Sync>>;

/// Receives an entry once it is stored, even if the call that added it was cancelled. If it returns
/// `false`, the store removes the entry again.
pub type OnAdded = Box<dyn FnOnce(QueueEntry, RetainedSpace) -> bool + Send>;
