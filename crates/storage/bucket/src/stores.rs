//! Exposes a [`Bucket`] through the storage traits of `bbb-store` (CAS, action cache, records, log
//! journals), so that callers need not know its format.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    ActionCache, BackingStore, BackingStores, BucketIndex, Cas, Records, ResultRecords,
    SharedStore, journal::JournalStore,
};

use super::Bucket;

/// The blobs (`cas.rs`) and records (`records.rs`) of one instance.
#[derive(Clone, Debug)]
pub(super) struct InstanceStore {
    pub(super) bucket: Arc<Bucket>,
    pub(super) instance: InstanceName,
}

impl InstanceStore {
    fn new(bucket: &Arc<Bucket>, instance: &InstanceName) -> Self {
        Self { bucket: Arc::clone(bucket), instance: instance.clone() }
    }
}

impl fmt::Display for InstanceStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.bucket, self.instance)
    }
}

impl Bucket {
    /// The blobs of an instance.
    pub fn cas(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Cas> {
        Arc::new(InstanceStore::new(self, instance))
    }

    /// The results of an instance. This store does not check that their output blobs exist.
    pub fn action_cache(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn ActionCache> {
        Arc::new(ResultRecords(InstanceStore::new(self, instance)))
    }

    /// The named records of an instance.
    pub fn records(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Records> {
        Arc::new(InstanceStore::new(self, instance))
    }

    /// The store for log journals.
    pub fn log_journals(self: &Arc<Self>) -> Arc<dyn JournalStore> {
        Arc::<Self>::clone(self)
    }
}

impl BackingStores for Bucket {
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore {
        BackingStore { cas: self.cas(instance), results: self.action_cache(instance) }
    }

    fn index(self: Arc<Self>) -> Option<Arc<dyn BucketIndex>> {
        Some(self)
    }
}

impl SharedStore for Bucket {
    fn unknown(&self, instance: &InstanceName, digests: &[Digest]) -> Vec<Digest> {
        self.packs.unknown(instance, digests)
    }
}
