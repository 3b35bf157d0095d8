//! Opens a bucket, and starts its background tasks.

use std::sync::{Arc, Mutex};

use bbb_bucket_client::{
    BucketError, BucketLocation, BucketSettings, ObjectClients, budget::BufferBudget, connect,
    folder, peer_reads::PeerFallback, retry::Failure, store::BucketClient,
};
use bbb_bucket_format1::Format1;
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies,
    format::{Format, VERSION_NAME, VersionWatch},
    keys::ObjectKeys,
    policy::ExpiryPolicy,
};
use bbb_bucket_packs::Packs;
use bbb_lifecycle::TaskGroup;

use super::{Bucket, maintenance::upgrade_at_start, probe::probe};

/// The top-level folders in which nodes write objects. In a `file://` bucket, only these are
/// cleared of partial uploads.
const FOLDERS: [&str; 7] =
    ["v1", "v2", "insight", "cold-tools", "access", "scheduler", "cluster-key"];

/// The object, below `meta`, whose write shows whether the server is full.
const SPACE_PROBE: &str = "probe/space";

impl Bucket {
    /// Connects to a bucket, and checks that it allows writes, reads and deletes, which takes at
    /// most about ten seconds. Then upgrades it if it has format 1. `group` owns the background
    /// tasks.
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
        objects: ObjectClients,
        settings: BucketSettings,
        group: &TaskGroup,
    ) -> Result<Arc<Self>, BucketError> {
        if let Some(Err(too_short)) = settings.expire_after.map(ExpiryPolicy::new) {
            return Err(BucketError::ExpireAfter { what: too_short.to_string() });
        }
        if probe(&objects, &settings).await? != Format::Two {
            Box::pin(upgrade_at_start(&objects, &settings)).await?;
        }
        let bucket = Self::assemble(objects, settings, group);
        bucket.start().await.map_err(|failure| BucketError::Unreachable {
            location: bucket.settings.location.to_string(),
            step: "read the bucket's index, expiry settings and clock",
            what: failure.to_string(),
        })?;
        if let BucketLocation::Folder(root) = &bucket.settings.location {
            folder::maintain(root, &FOLDERS, group);
        }
        let bucket = Arc::new(bucket);
        group.spawn_until_stop("bucket settings", Arc::clone(&bucket).watch_retention());
        Ok(bucket)
    }

    /// Creates a tier from existing clients, for a bucket that [`Self::create_packs`] has set up.
    /// Sends no request.
    pub fn over_packs(
        objects: ObjectClients,
        settings: BucketSettings,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let bucket = Self::assemble(objects, settings, group);
        bucket.packs.start(Format::Two);
        Arc::new(bucket)
    }

    /// Sets up an empty bucket in format 2. Returns whether that has succeeded.
    pub async fn create_packs(objects: ObjectClients, settings: &BucketSettings) -> bool {
        let store = BucketClient::new(objects, settings.deadline);
        let version = ObjectKeys::new(&settings.location.prefix()).meta(VERSION_NAME);
        Packs::create(&store, settings).await.is_ok()
            && store.put(&version, Format::Two.text().into()).await.is_ok()
    }

    /// Records this node's `expire_after` in the bucket, so that other nodes delete nothing sooner.
    /// Then loads the index.
    async fn start(&self) -> Result<(), Failure> {
        self.expiry_policies.register().await?;
        let heartbeat = Arc::clone(&self.expiry_policies).run(self.group.stop());
        self.group.spawn("expiry heartbeat", heartbeat);
        self.packs.start(Format::Two);
        self.packs.ready().await?;
        self.packs.restore_version().await
    }

    /// Builds the handle without any request.
    pub(super) fn assemble(
        objects: ObjectClients,
        settings: BucketSettings,
        group: &TaskGroup,
    ) -> Self {
        let keys = ObjectKeys::new(&settings.location.prefix());
        let store = BucketClient::new(objects, settings.deadline);
        let store = Arc::new(store.with_space_probe(keys.meta(SPACE_PROBE)));
        let budget = Arc::new(BufferBudget::new(settings.buffer_bytes, settings.deadline));
        let policy = settings.expire_after.map_or(ExpiryPolicy::KEEP_ALL, ExpiryPolicy::clamped);
        let expiry_policies = Arc::new(ExpiryPolicies::new(&store, &keys, policy));
        Self {
            version: VersionWatch::new(&store, &keys),
            format1: Format1::new(&store, &keys, &budget),
            packs: Packs::new(&store, &settings, &expiry_policies, &budget, group),
            expiry_policies,
            retention: Mutex::default(),
            last_read_settings: Mutex::default(),
            peers: PeerFallback::default(),
            own_mark_check: tokio::sync::Notify::new(),
            group: group.clone(),
            keys,
            store,
            budget,
            settings,
        }
    }
}
