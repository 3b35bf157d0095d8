//! The traits of the backing store behind a node's local cache: the bucket, or the peers that cache
//! the bucket. They keep `bbb-tiers` independent of the bucket's format.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;

use crate::{ActionCache, Cas, Result};

/// The backing store of one instance.
#[derive(Clone, Debug)]
pub struct BackingStore {
    /// The blobs. This store must verify the ranges that it returns; the cache in front verifies
    /// whole blobs unless the store [does that too](Cas::verifies_reads).
    pub cas: Arc<dyn Cas>,
    /// The action results, without a check that their blobs exist.
    pub results: Arc<dyn ActionCache>,
}

/// A backing store for all instances.
pub trait BackingStores: Send + Sync + 'static {
    /// The view of one instance. Cheap, and stores nothing.
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore;

    /// The index of the bucket behind this store, if the bucket can have one.
    fn index(self: Arc<Self>) -> Option<Arc<dyn BucketIndex>> {
        None
    }
}

/// Queries on the index of a bucket in format 2. Every node has the index, so a lookup needs
/// neither an owner nor a cache. In this format, concurrent reads and writes of small blobs share
/// requests.
///
/// The methods fail with [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
#[dyn_async]
pub trait BucketIndex: Send + Sync + fmt::Debug + 'static {
    /// Whether the bucket's format has an index. That can become true while the node runs. Until
    /// then, the other methods do nothing and find nothing.
    fn is_in_use(&self) -> bool;

    /// Loads every write that any node has acknowledged. A lookup can miss a write whose
    /// announcement was lost, which normally costs only an upload. Call this before failing a
    /// request for a missing blob.
    async fn catch_up(&self) -> Result<()>;

    /// The chunks of a blob, in order, if it is stored as chunks.
    async fn chunks(&self, instance: &InstanceName, digest: Digest) -> Result<Option<Vec<Digest>>>;

    /// The positions in `digests`, in the order in which reading the blobs takes the fewest
    /// requests.
    async fn read_order(&self, instance: &InstanceName, digests: &[Digest]) -> Result<Vec<usize>>;

    /// The digest of the stored blob that has this hash, for protocols that name no size. Records
    /// no use.
    async fn find_by_hash(
        &self,
        instance: &InstanceName,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>>;
}

/// The store that all nodes share. It is the source of truth for which blobs exist.
pub trait SharedStore: BackingStores {
    /// Which blobs of an instance exist.
    fn existence(self: Arc<Self>, instance: &InstanceName) -> Arc<dyn Existence>;
}

/// Knows which blobs of one instance are in the shared store, and records their use, which delays
/// their expiry.
///
/// One call both checks and records, because a blob that is reported as present must stay readable.
#[dyn_async]
pub trait Existence: Send + Sync + fmt::Debug + 'static {
    /// Returns the digests that are not stored, without duplicates. Records a use of the others,
    /// which stay readable for the store's guaranteed lifetime.
    ///
    /// # Errors
    /// [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>>;

    /// Returns the digests for which [`Self::find_missing`] would have to ask the store. All others
    /// are present.
    fn unknown(&self, digests: &[Digest]) -> Vec<Digest>;

    /// Records that the store has just acknowledged another node's writes of these blobs.
    fn record_written(&self, digests: &[Digest]);

    /// Records that another node has just found a blob missing.
    fn record_missing(&self, digest: Digest);
}
