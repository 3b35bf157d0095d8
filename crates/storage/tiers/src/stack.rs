//! Builds each instance's stack of storage layers, and owns the caches and budgets that all
//! instances share.
//!
//! A node has one [`Route`] for the digests that it owns, and in a cluster a second one for the
//! digests that other nodes own.

use std::{fmt, sync::Arc};

use bbb_digest::InstanceName;
use bbb_lifecycle::TaskGroup;
use bbb_store::{
    ActionCache, BackingStore, BackingStores, BucketIndex, Cas, LocalFiles, LocalStore, TreeCache,
    Trees,
};

use crate::{
    by_owner::{ByOwner, Owners},
    read_once::{FirstReads, ReadOnce},
    read_through::{Fetches, FetchingFiles, ReadThrough},
    reuse_chunks::{ChunkOrigins, ReuseChunks},
    write_back::{
        PendingEntries, PendingWriteBacks, QueuedBlobs, QueuedResults, UploadTarget, WriteBackQueue,
    },
    write_through::WriteThrough,
};

/// The size of the tree cache used for writing back results. A result with a larger tree waits for
/// all earlier blobs instead of its own.
const WRITE_BACK_TREE_BYTES: u64 = 4 << 20;

/// The settings of [`Tiers`].
#[derive(Clone, Debug)]
pub struct TiersSettings {
    /// The memory for all running fetches of digests that this node owns; outside a cluster, of all
    /// digests.
    pub buffer_bytes: u64,
    /// The memory for all running fetches from other owners.
    pub peer_buffer_bytes: u64,
    /// The memory for small blobs of other owners that were read once.
    pub first_reads_bytes: u64,
    /// The memory for [`ChunkOrigins`], which finds chunks inside cached blobs.
    pub chunk_origins_bytes: u64,
}

impl Default for TiersSettings {
    fn default() -> Self {
        Self {
            buffer_bytes: 128 << 20,
            peer_buffer_bytes: 64 << 20,
            first_reads_bytes: 8 << 20,
            chunk_origins_bytes: 8 << 20,
        }
    }
}

/// The backing stores behind the local cache.
#[derive(Clone)]
pub enum Upstream {
    /// One store for all digests.
    Bucket(Arc<dyn BackingStores>),
    /// One store for the digests that this node owns, and another for the rest.
    Cluster(Arc<dyn Owners>),
}

/// The local cache and the backing store, for all instances.
#[derive(Clone)]
pub struct Tiers {
    local: Arc<dyn LocalStore>,
    /// The backing store of the digests that this node owns; outside a cluster, of all digests.
    owned: Arc<dyn BackingStores>,
    pub(crate) fetches: Arc<Fetches>,
    index: Option<Arc<dyn BucketIndex>>,
    chunk_origins: Arc<ChunkOrigins>,
    remote_owned: Option<RemoteOwned>,
    pub(crate) queue: Option<Arc<WriteBackQueue>>,
    write_back_trees: Arc<TreeCache>,
}

/// The state of the route for digests that other nodes own.
#[derive(Clone)]
struct RemoteOwned {
    owners: Arc<dyn Owners>,
    /// The running fetches from other owners. Each may wait for an owner's fetch from the bucket,
    /// so sharing a table or memory budget with those could deadlock.
    fetches: Arc<Fetches>,
    first_reads: Arc<FirstReads>,
}

/// One instance's blobs in a backing store and the caching layers in front of it, without
/// write-back.
struct Route {
    backing_store: Arc<dyn Cas>,
    read_through: ReadThrough,
    /// `backing_store` with the route's layers in front of it.
    cached: Arc<dyn Cas>,
}

impl Tiers {
    /// Puts the cache `local` in front of `upstream`. With a `queue`, the local store acknowledges
    /// writes.
    ///
    /// Background tasks run in `group`. Stop it after all readers and writers, and before the two
    /// stores.
    pub fn start(
        settings: &TiersSettings,
        local: Arc<dyn LocalStore>,
        upstream: Upstream,
        queue: Option<Arc<WriteBackQueue>>,
        group: &TaskGroup,
    ) -> Self {
        let (owned, remote_owned) = match upstream {
            Upstream::Bucket(bucket) => (bucket, None),
            Upstream::Cluster(owners) => {
                let fetches = Arc::new(Fetches::new(settings.peer_buffer_bytes, group));
                let first_reads = Arc::new(FirstReads::new(settings.first_reads_bytes));
                (Arc::clone(&owners) as _, Some(RemoteOwned { owners, fetches, first_reads }))
            }
        };
        let tiers = Self {
            local,
            index: Arc::clone(&owned).index(),
            chunk_origins: Arc::new(ChunkOrigins::new(settings.chunk_origins_bytes)),
            owned,
            fetches: Arc::new(Fetches::new(settings.buffer_bytes, group)),
            remote_owned,
            queue,
            write_back_trees: Arc::new(TreeCache::new(WRITE_BACK_TREE_BYTES)),
        };
        if let Some(queue) = tiers.queue.clone() {
            let tiers = tiers.clone();
            let target = move |instance: &InstanceName| tiers.upload_target(instance);
            group.spawn("write back", queue.run(target, group.stop()));
        }
        tiers
    }

    /// The blobs of an instance.
    pub fn cas(&self, instance: &InstanceName) -> Arc<dyn Cas> {
        let owned = self.owned_route(instance);
        let blobs: Arc<dyn Cas> = match &self.remote_owned {
            None => owned.cached,
            Some(remote) => {
                let route = self.remote_route(remote, instance, &owned);
                let read_once = ReadOnce {
                    instance: instance.clone(),
                    inner: route.cached,
                    local: route.read_through.local,
                    backing_store: route.backing_store,
                    first_reads: Arc::clone(&remote.first_reads),
                };
                Arc::new(ByOwner::new(&remote.owners, owned.cached, Arc::new(read_once)))
            }
        };
        let Some(queue) = self.queue.clone() else { return blobs };
        let local = Arc::clone(&self.local).local_cache(instance);
        Arc::new(QueuedBlobs { inner: blobs, local, queue, target: self.upload_target(instance) })
    }

    /// The results of an instance. [`Complete`](bbb_store::Complete) checks that their blobs exist.
    pub fn action_cache(&self, instance: &InstanceName) -> Arc<dyn ActionCache> {
        let inner = self.stored_results(instance);
        let Some(queue) = self.queue.clone() else { return inner };
        Arc::new(QueuedResults { inner, queue, target: self.upload_target(instance) })
    }

    /// Makes `local`, the instance's files in the local store, fetch the blobs that it lacks.
    pub fn local_files(
        &self,
        instance: &InstanceName,
        local: Arc<dyn LocalFiles>,
    ) -> Arc<dyn LocalFiles> {
        let files = |route: Route| -> Arc<dyn LocalFiles> {
            Arc::new(FetchingFiles { local: Arc::clone(&local), read_through: route.read_through })
        };
        let owned = self.owned_route(instance);
        let Some(remote) = &self.remote_owned else { return files(owned) };
        let others = files(self.remote_route(remote, instance, &owned));
        Arc::new(ByOwner::new(&remote.owners, files(owned), others))
    }

    /// The stores that answer peers. They always use this node's own route, so that requests cannot
    /// loop. They do not look into the write-back queue; peers find that through
    /// [`Self::pending_entries`].
    pub fn for_peers(&self, instance: &InstanceName) -> BackingStore {
        let cas = self.owned_route(instance).cached;
        BackingStore { cas, results: self.stored_results(instance) }
    }

    /// Counts of pending write-backs.
    pub fn pending_counts(&self) -> PendingWriteBacks {
        self.queue.as_ref().map(|queue| queue.pending_counts()).unwrap_or_default()
    }

    /// The pending write-backs, for peers that ask. `None` if there are none and will be none.
    pub fn pending_entries(&self) -> Option<PendingEntries> {
        Some(PendingEntries { queue: self.queue.clone()?, local: Arc::clone(&self.local) })
    }

    /// Whether write-backs are pending, not counting those that the backing store keeps refusing.
    pub fn is_writing_back(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.has_nothing_to_drain())
    }

    /// Results have no route and no cache, because every node has the bucket's index.
    fn stored_results(&self, instance: &InstanceName) -> Arc<dyn ActionCache> {
        Arc::clone(&self.owned).backing_store(instance).results
    }

    fn owned_route(&self, instance: &InstanceName) -> Route {
        self.route(instance, Arc::clone(&self.owned).backing_store(instance).cas, &self.fetches)
    }

    fn remote_route(&self, remote: &RemoteOwned, instance: &InstanceName, owned: &Route) -> Route {
        let backing_store =
            Arc::clone(&remote.owners).remote_owned(instance, Arc::clone(&owned.cached));
        self.route(instance, backing_store, &remote.fetches)
    }

    fn route(
        &self,
        instance: &InstanceName,
        mut backing_store: Arc<dyn Cas>,
        fetches: &Arc<Fetches>,
    ) -> Route {
        let local = Arc::clone(&self.local).local_cache(instance);
        if let Some(index) = self.index.clone() {
            backing_store = Arc::new(ReuseChunks {
                instance: instance.clone(),
                inner: backing_store,
                local: Arc::clone(&local),
                index,
                origins: Arc::clone(&self.chunk_origins),
            });
        }
        let read_through = ReadThrough {
            instance: instance.clone(),
            local: Arc::clone(&local),
            backing_store: Arc::clone(&backing_store),
            fetches: Arc::clone(fetches),
        };
        let cached = Arc::new(WriteThrough { inner: Arc::new(read_through.clone()), local });
        Route { backing_store, read_through, cached }
    }

    /// Picks a store from each route with `select`, and dispatches between the two by digest
    /// ownership.
    fn by_owner(&self, instance: &InstanceName, select: fn(Route) -> Arc<dyn Cas>) -> Arc<dyn Cas> {
        let owned = self.owned_route(instance);
        let Some(remote) = &self.remote_owned else { return select(owned) };
        let others = select(self.remote_route(remote, instance, &owned));
        Arc::new(ByOwner::new(&remote.owners, select(owned), others))
    }

    /// The stores to which write-back uploads an instance's pending entries.
    fn upload_target(&self, instance: &InstanceName) -> UploadTarget {
        let cas = self.by_owner(instance, |route| route.cached);
        let trees = Arc::new(Trees::new(instance.clone(), cas, Arc::clone(&self.write_back_trees)));
        UploadTarget {
            instance: instance.clone(),
            cas: self.by_owner(instance, |route| route.backing_store),
            results: self.stored_results(instance),
            trees,
        }
    }
}

impl fmt::Debug for Tiers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tiers").finish_non_exhaustive()
    }
}
