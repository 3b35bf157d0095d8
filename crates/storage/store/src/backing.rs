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

    /// The index of the bucket behind this store, if there is a bucket.
    fn index(self: Arc<Self>) -> Option<Arc<dyn BucketIndex>> {
        None
    }
}

/// Queries on the index of a bucket. Every node has the index, so a lookup needs neither an owner
/// nor a cache.
///
/// The methods fail with [`Error::Unavailable`](crate::Error::Unavailable) on any fault.
#[dyn_async]
pub trait BucketIndex: Send + Sync + fmt::Debug + 'static {
    /// Loads every write to the bucket that any node has acknowledged, and looks for the `missing`
    /// blobs among the pending writes of all nodes. A lookup can miss a write whose announcement
    /// was lost, which normally costs only an upload. Call this before failing a request for a
    /// missing blob.
    async fn catch_up(&self, instance: &InstanceName, missing: &[Digest]) -> Result<()>;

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
    /// Returns the digests for which [`Cas::find_missing`] would have to ask the store, or to
    /// record a use. All others are present. Sends no request.
    fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest>;
}
