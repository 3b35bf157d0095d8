//! [`Bucket`], a node's handle on its object store, with accessors for statistics and guarantees.
//! The other modules of this crate add its operations.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::{
    BucketSettings, BucketStats, RecentAttempts, budget::BufferBudget, peer_reads::PeerFallback,
    retry::Failure, store::BucketClient,
};
use bbb_bucket_format1::Format1;
use bbb_bucket_layout::{expiry_policies::ExpiryPolicies, format::VersionWatch, keys::ObjectKeys};
use bbb_bucket_packs::{GUARANTEED_LIFETIME_WITH_LIMIT, Packs};
use bbb_lifecycle::TaskGroup;
use bbb_store::Error;
use bytes::Bytes;
use object_store::{ObjectStore, path::Path};

use super::retention_finding::RetentionFinding;

/// A bucket of blobs and results.
pub struct Bucket {
    pub(super) settings: BucketSettings,
    pub(super) keys: ObjectKeys,
    pub(super) store: Arc<BucketClient>,
    /// The latest findings about the bucket's lifecycle rules and versioning; `None` before the
    /// first check.
    pub(super) retention: Mutex<Option<Vec<RetentionFinding>>>,
    /// The last value of each shared setting. A read that gives it again needs no confirmation.
    pub(super) last_read_settings: Mutex<BTreeMap<&'static str, Bytes>>,
    pub(super) peers: PeerFallback,
    pub(super) budget: Arc<BufferBudget>,
    /// The values of `--expire_after` that the nodes of the bucket use.
    pub(super) expiry_policies: Arc<ExpiryPolicies>,
    pub(super) version: Arc<VersionWatch>,
    /// Reads the objects from before an upgrade.
    pub(super) format1: Arc<Format1>,
    pub(super) packs: Packs,
    /// Wakes the task that restores this node's marker object (`marks.rs`). Peers look for that
    /// object to confirm that they use the same bucket.
    pub(super) own_mark_check: tokio::sync::Notify,
    pub(super) group: TaskGroup,
}

impl Bucket {
    /// The counters since startup.
    pub fn stats(&self) -> BucketStats {
        self.store.counters.stats()
    }

    /// The outcomes of the latest requests, for health checks.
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
        names.parts().fold(self.settings.location.prefix(), |key, part| key.join(part))
    }

    /// The minimum time for which an object stays readable after it was found or written. `None` if
    /// objects never expire.
    pub fn guaranteed_lifetime(&self) -> Option<Duration> {
        let by_age = self
            .settings
            .expire_after
            .map(|_| self.expiry_policies.in_force().guaranteed_lifetime());
        // Past evictions show that another node has `--bucket_size`, which shortens the guarantee
        // too.
        let is_limited = self.settings.limit_bytes.is_some() || self.packs.has_evicted();
        by_age.into_iter().chain(is_limited.then_some(GUARANTEED_LIFETIME_WITH_LIMIT)).min()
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

/// The error for a request that has failed while doing `what`.
pub(super) fn unavailable(what: &str, failure: Failure) -> Error {
    Error::unavailable(what, io::Error::other(failure))
}
