//! Combines this node's local cache with a backing store that all nodes share. The node serves
//! clients, workers and peers from the resulting stores.
//!
//! Guarantees:
//! - A write is acknowledged, and a blob is reported as present, only if it is durable in the
//!   backing store.
//! - Cache hits do not contact the backing store, so its outages affect only calls that need it.
//! - Concurrent readers of an uncached blob share one fetch, and read a large blob while it
//!   arrives.
//! - A failure of the local cache does not fail a call that the backing store can serve.
//! - A fault of the backing store is never reported as a miss.
//!
//! A blob's digest is verified before its last bytes are served and before it is cached. That is
//! impossible for a range of a large uncached blob, so the backing store must verify ranges itself.
//! The bucket does so with chunk hashes.
//!
//! The local cache holds only copies. They can be evicted at any time, and do not prove that the
//! backing store still has the blob. Pending write-backs are the exception to this and to the first
//! guarantee; see `write_back`.
//!
//! In a cluster, two routes share the local cache. Digests that this node owns come from the
//! bucket, all others from their owner. So only one node fetches each blob from the bucket.
//!
//! The backing store is any `Cas` and `ActionCache`; this module knows neither buckets nor
//! clusters. `fetch` fills the cache, `read` serves running fetches and `write` writes to both
//! tiers. `blobs`, `results` and `files` implement the traits for one instance, `by_owner`
//! selects the route, and `read_once` keeps small blobs of other owners off the disk.

mod blobs;
mod by_owner;
mod fetch;
mod files;
mod read;
mod read_once;
mod results;
mod write;
mod write_back;

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::{Disk, LocalFiles};
use bbb_lifecycle::TaskGroup;
use bbb_store::{ActionCache, Cas, Complete, Result, TreeCache, Trees};

use blobs::TieredCas;
use by_owner::{ByOwner, IsOwn};
use fetch::Fetches;
use read_once::{FirstReads, ReadOnce};
use results::{RecentResults, Results};
use write_back::{Queue, Queued, Target};

pub use write_back::{PendingEntries, PendingSince, PendingWriteBacks, WriteBackSettings};

/// The size of the tree cache used for writing back results.
const WRITE_BACK_TREE_BYTES: u64 = 4 << 20;

/// The settings of [`Tiered`].
#[derive(Clone, Debug)]
pub struct TieredSettings {
    /// The memory for all running fetches, in bytes.
    pub buffer_bytes: u64,
    /// How many bytes of results are kept in memory.
    pub results_bytes: u64,
    /// How long a result is served from memory. Another node may replace it in that time.
    pub results_fresh: Duration,
}

impl Default for TieredSettings {
    fn default() -> Self {
        Self {
            buffer_bytes: 128 << 20,
            results_bytes: 16 << 20,
            results_fresh: Duration::from_secs(2),
        }
    }
}

/// The backing store of one instance.
#[derive(Clone, Debug)]
pub struct BackingStore {
    /// The blobs. This store must verify the ranges that it returns; whole blobs are verified
    /// here unless it [does that too](Cas::verifies_reads).
    pub cas: Arc<dyn Cas>,
    /// The action results.
    pub results: Arc<dyn ActionCache>,
}

/// The local cache and the backing store, for all instances.
#[derive(Clone)]
pub struct Tiered {
    local: Arc<Disk>,
    /// The route for digests that this node owns; outside a cluster, for all digests.
    own: Route,
    others: Option<RemoteOwnedRoute>,
    queue: Option<Arc<Queue>>,
    write_back_trees: Arc<TreeCache>,
}

/// A route to a backing store, with its own fetch table.
#[derive(Clone)]
struct Route {
    backing_store: Arc<dyn Fn(&InstanceName) -> BackingStore + Send + Sync>,
    fetches: Arc<Fetches>,
    /// `None` if the owning node caches the results.
    fresh: Option<Arc<RecentResults>>,
    /// `None` if every blob enters the local cache at its first read.
    first_reads: Option<Arc<FirstReads>>,
}

/// The route for digests that other nodes own.
#[derive(Clone)]
struct RemoteOwnedRoute {
    route: Route,
    is_own: IsOwn,
}

impl Tiered {
    /// Puts the cache `local` in front of the store that `backing_store` returns for each instance. Background
    /// tasks run in `group`. Stop it after all readers and writers, and before the two tiers.
    pub fn new(
        settings: &TieredSettings,
        local: &Arc<Disk>,
        backing_store: impl Fn(&InstanceName) -> BackingStore + Send + Sync + 'static,
        group: &TaskGroup,
    ) -> Self {
        let own = Route {
            backing_store: Arc::new(backing_store),
            fetches: Arc::new(Fetches::new(local, settings.buffer_bytes, group)),
            fresh: Some(Arc::new(RecentResults::new(settings))),
            first_reads: None,
        };
        let write_back_trees = Arc::new(TreeCache::new(WRITE_BACK_TREE_BYTES));
        Self { local: Arc::clone(local), own, others: None, queue: None, write_back_trees }
    }

    /// Adds a second route, over the same local cache, for digests that `is_own` rejects. `backing_store`
    /// builds its store for each instance. It receives this node's own route as peers see it
    /// ([`Self::for_peers`]) and may delegate to that.
    ///
    /// The new route has its own fetch table and `buffer_bytes` of memory. Its fetches may wait for
    /// a fetch on any node's own route, never the reverse, which rules out deadlock. It caches no
    /// results, because their owners do.
    #[must_use]
    pub fn with_remote_owned(
        mut self,
        buffer_bytes: u64,
        is_own: impl Fn(&Digest) -> bool + Send + Sync + 'static,
        backing_store: impl Fn(&InstanceName, BackingStore) -> BackingStore + Send + Sync + 'static,
        group: &TaskGroup,
    ) -> Self {
        let local = Arc::clone(&self.local);
        let own = self.own.clone();
        let fetches = Arc::new(Fetches::new(&local, buffer_bytes, group));
        let backing_store =
            move |instance: &InstanceName| backing_store(instance, own.stores(instance, &local));
        let route = Route {
            backing_store: Arc::new(backing_store),
            fetches,
            fresh: None,
            first_reads: None,
        };
        self.others = Some(RemoteOwnedRoute { route, is_own: Arc::new(is_own) });
        self
    }

    /// Keeps small blobs of other owners in `memory_bytes` of memory, and out of the local cache, until they are read
    /// again. Call it after [`Self::with_remote_owned`].
    #[must_use]
    pub fn with_first_reads(mut self, memory_bytes: u64) -> Self {
        if let Some(RemoteOwnedRoute { route, .. }) = &mut self.others {
            route.first_reads = Some(Arc::new(FirstReads::new(memory_bytes)));
        }
        self
    }

    /// Enables write-back: the local cache acknowledges writes, and a task in `group` uploads them,
    /// including those left by the previous run. Call it right after opening the disk. Pass
    /// [`WriteBackSettings::leftovers`] to upload only the leftovers.
    ///
    /// # Errors
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) if the write-back journal cannot be
    /// read.
    pub async fn with_write_back(
        mut self,
        settings: WriteBackSettings,
        group: &TaskGroup,
    ) -> Result<Self> {
        let is_wanted = settings.limit_bytes > 0;
        let queue = Queue::open(settings, &self.local).await?;
        if !is_wanted && queue.waiting() == PendingWriteBacks::default() {
            return Ok(self);
        }
        let tiers = self.clone();
        let target = move |instance: &InstanceName| tiers.write_back_target(instance);
        group.spawn("write back", Arc::clone(&queue).run(target, group.stop()));
        self.queue = Some(queue);
        Ok(self)
    }

    /// Counts of pending write-backs.
    pub fn waiting(&self) -> PendingWriteBacks {
        self.queue.as_ref().map(|queue| queue.waiting()).unwrap_or_default()
    }

    /// The pending write-backs, for peers that ask. `None` if there are none and will be none.
    pub fn pending_entries(&self) -> Option<PendingEntries> {
        self.queue.clone().map(PendingEntries)
    }

    /// Whether write-backs are pending, not counting those that the backing store keeps refusing.
    pub fn is_writing_back(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.is_stalled())
    }

    /// The blobs of an instance.
    pub fn cas(&self, instance: &InstanceName) -> Arc<dyn Cas> {
        self.by_owner(|route| -> Arc<dyn Cas> {
            let blobs = self.blobs(route, instance);
            match route.first_reads.clone() {
                Some(first_reads) => Arc::new(ReadOnce { blobs, first_reads }),
                None => Arc::new(blobs),
            }
        })
    }

    /// The results of an instance. Wrap them in [`Complete`](bbb_store::Complete) to check that their
    /// blobs exist.
    pub fn action_cache(&self, instance: &InstanceName) -> Arc<dyn ActionCache> {
        let backing_store = self.by_owner(|route| route.stores(instance, &self.local).results);
        match self.queue.clone() {
            Some(queue) => {
                Arc::new(Queued { backing_store, queue, target: self.write_back_target(instance) })
            }
            None => backing_store,
        }
    }

    /// The blobs of an instance as files for hard-linking, fetched on demand.
    pub fn local_files(&self, instance: &InstanceName) -> Arc<dyn LocalFiles> {
        self.by_owner(|route| -> Arc<dyn LocalFiles> {
            let local = self.local.local_files(instance);
            Arc::new(files::Files::new(local, self.blobs(route, instance)))
        })
    }

    /// The stores that answer peers. They always use this node's own route, so that requests cannot
    /// loop. They do not look into the write-back queue; peers find that through
    /// [`Self::pending_entries`].
    pub fn for_peers(&self, instance: &InstanceName) -> BackingStore {
        self.own.stores(instance, &self.local)
    }

    fn write_back_target(&self, instance: &InstanceName) -> Target {
        // Reads may come from the local cache; presence is the backing store's alone.
        let blobs = self.by_owner(|route| route.stores(instance, &self.local).cas);
        let results = self.by_owner(|route| route.stores(instance, &self.local).results);
        let cache = Arc::clone(&self.write_back_trees);
        let trees = Arc::new(Trees::new(instance.clone(), Arc::clone(&blobs), cache));
        Target {
            instance: instance.clone(),
            cas: self.by_owner(|route| (route.backing_store)(instance).cas),
            results: Arc::new(Complete::new(results, blobs, Arc::clone(&trees))),
            trees,
        }
    }

    fn blobs(&self, route: &Route, instance: &InstanceName) -> TieredCas {
        TieredCas { queue: self.queue.clone(), ..route.blobs(instance, &self.local) }
    }

    /// Builds a store over each route, and chooses between them by a digest's owner.
    fn by_owner<T: ?Sized>(&self, of: impl Fn(&Route) -> Arc<T>) -> Arc<T>
    where
        ByOwner<T>: Into<Arc<T>>,
    {
        let own = of(&self.own);
        match &self.others {
            None => own,
            Some(RemoteOwnedRoute { route, is_own }) => {
                ByOwner { own, others: of(route), is_own: Arc::clone(is_own) }.into()
            }
        }
    }
}

impl Route {
    /// The CAS and action cache on this route, without write-back.
    fn stores(&self, instance: &InstanceName, local: &Arc<Disk>) -> BackingStore {
        let backing_store = (self.backing_store)(instance).results;
        let results = match &self.fresh {
            Some(fresh) => Arc::new(Results {
                instance: instance.clone(),
                backing_store,
                fresh: Arc::clone(fresh),
            }),
            None => backing_store,
        };
        BackingStore { cas: Arc::new(self.blobs(instance, local)), results }
    }

    fn blobs(&self, instance: &InstanceName, local: &Arc<Disk>) -> TieredCas {
        let backing_store = (self.backing_store)(instance).cas;
        TieredCas::new(
            instance.clone(),
            backing_store,
            Arc::clone(local),
            Arc::clone(&self.fetches),
        )
    }
}

impl fmt::Debug for Tiered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tiered").field("near", &self.local).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
