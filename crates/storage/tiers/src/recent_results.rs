//! The action cache layer that serves recently read results from memory.
//!
//! Unlike blobs, results are mutable, and any node may replace one. They are therefore cached for
//! only a few seconds, which absorbs a build's burst of lookups and bounds staleness. Misses are
//! not cached. An expired entry is never served, even if the backing store fails.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionCache, ActionResult, BucketIndex, Result};
use prost::Message as _;
use quick_cache::{Weighter, sync::Cache};
use tokio::time::Instant;

type Key = (InstanceName, Digest);

/// Recently read results of all instances.
pub(crate) struct ResultMemory {
    results: Cache<Key, (Instant, Arc<ActionResult>), Weight>,
    /// How long a result is served after it was read.
    ttl: Duration,
    /// Counts finished puts. A read that overlapped the end of a put is not cached.
    puts: AtomicU64,
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<Key, (Instant, Arc<ActionResult>)> for Weight {
    fn weight(&self, _: &Key, (_, result): &(Instant, Arc<ActionResult>)) -> u64 {
        // A message takes about twice its length in memory.
        320 + 2 * result.encoded_len() as u64
    }
}

impl ResultMemory {
    pub(crate) fn new(limit_bytes: u64, ttl: Duration) -> Self {
        let results = Cache::with_weighter(4_000, limit_bytes, Weight);
        Self { results, ttl, puts: AtomicU64::new(0) }
    }

    fn get(&self, key: &Key) -> Option<Arc<ActionResult>> {
        let (read_at, result) = self.results.get(key)?;
        (read_at.elapsed() < self.ttl).then_some(result)
    }

    /// Caches a result, unless a put has finished since the counter was `puts`.
    fn insert(&self, key: Key, result: Arc<ActionResult>, puts: u64) {
        let read_at = Instant::now();
        if self.puts.load(Ordering::Acquire) == puts {
            self.results.insert(key.clone(), (read_at, result));
        }
        // A put may have finished between the check and the insert.
        if self.puts.load(Ordering::Acquire) != puts {
            self.results.remove(&key);
        }
    }

    fn invalidate(&self, key: &Key) {
        self.puts.fetch_add(1, Ordering::AcqRel);
        self.results.remove(key);
    }
}

pub(crate) struct RecentResults {
    pub(crate) instance: InstanceName,
    pub(crate) inner: Arc<dyn ActionCache>,
    pub(crate) memory: Arc<ResultMemory>,
    /// A bucket index knows the newest result, so this layer is bypassed while one is in use.
    pub(crate) index: Option<Arc<dyn BucketIndex>>,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for RecentResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        if self.index.as_ref().is_some_and(|index| index.is_in_use()) {
            return self.inner.get(action).await;
        }
        let key = (self.instance.clone(), action);
        if let Some(result) = self.memory.get(&key) {
            return Ok(Some(result));
        }
        let puts = self.memory.puts.load(Ordering::Acquire);
        let result = self.inner.get(action).await?;
        if let Some(result) = &result {
            self.memory.insert(key, Arc::clone(result), puts);
        }
        Ok(result)
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let key = (self.instance.clone(), action);
        let stored = self.inner.put(action, result).await;
        // Even a failed put may have taken effect.
        self.memory.invalidate(&key);
        stored
    }
}

impl fmt::Display for RecentResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "fresh({})", self.inner)
    }
}

impl fmt::Debug for RecentResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
