//! Checks by HEAD requests that packs still exist: before an upload is skipped as a duplicate, and
//! for a random sample of lookups. Otherwise only a read or garbage collection would notice a
//! deleted pack, and with warm disk caches the bucket may see no read for days.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bbb_bucket_client::retry::Failure;
use bbb_sync::{SingleFlight, lock};
use quick_cache::sync::Cache;
use tokio::{
    sync::Notify,
    time::{self, Instant},
};

use super::{
    context::Context,
    entry::{Entry, PackId},
    times::SYNC_LEASE,
};

/// How many packs are remembered as present.
const REMEMBERED_PACKS: usize = 4096;

/// Deduplicates and briefly caches the HEAD requests for packs.
#[derive(Debug)]
pub(super) struct PackChecks {
    context: Arc<Context>,
    seen: Cache<PackId, Instant>,
    in_flight: SingleFlight<PackId, Result<Option<Instant>, Failure>>,
}

impl PackChecks {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: Arc::clone(context),
            seen: Cache::new(REMEMBERED_PACKS),
            in_flight: SingleFlight::default(),
        }
    }

    /// Whether a pack has existed within the last [`SYNC_LEASE`].
    pub(super) async fn exists(&self, id: PackId) -> Result<bool, Failure> {
        if self.seen.get(&id).is_some_and(|at| at.elapsed() < SYNC_LEASE) {
            return Ok(true);
        }
        let context = Arc::clone(&self.context);
        let head = async move {
            let began = Instant::now();
            let key = context.names.pack(id);
            match context.read_hedger.run(/* body_bytes */ 0, || context.store.head(&key)).await {
                Err(Failure::Missing) => Ok(None),
                found => found.map(|_| Some(began)),
            }
        };
        let seen_at = self.in_flight.join_or_start(id, head).0.await?;
        Ok(seen_at.inspect(|at| self.seen.insert(id, *at)).is_some())
    }
}

/// Picks one of the recently used packs at random, however often each was used.
#[derive(Debug, Default)]
pub(super) struct PackSample {
    /// A random multiplier that hashes pack IDs to ranks. The pack with the highest rank is drawn.
    factor: AtomicU64,
    rank: AtomicU64,
    drawn: Mutex<Option<Entry>>,
    offered: Notify,
}

impl PackSample {
    pub(super) fn offer(&self, entry: Entry) {
        let Some(at) = entry.value.location() else { return };
        let rank = (at.pack.series ^ u64::from(at.pack.number))
            .wrapping_mul(self.factor.load(Relaxed))
            .max(1);
        if rank > self.rank.load(Relaxed) {
            self.rank.store(rank, Relaxed);
            *lock(&self.drawn) = Some(entry);
            self.offered.notify_one();
        }
    }

    /// Collects offers for `period` after the first one, and returns an entry of the drawn pack.
    pub(super) async fn draw(&self, period: Duration) -> Entry {
        self.factor.store(bbb_sync::random() | 1, Relaxed);
        self.rank.store(0, Relaxed);
        loop {
            self.offered.notified().await;
            time::sleep(period).await;
            if let Some(entry) = lock(&self.drawn).take() {
                return entry;
            }
        }
    }
}
