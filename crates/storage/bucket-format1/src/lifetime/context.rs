//! The expiry state that format 1's request path and its garbage collector share, and the
//! calculation of an object's expiry stage from its `Last-Modified`.

use std::sync::Arc;

use bbb_bucket_client::{retry::Failure, store::BucketClient};
use bbb_bucket_layout::{
    clock::ServerClock,
    expiry_policies::ExpiryPolicies,
    format::FormatWatch,
    keys::{ObjectKeys, ObjectKind},
    policy::Stage,
};
use object_store::ObjectMeta;

use super::deletions::Deletions;

/// A bucket with its clock, its expiry policy and its pending deletions.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) store: Arc<BucketClient>,
    pub(super) keys: ObjectKeys,
    pub(super) clock: Arc<ServerClock>,
    pub(super) expiry_policies: Arc<ExpiryPolicies>,
    pub(super) deletions: Deletions,
    pub(super) format: Arc<FormatWatch>,
}

impl Context {
    pub(super) fn new(
        store: &Arc<BucketClient>,
        keys: &ObjectKeys,
        expiry_policies: &Arc<ExpiryPolicies>,
        format: &Arc<FormatWatch>,
    ) -> Self {
        let clock = Arc::new(ServerClock::new(Arc::clone(store), keys));
        Self {
            store: Arc::clone(store),
            keys: keys.clone(),
            deletions: Deletions::new(store, keys, &clock),
            expiry_policies: Arc::clone(expiry_policies),
            format: Arc::clone(format),
            clock,
        }
    }

    /// An object's stage of expiry (fresh, aging, dead or deletable), by the last clock reading and
    /// the last known policy.
    pub(super) fn stage(&self, kind: ObjectKind, meta: &ObjectMeta) -> Stage {
        self.expiry_policies.in_force().stage(kind, self.clock.age(meta.last_modified.into()))
    }

    /// An object's stage, certain enough to tell a client. Costs no request for an object that is
    /// alive.
    pub(super) async fn checked_stage(
        &self,
        kind: ObjectKind,
        meta: &ObjectMeta,
    ) -> Result<Stage, Failure> {
        self.clock.check().await?;
        if self.stage(kind, meta) >= Stage::Dead {
            // A node with a longer `--expire_after` may have started and reported the object as
            // present.
            self.expiry_policies.refresh().await?;
        }
        Ok(self.stage(kind, meta))
    }
}
