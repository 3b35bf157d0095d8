//! The bucket tier: stores blobs and results as objects in an S3-compatible bucket or in a folder
//! that all nodes share. Nodes use it as the backing store behind their local cache.
//!
//! Guarantees:
//! - An acknowledged write is in the bucket.
//! - Every byte is verified after download, before it is returned.
//! - A bucket fault is never reported as a miss.
//! - All buffers count against one memory budget.
//! - An operation ends within its deadline.
//!
//! `object.rs` defines the object format, `keys.rs` the key layout and `retry.rs` the retries of
//! failed requests. The crate does not know about other tiers or about the blobs that a result
//! references.

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::InstanceName;
use bbb_lifecycle::TaskGroup;
use bbb_store::{
    ActionCache, BackingStore, BackingStores, Cas, Existence, Records, Result, ResultRecords,
    SharedStore, blocking, journal::JournalStore,
};
use object_store::{ObjectStore, path::Path};

mod attempts;
mod aws;
mod budget;
mod cas;
mod clock_jump;
mod cloud;
mod compress;
mod connect;
mod decompress;
mod delete;
mod error;
mod existence;
mod existence_cache;
#[cfg(any(test, feature = "conformance"))]
pub mod faulty;
mod fetch;
mod folder;
mod hang_up;
#[cfg(any(test, feature = "conformance"))]
#[allow(clippy::panic, reason = "a check that fails panics")]
pub mod hostile;
mod identity_check;
pub mod inspection;
mod journal;
mod keys;
mod lifetime;
mod location;
mod lost_body;
mod marks;
mod object;
mod parts;
mod probe;
mod put;
mod quarantine;
mod read;
mod records;
mod retention;
mod retry;
mod same_key;
mod settings_client;
mod shared_settings;
mod stats;
mod store;
mod wire;
mod write;

pub use attempts::RecentAttempts;
pub use aws::{aws_endpoint, aws_region};
pub use cloud::{Cloud, CloudVariable};
pub use error::BucketError;
pub use lifetime::MIN_EXPIRE_AFTER;
pub use location::{BucketLocation, LocationError};
pub use marks::{Mark, MarkError};
pub use retention::{RetentionFinding, RetentionKind};
pub use stats::BucketStats;
pub use store::Objects;

use budget::Budget;
use existence_cache::ExistenceCache;
use identity_check::IdentityCheck;
use keys::Keys;
use lifetime::{Lifetime, Policy, Registry};
use retry::Failure;
use same_key::MergedWrites;
use store::Store;

/// The configuration of a bucket tier.
#[derive(Clone, Debug)]
pub struct BucketSettings {
    /// Where the bucket is.
    pub location: BucketLocation,
    /// The region that requests are signed for.
    pub region: String,
    /// The URL of a server that is not Amazon's.
    pub endpoint: Option<String>,
    /// Whether the bucket's name is part of the host name, not of the path.
    pub virtual_hosted_style: bool,
    /// Whether to compress blobs that arrive uncompressed.
    pub compress: bool,
    /// How many transfers one operation may have at once.
    pub concurrency: usize,
    /// The memory for all buffers of the tier, in bytes. Values below 32 MiB are raised to that.
    pub buffer_bytes: u64,
    /// How long an operation may take, including retries.
    pub deadline: Duration,
    /// The age at which unused objects expire.
    pub expire_after: Option<Duration>,
}

impl BucketSettings {
    /// The defaults of the command-line flags.
    pub fn new(location: BucketLocation) -> Self {
        Self {
            location,
            region: "us-east-1".to_owned(),
            endpoint: None,
            virtual_hosted_style: false,
            compress: true,
            concurrency: 10,
            buffer_bytes: 256 << 20,
            deadline: Duration::from_secs(50),
            expire_after: None,
        }
    }
}

/// A bucket of blobs and results.
pub struct Bucket {
    settings: BucketSettings,
    keys: Keys,
    store: Arc<Store>,
    existence: ExistenceCache,
    writes: MergedWrites,
    /// The latest findings about the bucket's lifecycle rules and versioning; `None` before the first check.
    retention: Mutex<Option<Vec<RetentionFinding>>>,
    budget: Arc<Budget>,
    honours_conditions: bool,
    /// The values of `--expire_after` that the nodes of the bucket use.
    registry: Arc<Registry>,
    /// Expiry and renewal. `None` if no node can delete an object that this node reports as present.
    lifetime: Option<Arc<Lifetime>>,
    /// `None` if the bucket was not probed, so that it may have no version object.
    identity_check: Option<IdentityCheck>,
    group: TaskGroup,
}

impl Bucket {
    /// Connects to a bucket, checks that it allows writes, reads and deletes, and detects support
    /// for conditional writes. The checks take at most about ten seconds. `group` owns the
    /// background tasks.
    ///
    /// # Errors
    /// If a check fails. The one-line message says which setting to look at.
    pub async fn open(
        settings: BucketSettings,
        group: &TaskGroup,
    ) -> Result<Arc<Self>, BucketError> {
        let objects = connect::connect(&settings)?;
        let opened = Self::open_over(objects, settings.clone(), group).await;
        opened.map_err(|error| error.explained_by(&settings))
    }

    /// Like [`Bucket::open`], with existing clients. The location supplies the key prefix.
    ///
    /// # Errors
    /// As [`Bucket::open`].
    pub async fn open_over(
        objects: Objects,
        settings: BucketSettings,
        group: &TaskGroup,
    ) -> Result<Arc<Self>, BucketError> {
        if let Some(Err(too_short)) = settings.expire_after.map(Policy::new) {
            return Err(BucketError::ExpireAfter { what: too_short.to_string() });
        }
        let honours_conditions = probe::probe(&objects, &settings).await?;
        let mut bucket = Self::assemble(objects, settings, honours_conditions, group);
        bucket.join_expiry().await.map_err(|failure| BucketError::Unreachable {
            location: bucket.settings.location.to_string(),
            step: "read the bucket's expiry settings and clock",
            what: failure.to_string(),
        })?;
        if let BucketLocation::Folder(root) = &bucket.settings.location {
            folder::maintain(root, group);
        }
        let bucket = Arc::new(Self { identity_check: Some(IdentityCheck::default()), ..bucket });
        group.spawn("bucket settings", Arc::clone(&bucket).watch_retention(group.stop()));
        Ok(bucket)
    }

    /// Creates a tier from existing clients without probing the bucket.
    pub fn over(
        objects: Objects,
        settings: BucketSettings,
        honours_conditions: bool,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let mut bucket = Self::assemble(objects, settings, honours_conditions, group);
        if bucket.settings.expire_after.is_some() {
            bucket.start_heartbeat();
            bucket.start_lifetime();
        }
        Arc::new(bucket)
    }

    /// Registers this node's `expire_after`, and follows ages and deletions if any node may delete objects.
    async fn join_expiry(&mut self) -> Result<(), Failure> {
        let may_others_delete = self.registry.register().await?;
        self.start_heartbeat();
        if may_others_delete || self.settings.expire_after.is_some() {
            self.start_lifetime().ready().await?;
        }
        Ok(())
    }

    fn start_heartbeat(&self) {
        self.group.spawn("expiry heartbeat", Arc::clone(&self.registry).run(self.group.stop()));
    }

    fn start_lifetime(&mut self) -> &Lifetime {
        let Self { store, keys, registry, budget, honours_conditions, group, .. } = &*self;
        let lifetime = Lifetime::start(store, keys, registry, budget, *honours_conditions, group);
        self.lifetime.insert(lifetime)
    }

    fn assemble(
        objects: Objects,
        settings: BucketSettings,
        honours_conditions: bool,
        group: &TaskGroup,
    ) -> Self {
        let keys = Keys::new(&prefix(&settings.location));
        let store = Store::new(objects, settings.deadline);
        let store = Arc::new(store.with_space_probe(keys.meta(hang_up::PROBE_NAME)));
        let budget = Arc::new(Budget::new(settings.buffer_bytes, settings.deadline));
        let policy = settings.expire_after.map_or(Policy::KEEP_ALL, Policy::clamped);
        Self {
            existence: ExistenceCache::new(policy.existence_ttl()),
            registry: Arc::new(Registry::new(&store, &keys, policy)),
            writes: MergedWrites::default(),
            retention: Mutex::default(),
            lifetime: None,
            honours_conditions,
            identity_check: None,
            group: group.clone(),
            keys,
            store,
            budget,
            settings,
        }
    }

    /// The blobs of an instance.
    pub fn cas(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Cas> {
        Arc::new(cas::BucketCas::new(self, instance))
    }

    /// The results of an instance. They are not checked to be complete.
    pub fn action_cache(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn ActionCache> {
        Arc::new(ResultRecords(records::BucketRecords::new(self, instance)))
    }

    /// The named records of an instance.
    pub fn records(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Records> {
        Arc::new(records::BucketRecords::new(self, instance))
    }

    /// The store for log journals.
    pub fn log_journals(self: &Arc<Self>) -> Arc<dyn JournalStore> {
        Arc::new(journal::Journals(Arc::clone(self)))
    }

    /// The counters since startup.
    pub fn stats(&self) -> BucketStats {
        let mut stats = self.store.counters.stats();
        if let Some(lifetime) = &self.lifetime {
            lifetime.add_to(&mut stats);
        }
        stats
    }

    /// What the latest requests say about the bucket.
    pub fn recent_attempts(&self) -> RecentAttempts {
        self.store.counters.attempts.recent()
    }

    /// Adds the counts and durations of requests.
    pub fn add_metrics(&self, scrape: &mut bbb_metrics::Scrape) {
        self.store.counters.attempts.add_to(scrape);
    }

    /// The raw client, for objects other than blobs and results. Its requests are not counted.
    pub fn objects(&self) -> Arc<dyn ObjectStore> {
        self.store.objects()
    }

    /// The key for a caller-chosen name below the bucket's prefix.
    pub fn key(&self, name: &str) -> Path {
        let names = Path::from(name);
        names.parts().fold(prefix(&self.settings.location), |key, part| key.join(part))
    }

    /// The minimum time for which an object stays readable after it was found or written. `None` if
    /// objects never expire.
    pub fn guaranteed_lifetime(&self) -> Option<Duration> {
        self.settings.expire_after.map(|_| self.registry.policy().guaranteed_lifetime())
    }

    /// Whether a create-if-absent write fails when the object exists. Some servers ignore the
    /// condition.
    pub const fn honours_conditions(&self) -> bool {
        self.honours_conditions
    }
}

impl BackingStores for Bucket {
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore {
        BackingStore { cas: self.cas(instance), results: self.action_cache(instance) }
    }
}

impl SharedStore for Bucket {
    fn existence(self: Arc<Self>, instance: &InstanceName) -> Arc<dyn Existence> {
        Arc::new(existence::HeadExistence { bucket: self, instance: instance.clone() })
    }
}

/// The prefix of all keys.
fn prefix(location: &BucketLocation) -> Path {
    match location {
        BucketLocation::S3 { prefix, .. } | BucketLocation::Cloud { prefix, .. } => prefix.clone(),
        BucketLocation::Folder(_) => Path::default(),
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bucket({})", self.settings.location)
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("location", &self.settings.location).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
