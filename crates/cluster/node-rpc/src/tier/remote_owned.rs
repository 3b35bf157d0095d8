//! The backing store for the digests that other nodes own in the cluster's shared cache. A read
//! goes to the owner, so that the cluster fetches each blob from the bucket once, and falls back to
//! the bucket. A write goes to the bucket.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_store::{
    Blob, Cas, Encoding, Error, ReadOptions, Result, Source, SourceStream, checked::verify_read,
};

use crate::stats::add;

use super::{InstanceTier, Owner, peer_read::PeerRead};

#[derive(Debug)]
pub(super) struct RemoteOwnedCas {
    pub(super) shared: InstanceTier,
    /// The store that this node serves to peers.
    pub(super) own: Arc<dyn Cas>,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Cas for RemoteOwnedCas {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        if digest.is_empty() {
            return self.shared.bucket.get(digest, wanted).await;
        }
        for owner in self.shared.tier.owners(digest) {
            let Owner::Other(owner) = owner else {
                let blob = self
                    .own
                    .get(digest, ReadOptions { prefer: Encoding::Identity, ..wanted })
                    .await?;
                // This store guarantees verified reads, and a file from the disk is not verified
                // yet.
                return verify_read(blob, digest, wanted).await;
            };
            match self.shared.get_from_owner(&owner, digest, wanted).await {
                PeerRead::Found(blob) => return Ok(blob),
                PeerRead::Missing => {
                    // Otherwise the existence cache would make this node skip the next upload of
                    // the blob.
                    self.shared.existence.record_missing(digest);
                    return Err(Error::Missing(digest));
                }
                // Try the second owner, which received the same hints and never forwards the read
                // to another owner.
                PeerRead::Unreachable => {}
                PeerRead::Failed => break,
            }
        }
        add(&self.shared.tier.counters.fallbacks, 1);
        self.shared.get_pending_or_stored(digest, wanted).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.shared.write_and_hint(digest, self.shared.bucket.put(digest, source)).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.shared.write_and_hint(digest, self.shared.bucket.put_verified(digest, stream)).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.shared.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.shared.bucket.verifies_reads()
    }
}

impl fmt::Display for RemoteOwnedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "owners({})", self.shared.bucket)
    }
}
