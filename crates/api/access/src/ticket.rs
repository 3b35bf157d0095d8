//! [`Ticket`]: an external worker's proof of a lease. A load balancer sends each call to any node,
//! so the proof travels with the call. The node to which the worker is connected renews it until
//! the lease ends. `ticket_header.rs` encodes it.

use std::time::Duration;

use bbb_digest::{Digest, InstanceName};

use crate::entries::now;

/// Lets a worker read the inputs of one action, and store blobs in the action's instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The id of the operation.
    pub operation: u128,
    /// The action's instance.
    pub instance: InstanceName,
    /// The digest of the `Action` message.
    pub action: Digest,
    /// The layers of the action's container image, which the worker may read too.
    pub image_layers: Vec<BlobKey>,
    /// In Unix seconds, by this node's clock.
    pub expires: u64,
}

/// The first 16 bytes of a blob's hash, which are enough to resist a second preimage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlobKey(pub(crate) [u8; 16]);

impl From<Digest> for BlobKey {
    fn from(digest: Digest) -> Self {
        Self(digest.hash().first_chunk().copied().unwrap_or_default())
    }
}

impl Ticket {
    /// The value of `expires` for a ticket that is issued now.
    pub fn expiry_after(lifetime: Duration) -> u64 {
        now() + lifetime.as_secs()
    }

    /// Whether it has expired at least `margin` ago.
    pub fn is_expired_for(&self, margin: Duration) -> bool {
        self.expires + margin.as_secs() <= now()
    }
}
