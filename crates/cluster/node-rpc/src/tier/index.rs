//! The bucket's index as a member uses it. Before a blob is reported missing, the member also asks
//! the nodes that may hold that blob as a pending write-back.

use std::sync::Arc;

use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{BucketIndex, Result};

use super::PeerTier;

impl PeerTier {
    /// Wraps the bucket's index for the calls of clients.
    pub fn with_pending_index(
        self: &Arc<Self>,
        bucket: Arc<dyn BucketIndex>,
    ) -> Arc<dyn BucketIndex> {
        Arc::new(MemberIndex { tier: Arc::clone(self), bucket })
    }
}

#[derive(Debug)]
struct MemberIndex {
    tier: Arc<PeerTier>,
    bucket: Arc<dyn BucketIndex>,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl BucketIndex for MemberIndex {
    /// Each writer announces its pending blobs, and this node keeps a mirror of those lists. If an
    /// announcement is lost while the writer cannot reach this node, the mirror still looks
    /// complete. So the writers themselves are asked about the `missing` blobs.
    async fn catch_up(&self, instance: &InstanceName, missing: &[Digest]) -> Result<()> {
        self.tier.writers.check_mirrors(&self.tier.current_view(), instance, missing).await;
        self.bucket.catch_up(instance, missing).await
    }

    async fn chunks(&self, instance: &InstanceName, digest: Digest) -> Result<Option<Vec<Digest>>> {
        self.bucket.chunks(instance, digest).await
    }

    async fn read_order(&self, instance: &InstanceName, digests: &[Digest]) -> Result<Vec<usize>> {
        self.bucket.read_order(instance, digests).await
    }

    async fn find_by_hash(
        &self,
        instance: &InstanceName,
        function: Function,
        hash: &[u8],
    ) -> Result<Option<Digest>> {
        self.bucket.find_by_hash(instance, function, hash).await
    }
}
