//! The backing store for the digests that other nodes own in the cluster's shared cache. A read
//! goes to the owner, so that the cluster fetches each blob from the bucket once, and falls back to
//! the bucket. A write goes to the bucket.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Encoding, Error, ReadOptions, Result, Source, SourceStream, checked::verify_read,
};

use crate::stats::add;

use super::{InstanceTier, Owner, peer_read::PeerRead};

#[derive(Debug)]
pub(super) struct RemoteOwnedCas {
    pub(super) instance_tier: InstanceTier,
    /// The store that this node serves to peers.
    pub(super) own: Arc<dyn Cas>,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for RemoteOwnedCas {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        if digest.is_empty() {
            return self.instance_tier.bucket.get(digest, options).await;
        }
        if let Some(blob) = self.instance_tier.get_announced(digest, options).await {
            return Ok(blob);
        }
        for owner in self.instance_tier.tier.owners(digest) {
            // This node is next if it is the second owner and the first is unreachable, or if the
            // view has just changed.
            let Owner::Other(owner) = owner else {
                let blob = self
                    .own
                    .get(digest, ReadOptions { prefer: Encoding::Identity, ..options })
                    .await?;
                // This store guarantees verified reads, and a file from the disk is not verified
                // yet.
                return verify_read(blob, digest, options).await;
            };
            match self.instance_tier.get_from_owner(&owner, digest, options).await {
                PeerRead::Found(blob) => return Ok(blob),
                PeerRead::Missing => return Err(Error::Missing(digest)),
                // Try the second owner, which received the same hints and never forwards the read
                // to another owner.
                PeerRead::Unreachable => {}
                PeerRead::Failed => break,
            }
        }
        add(&self.instance_tier.tier.counters.fallbacks, 1);
        self.instance_tier.get_pending_or_stored(digest, options).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.instance_tier
            .write_and_hint(digest, self.instance_tier.bucket.put(digest, source))
            .await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.instance_tier
            .write_and_hint(digest, self.instance_tier.bucket.put_verified(digest, stream))
            .await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.instance_tier.neither_pending_nor_stored(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.instance_tier.bucket.verifies_reads()
    }
}

impl fmt::Display for RemoteOwnedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "owners({})", self.instance_tier.bucket)
    }
}
