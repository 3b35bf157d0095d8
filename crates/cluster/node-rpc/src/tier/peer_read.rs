//! The outcome of reading a blob from a peer, which tells the caller where to look next, and the
//! check of the received bytes against their digest. Single and batched reads share both.

use bbb_digest::Digest;
use bbb_membership::MemberId;
use bbb_store::{Blob, ReadOptions, checked::verify_read};

/// The outcome of one read from a peer.
#[derive(Debug)]
pub(super) enum PeerRead {
    Found(Blob),
    /// The node does not have the blob. From an owner, this means that the bucket does not either.
    Missing,
    /// The node was unreachable or too slow. Try another node.
    Unreachable,
    /// The node could not serve the blob. Fall back to the bucket.
    Failed,
}

/// Checks a blob from `peer` against its digest. A stream is checked as it is read.
pub(super) async fn verified(
    peer: &MemberId,
    blob: Blob,
    digest: Digest,
    options: ReadOptions,
) -> PeerRead {
    match verify_read(blob, digest, options).await {
        Ok(blob) => PeerRead::Found(blob),
        Err(error) => {
            tracing::warn!(
                id = "peer_blob_damaged", %peer, %digest, %error,
                "Blob from a peer does not match its digest; using another source. Check the peer's disk and memory"
            );
            PeerRead::Failed
        }
    }
}
