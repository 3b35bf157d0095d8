//! The existence cache: a bounded set of objects known to be in the bucket, which saves HEAD
//! requests and repeated uploads. It also merges concurrent lookups of one object.
//!
//! Absence is never cached, because another node may write at any time. Presence can be cached
//! because an object that was reported as present is not deleted for a guaranteed time (see
//! `lifetime`), and entries expire within that time.
//!
//! # Why the order of forgetting is safe
//! 1. Forgetting early costs one request, so only an entry that stays too long can do harm.
//! 2. Only `record_seen` and `record_written` set an expiry. A move between generations keeps it,
//!    so use does not prolong an entry. `record_missing` clears both generations under one lock, so
//!    no old copy resurfaces.
//! 3. `bar_damaged` first bars a damaged object from the cache and then removes its entry, and
//!    `record_seen` holds the lock of the bars while it inserts. An earlier `record_seen` is
//!    therefore forgotten and a later one is ignored.
//!
//! If something else deletes an object, its entry stays until it expires or a read misses. A
//! delayed `record_seen` can restore the entry after that, and the next read removes it again.

use std::{
    collections::{HashMap, VecDeque},
    io, mem,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bbb_bucket_layout::clock_jump::ClockPair;
use bbb_store::{Error, Result};
use bbb_sync::{SingleFlight, lock, with_causes};
use futures::FutureExt as _;
use object_store::path::Path;
use tokio::time::Instant;

/// How many objects are remembered, in two generations.
const MAX_KNOWN: usize = 1 << 19;

/// How long a damaged object is barred from the cache: longer than its quarantine takes, and than
/// any lookup that began before.
const BARRED_FOR: Duration = Duration::from_secs(180);

/// How many objects can be barred at once. Beyond that, the oldest bar is lifted.
const MAX_BARRED: usize = 4096;

/// The number of shards of the cache, each with its own lock.
const SHARDS: usize = 16;

/// Identifies an object by the hash of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ObjectId(pub(super) [u8; 16]);

impl ObjectId {
    pub(super) fn of(key: &Path) -> Self {
        let hash = blake3::hash(key.as_ref().as_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(&hash.as_bytes()[..16]);
        Self(id)
    }

    /// How long an id is in bytes.
    pub(super) const LEN: usize = 16;

    fn shard(self) -> usize {
        usize::from(self.0[0]) % SHARDS
    }
}

/// The existence cache and the lookups in flight.
#[derive(Debug)]
pub(super) struct ExistenceCache {
    /// How long an entry is valid.
    lifetime: Duration,
    max_per_generation: usize,
    shards: [Mutex<Shard>; SHARDS],
    lookups: SingleFlight<ObjectId, Result<bool, SharedError>>,
    /// Damaged objects that must not be cached, each with the end of its bar.
    barred: Mutex<VecDeque<(ObjectId, Instant)>>,
}

/// A shard has two generations. When the young one is full it replaces the old one, which evicts
/// the entries that were not used since the last rotation. Both map an object to its entry's
/// expiry.
#[derive(Debug, Default)]
struct Shard {
    young: HashMap<ObjectId, Instant>,
    old: HashMap<ObjectId, Instant>,
    created: ClockPair,
}

/// A cloneable error, for all waiters of one lookup.
#[derive(Clone, Debug)]
struct SharedError {
    kind: io::ErrorKind,
    what: Arc<str>,
}

impl ExistenceCache {
    /// Creates a cache whose entries are valid for `lifetime`.
    pub(super) fn new(lifetime: Duration) -> Self {
        Self::with_bound(lifetime, MAX_KNOWN)
    }

    fn with_bound(lifetime: Duration, max_known: usize) -> Self {
        let max_per_generation = max_known / SHARDS / 2;
        let shards = Default::default();
        let lookups = SingleFlight::default();
        let barred = Mutex::default();
        Self { lifetime, max_per_generation, shards, lookups, barred }
    }

    /// Whether the object is known to be there.
    pub(super) fn is_known(&self, id: ObjectId) -> bool {
        let now = Instant::now();
        let mut shard = self.shard(id);
        if let Some(until) = shard.young.get(&id) {
            return *until > now;
        }
        match shard.old.remove(&id).filter(|until| *until > now) {
            Some(until) => {
                shard.insert(id, until, self.max_per_generation);
                true
            }
            None => false,
        }
    }

    /// Records that the object was seen in the bucket.
    pub(super) fn record_seen(&self, id: ObjectId) {
        let now = Instant::now();
        // Keep the lock until the entry is in, or `bar_damaged` could run in between.
        let mut barred = lock(&self.barred);
        while barred.front().is_some_and(|(_, until)| *until <= now) {
            barred.pop_front();
        }
        if barred.iter().all(|(barred, _)| *barred != id) {
            self.insert(id);
        }
    }

    /// Records an acknowledged write of the object.
    pub(super) fn record_written(&self, id: ObjectId) {
        lock(&self.barred).retain(|(barred, _)| *barred != id);
        self.insert(id);
    }

    /// Removes a damaged object and bars it from the cache until it is rewritten, because lookups
    /// can still see it during its quarantine.
    pub(super) fn bar_damaged(&self, id: ObjectId) {
        {
            let mut barred = lock(&self.barred);
            if barred.len() >= MAX_BARRED {
                barred.pop_front();
            }
            barred.push_back((id, Instant::now() + BARRED_FOR));
        }
        self.record_missing(id);
    }

    /// Records that the object is missing.
    pub(super) fn record_missing(&self, id: ObjectId) {
        let mut shard = self.shard(id);
        shard.young.remove(&id);
        shard.old.remove(&id);
    }

    /// Empties the table.
    pub(super) fn forget_all(&self) {
        for shard in &self.shards {
            *lock(shard) = Shard::default();
        }
    }

    /// Runs `look_up`, or joins a lookup of the same object that is in flight. Returns whether the
    /// object exists and whether the call joined. A joined lookup can miss a write that ended
    /// before this call.
    ///
    /// # Errors
    /// The lookup's error, which all waiters receive.
    pub(super) async fn look_up(
        &self,
        id: ObjectId,
        look_up: impl Future<Output = Result<bool>> + Send + 'static,
    ) -> Result<(bool, bool)> {
        let look_up = look_up.map(|found| found.map_err(|error| SharedError::of(&error)));
        let (shared, has_joined) = self.lookups.join_or_start(id, look_up);
        Ok((shared.await.map_err(SharedError::into_error)?, has_joined))
    }

    fn insert(&self, id: ObjectId) {
        let until = Instant::now() + self.lifetime;
        self.shard(id).insert(id, until, self.max_per_generation);
    }

    fn shard(&self, id: ObjectId) -> MutexGuard<'_, Shard> {
        let mut shard = lock(&self.shards[id.shard()]);
        // Entries expire by the monotonic clock, which does not count a suspend. After one they
        // could outlive their objects, so all are dropped.
        if shard.created.has_jumped() {
            *shard = Shard::default();
        }
        shard
    }
}

impl Shard {
    fn insert(&mut self, id: ObjectId, until: Instant, max_per_generation: usize) {
        if self.young.len() >= max_per_generation {
            self.old = mem::take(&mut self.young);
        }
        self.young.insert(id, until);
    }
}

impl SharedError {
    fn of(error: &Error) -> Self {
        let kind = match error {
            Error::Unavailable { source, .. } => source.kind(),
            _ => io::ErrorKind::Other,
        };
        Self { kind, what: with_causes(error).into() }
    }

    fn into_error(self) -> Error {
        Error::unavailable(
            "checking existence in the bucket",
            io::Error::new(self.kind, self.what.to_string()),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future;
    use tokio::sync::oneshot;

    use super::*;

    fn id(name: &str) -> ObjectId {
        ObjectId::of(&Path::from(name))
    }

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_can_be_removed() {
        let existence = ExistenceCache::new(Duration::from_secs(60));
        existence.record_written(id("a"));
        existence.record_written(id("b"));
        assert!(existence.is_known(id("a")) && !existence.is_known(id("c")));
        existence.record_missing(id("b"));
        assert!(!existence.is_known(id("b")));
        tokio::time::advance(Duration::from_secs(61)).await;
        assert!(!existence.is_known(id("a")));
        existence.record_written(id("a"));
        existence.forget_all();
        assert!(!existence.is_known(id("a")));
    }

    #[tokio::test(start_paused = true)]
    async fn damaged_object_is_not_cached_until_rewritten() {
        let existence = ExistenceCache::new(Duration::from_secs(3600));
        existence.record_written(id("a"));
        existence.bar_damaged(id("a"));
        existence.record_seen(id("a"));
        assert!(!existence.is_known(id("a")));
        existence.record_seen(id("b"));
        assert!(existence.is_known(id("b")));
        existence.record_written(id("a"));
        assert!(existence.is_known(id("a")), "written anew");
        existence.bar_damaged(id("a"));
        tokio::time::advance(BARRED_FOR).await;
        existence.record_seen(id("a"));
        assert!(existence.is_known(id("a")));
        for count in 0..2 * MAX_BARRED {
            existence.bar_damaged(id(&count.to_string()));
        }
        assert_eq!(lock(&existence.barred).len(), MAX_BARRED);
    }

    #[tokio::test]
    async fn stays_bounded_and_keeps_recently_used_entries() {
        let max_known = 16 << 10;
        let existence = ExistenceCache::with_bound(Duration::from_secs(60), max_known);
        existence.record_written(id("asked for"));
        for count in 0..3 * max_known {
            existence.record_written(id(&count.to_string()));
            if count % 100 == 0 {
                assert!(existence.is_known(id("asked for")), "after {count}");
            }
        }
        let entry_count = |shard: &Mutex<Shard>| {
            let shard = lock(shard);
            shard.young.len() + shard.old.len()
        };
        assert!(existence.shards.iter().map(entry_count).sum::<usize>() <= max_known);
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_lookup() {
        let existence = ExistenceCache::new(Duration::from_secs(60));
        let looks = Arc::new(AtomicUsize::new(0));
        let (answer, answered) = oneshot::channel();
        let mut answered = Some(answered);
        let mut look_up = || {
            let looks = Arc::clone(&looks);
            let answered = answered.take();
            existence.look_up(id("a"), async move {
                looks.fetch_add(1, Ordering::Relaxed);
                Ok(answered.expect("only the first looks").await.unwrap())
            })
        };
        let mut lookups: Vec<_> = (0..10).map(|_| Box::pin(look_up())).collect();
        for lookup in &mut lookups {
            assert!(lookup.now_or_never().is_none());
        }
        // The caller that started the lookup is cancelled. The others still get the answer.
        drop(lookups.remove(0));
        answer.send(true).unwrap();
        // All of them learn that they joined a running lookup.
        let found = future::join_all(lookups).await;
        assert!(found.into_iter().all(|found| found.unwrap() == (true, true)));
        assert_eq!(looks.load(Ordering::Relaxed), 1);
        let anew = existence.look_up(id("a"), async { Ok(false) }).await.unwrap();
        assert_eq!(anew, (false, false), "a new look");
        assert!(existence.lookups.is_empty());
    }

    #[tokio::test]
    async fn lookup_without_waiters_is_removed() {
        let existence = ExistenceCache::new(Duration::from_secs(60));
        let mut pending = Box::pin(existence.look_up(id("a"), future::pending()));
        assert!((&mut pending).now_or_never().is_none());
        drop(pending);
        assert!(existence.lookups.is_empty());
    }
}
