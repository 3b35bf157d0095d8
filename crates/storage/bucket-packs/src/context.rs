//! The state that all modules of this crate share (bucket client, settings, server clock, item
//! caches), and their helpers for reading and writing packs and index objects.

use std::{
    fmt,
    ops::Range,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{
    BucketSettings,
    budget::BufferBudget,
    retry::Failure,
    store::{BucketClient, ReadRange},
};
use bbb_bucket_layout::{
    clock::ServerClock,
    damage::{Verified, read_verified},
    expiry_policies::ExpiryPolicies,
    format::{Format, VERSION_NAME, Version},
    keys::ObjectKeys,
    policy::ExpiryPolicy,
};
use bbb_lifecycle::TaskGroup;
use bbb_store::ActionResult;
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{PutPayload, path::Path};
use prost::Message as _;
use quick_cache::{Weighter, sync::Cache};
use tokio::time::Instant;

use super::{
    entry::{Location, PackId},
    hedge::Hedger,
    manifest::{Manifest, parse_registration},
    names::{Ballot, ObjectNames, StateListing, StateObject},
    pack::{MAX_PACK_BYTES, PackHead},
};

/// How much of a pack is read to find its head. Most heads are shorter.
pub(super) const HEAD_GUESS_BYTES: u64 = 64 << 10;

/// The largest manifest, page, notice or saved progress that is read.
const MAX_INDEX_OBJECT_BYTES: u64 = 256 << 20;

/// Larger writes are not hedged, because the two requests would compete for bandwidth.
const MAX_HEDGED_WRITE_BYTES: u64 = 1 << 20;

/// One node's access to a bucket of format 2.
pub(super) struct Context {
    /// A random name of this process.
    pub(super) id: u64,
    pub(super) started: Instant,
    pub(super) store: Arc<BucketClient>,
    pub(super) settings: BucketSettings,
    pub(super) names: ObjectNames,
    /// The keys of format 1, for metadata and for the objects that remain after an upgrade.
    pub(super) keys: ObjectKeys,
    pub(super) clock: ServerClock,
    pub(super) expiry_policies: Arc<ExpiryPolicies>,
    pub(super) budget: Arc<BufferBudget>,
    pub(super) group: TaskGroup,
    pub(super) read_hedger: Hedger,
    pub(super) write_hedger: Hedger,
    /// Records and lists of chunks that were recently seen, not verified.
    pub(super) items: Cache<Location, Bytes, ItemWeight>,
    /// Records that were recently read, verified and decoded.
    pub(super) records: Cache<Location, Arc<ActionResult>, ItemWeight>,
}

#[derive(Clone)]
pub(super) struct ItemWeight;

impl Weighter<Location, Bytes> for ItemWeight {
    fn weight(&self, _: &Location, item: &Bytes) -> u64 {
        128 + item.len() as u64
    }
}

impl Weighter<Location, Arc<ActionResult>> for ItemWeight {
    fn weight(&self, _: &Location, record: &Arc<ActionResult>) -> u64 {
        // A message takes about twice its length in memory.
        320 + 2 * record.encoded_len() as u64
    }
}

impl Context {
    pub(super) fn new(
        store: &Arc<BucketClient>,
        settings: &BucketSettings,
        expiry_policies: &Arc<ExpiryPolicies>,
        budget: &Arc<BufferBudget>,
        group: &TaskGroup,
    ) -> Self {
        let prefix = settings.location.prefix();
        let keys = ObjectKeys::new(&prefix);
        let half_bytes = settings.records_bytes / 2;
        let count = (half_bytes >> 10).max(1) as usize;
        Self {
            id: bbb_sync::random(),
            started: Instant::now(),
            store: Arc::clone(store),
            settings: settings.clone(),
            names: ObjectNames::new(&prefix),
            clock: ServerClock::new(Arc::clone(store), &keys),
            keys,
            expiry_policies: Arc::clone(expiry_policies),
            budget: Arc::clone(budget),
            group: group.clone(),
            read_hedger: Hedger::default(),
            write_hedger: Hedger::default(),
            items: Cache::with_weighter(count, half_bytes, ItemWeight),
            records: Cache::with_weighter(count, half_bytes, ItemWeight),
        }
    }

    /// The server's time since the Unix epoch.
    pub(super) fn now(&self) -> Duration {
        self.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    /// The server's time in Unix seconds.
    pub(super) fn now_s(&self) -> u32 {
        self.now().as_secs() as u32
    }

    /// Measures the object store's clock if expiry or eviction needs it. Otherwise skips the
    /// measurement, which fails on a slow bucket.
    pub(super) async fn check_clock(&self) -> Result<(), Failure> {
        if self.expiry_policies.in_force() == ExpiryPolicy::KEEP_ALL
            && self.settings.limit_bytes.is_none()
        {
            return Ok(());
        }
        Box::pin(self.clock.check()).await
    }

    /// Reads a range of an object that never changes. Returns fewer bytes if the object is shorter.
    pub(super) async fn get(&self, key: &Path, range: Range<u64>) -> Result<Bytes, Failure> {
        let len = range.end - range.start;
        let get = || self.store.get(key, ReadRange::Within(range.clone()), len, None);
        Ok(self.read_hedger.run(len, get).await?.bytes)
    }

    /// Writes an object that never changes.
    pub(super) async fn put(&self, key: &Path, object: PutPayload) -> Result<(), Failure> {
        let put = || self.store.put(key, object.clone());
        match object.content_length() as u64 {
            len @ ..=MAX_HEDGED_WRITE_BYTES => self.write_hedger.run(len, put).await,
            _ => put().await,
        }
    }

    /// Reads and parses a whole object of the index. One that is damaged counts as missing.
    pub(super) async fn read_index_object<T>(
        &self,
        key: &Path,
        parse: impl Fn(&Bytes) -> Verified<T>,
    ) -> Result<T, Failure> {
        let get = || self.store.get(key, ReadRange::All, MAX_INDEX_OBJECT_BYTES, None);
        let read = || async {
            Ok(self.read_hedger.run(/* body_bytes */ 0, get).await?.bytes)
        };
        read_verified(read, parse).await?.map_err(|damage| {
            tracing::debug!(%key, %damage, "An object of the index is damaged");
            Failure::Missing
        })
    }

    /// The number of packs that a writer states in `object`, its registration or end marker. 0 if
    /// the object is missing or damaged.
    pub(super) async fn read_pack_count(&self, object: StateObject) -> Result<u32, Failure> {
        match self.read_index_object(&self.names.state(object), |it| parse_registration(it)).await {
            Err(Failure::Missing) => Ok(0),
            count => count,
        }
    }

    /// Rewrites the version object if it is missing, and returns whether it was. Fails if the
    /// bucket itself is gone.
    pub(super) async fn restore_version(&self) -> Result<bool, Failure> {
        let key = self.keys.meta(VERSION_NAME);
        let is_lost = Version::read(&self.store, &key).await? == Version::Absent;
        if is_lost {
            self.store.put_shared(&key, Format::Two.text().into()).await?;
        }
        Ok(is_lost)
    }

    pub(super) fn is_full(&self) -> bool {
        self.store.counters.attempts.is_full()
    }

    pub(super) async fn read_manifest(&self, ballot: Ballot) -> Result<Manifest, Failure> {
        let key = self.names.state(StateObject::Manifest(ballot));
        self.read_index_object(&key, Manifest::parse).await
    }

    /// Reads the head of a pack, and caches its items.
    pub(super) async fn read_head(&self, id: PackId) -> Result<Verified<PackHead>, Failure> {
        let key = self.names.pack(id);
        let read = || async {
            let start = self.get(&key, 0..HEAD_GUESS_BYTES).await?;
            match PackHead::len(&start) {
                Some(len) if len > start.len() as u64 => self.get(&key, 0..len).await,
                _ => Ok(start),
            }
        };
        let head = read_verified(read, |start| PackHead::parse(id, start)).await?;
        Ok(head.inspect(|head| self.cache_items(head)))
    }

    /// Reads a whole pack of `size_bytes`, and parses it.
    pub(super) async fn read_pack<T>(
        &self,
        id: PackId,
        size_bytes: u64,
        parse: impl Fn(&Bytes) -> Verified<T>,
    ) -> Result<Verified<T>, Failure> {
        let key = self.names.pack(id);
        let limit_bytes = size_bytes.min(MAX_PACK_BYTES);
        let read =
            || async { Ok(self.store.get(&key, ReadRange::All, limit_bytes, None).await?.bytes) };
        read_verified(read, parse).await
    }

    pub(super) fn cache_items(&self, head: &PackHead) {
        for (location, item) in head.items() {
            self.items.insert(location, Bytes::copy_from_slice(item));
        }
    }

    pub(super) async fn list_state(&self) -> Result<StateListing, Failure> {
        let listed: Vec<_> = self.store.list(self.names.folder("state")).try_collect().await?;
        Ok(StateListing::new(&self.names, &listed))
    }

    /// Rewrites the change marker, which makes all nodes list `state/` again.
    pub(super) async fn publish_change(&self) -> Result<(), Failure> {
        let content = format!("{:016x}\n", bbb_sync::random());
        self.store.put_shared(&self.names.changed(), content.into()).await
    }

    /// Writes a marker object to `state/`, and publishes the change.
    pub(super) async fn publish(&self, object: StateObject) -> Result<(), Failure> {
        self.store.put(&self.names.state(object), "\n".into()).await?;
        self.publish_change().await
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.names.fmt(f)
    }
}
