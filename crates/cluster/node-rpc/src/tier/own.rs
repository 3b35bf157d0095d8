//! The backing store for the digests that this node owns in the cluster's shared cache. A read
//! tries the disks of peers that are known to cache the blob, then pending write-backs and the
//! bucket. A write goes to the bucket.

use std::fmt;

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_membership::MemberId;
use bbb_store::{Blob, Cas, ReadOptions, Result, Source, SourceStream};

use crate::wire;

use super::{InstanceTier, Owner, peer_read::PeerRead};

/// How many peers are tried before the bucket.
const MAX_LOCATIONS_TRIED: usize = 3;

#[derive(Debug)]
pub(super) struct OwnedCas {
    pub(super) instance_tier: InstanceTier,
}

impl OwnedCas {
    /// Reads a blob from the location in this node's hints, or else from locations that the
    /// digest's other owners know.
    async fn get_from_locations(&self, digest: Digest, options: ReadOptions) -> Option<Blob> {
        let InstanceTier { tier, instance, .. } = &self.instance_tier;
        let mut tried: Vec<MemberId> = Vec::new();
        if let Some(location) = tier.hinted_location(instance, digest) {
            if let Some(blob) = self.try_location(&location, digest, options).await {
                return Some(blob);
            }
            tried.push(location);
        }
        for owner in tier.owners(digest).filter_map(Owner::other) {
            for location in self.locations_known_to(&owner, digest).await {
                if tried.len() >= MAX_LOCATIONS_TRIED {
                    return None;
                }
                if !tried.contains(&location) {
                    if let Some(blob) = self.try_location(&location, digest, options).await {
                        return Some(blob);
                    }
                    tried.push(location);
                }
            }
        }
        None
    }

    async fn try_location(
        &self,
        location: &MemberId,
        digest: Digest,
        options: ReadOptions,
    ) -> Option<Blob> {
        match self.instance_tier.get_from_peer_disk(location, digest, options).await {
            PeerRead::Found(blob) => Some(blob),
            PeerRead::Missing => {
                self.instance_tier.tier.hints.remove(
                    &self.instance_tier.instance,
                    digest,
                    &location.name,
                );
                None
            }
            PeerRead::Unreachable | PeerRead::Failed => None,
        }
    }

    /// Asks another owner which nodes hold a blob.
    async fn locations_known_to(&self, owner: &MemberId, digest: Digest) -> Vec<MemberId> {
        let locations = self.instance_tier.locate(owner, digest).await;
        let view = self.instance_tier.tier.view.borrow();
        let names = locations.iter().take(MAX_LOCATIONS_TRIED);
        names.filter_map(|name| wire::other_member(&view, name).cloned()).collect()
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for OwnedCas {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        // On a quiet node this would cost each read of an older blob a call.
        if self.instance_tier.tier.writers.is_listening()
            && let Some(blob) = self.instance_tier.get_announced(digest, options).await
        {
            return Ok(blob);
        }
        if !digest.is_empty()
            && let Some(blob) = self.get_from_locations(digest, options).await
        {
            return Ok(blob);
        }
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

impl fmt::Display for OwnedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "holders({})", self.instance_tier.bucket)
    }
}
