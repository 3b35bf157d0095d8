//! [`Format1`], one node's handle on a bucket that stores each blob or record as one object. It
//! holds the client, the existence cache and the expiry tasks. The other modules add its
//! operations.

use std::sync::{Arc, OnceLock};

use bbb_bucket_client::{
    BucketSettings, budget::BufferBudget, retry::Failure, store::BucketClient,
};
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies,
    format::{Format, FormatWatch},
    keys::ObjectKeys,
};
use bbb_lifecycle::TaskGroup;

use crate::{existence_cache::ExistenceCache, lifetime::Lifetime, same_key::MergedWrites};

/// The state that all of a node's reads and writes of format 1 share.
#[derive(Debug)]
pub struct Format1 {
    pub(crate) settings: BucketSettings,
    pub(crate) keys: ObjectKeys,
    pub(crate) store: Arc<BucketClient>,
    pub(crate) existence: ExistenceCache,
    pub(crate) writes: MergedWrites,
    pub(crate) budget: Arc<BufferBudget>,
    /// Whether the server supports conditional writes.
    pub(crate) honours_conditions: bool,
    pub(crate) format: Arc<FormatWatch>,
    pub(crate) group: TaskGroup,
    expiry_policies: Arc<ExpiryPolicies>,
    /// The expiry and renewal tasks. Unset if no node can delete an object that this node reports
    /// as present.
    lifetime: OnceLock<Arc<Lifetime>>,
}

impl Format1 {
    /// Creates the handle. Sends no request and starts no task.
    pub fn new(
        store: &Arc<BucketClient>,
        settings: &BucketSettings,
        expiry_policies: &Arc<ExpiryPolicies>,
        budget: &Arc<BufferBudget>,
        format: &Arc<FormatWatch>,
        honours_conditions: bool,
        group: &TaskGroup,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings: settings.clone(),
            keys: ObjectKeys::new(&settings.location.prefix()),
            store: Arc::clone(store),
            existence: ExistenceCache::new(expiry_policies.in_force().existence_ttl()),
            writes: MergedWrites::default(),
            budget: Arc::clone(budget),
            honours_conditions,
            format: Arc::clone(format),
            group: group.clone(),
            expiry_policies: Arc::clone(expiry_policies),
            lifetime: OnceLock::new(),
        })
    }

    /// Starts expiry and renewal, once.
    pub fn start_lifetime(&self) {
        let Self {
            store, keys, expiry_policies, budget, format, honours_conditions, group, ..
        } = self;
        self.lifetime.get_or_init(|| {
            Lifetime::start(
                store,
                keys,
                expiry_policies,
                budget,
                format,
                *honours_conditions,
                group,
            )
        });
    }

    /// Waits until the server's clock and the pending deletions have been read, if expiry needs
    /// them.
    pub async fn ready(&self) -> Result<(), Failure> {
        let Some(lifetime) = self.lifetime.get() else { return Ok(()) };
        lifetime.ready().await
    }

    /// Expiry and renewal, while the bucket has format 1.
    pub(crate) fn lifetime(&self) -> Option<&Lifetime> {
        self.lifetime.get().map(Arc::as_ref).filter(|_| self.format.known() != Format::Two)
    }
}

impl Format1 {
    /// Empties the existence cache.
    pub fn forget_existence(&self) {
        self.existence.forget_all();
    }

    /// Whether no write is in progress.
    pub fn is_idle(&self) -> bool {
        self.writes.is_empty()
    }

    /// Renews an object, whatever its age.
    pub async fn renew(&self, meta: &object_store::ObjectMeta) -> Result<(), Failure> {
        self.lifetime().ok_or_else(|| Failure::unknown("nothing expires"))?.renew(meta).await
    }
}
