//! What upkeep needs from the rest of the node.

use std::io;

use async_trait::async_trait;
use bbb_digest::{Digest, InstanceName};

/// The node that upkeep runs on.
#[async_trait]
pub trait Host: Send + Sync {
    /// Whether this node sweeps for the cluster. It does no harm if two do for a while.
    fn sweeps(&self) -> bool;

    /// Waits until the rows recorded so far are durable.
    async fn flush_rows(&self);

    /// Marks blobs as used. Absent blobs are no failure.
    async fn renew(&self, instance: &InstanceName, digests: &[Digest]) -> io::Result<()>;
}
