//! Replication of pending write-backs, which lets an acknowledged write survive the loss of its
//! machine. `bbb-node-rpc` implements the trait.
//!
//! The node that accepts a write, its origin, sends a replica to one peer before it queues the
//! entry itself. An entry that is reported as present is therefore on two nodes. Last, the origin
//! announces both to the cluster. The peer queues and serves the replica, but leaves the upload to
//! the origin, which it polls. Once the origin is done with the entry, does not answer or has
//! restarted, the peer uploads the replica, unless the bucket has it or a newer result.
//!
//! A stopping peer does not wait for the origin. It replicates what it cannot upload in time to two
//! nodes, and so becomes the origin of that.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Cas, EntryKind, QueueEntry, Result};

/// The peers that store this node's replicas, and whose replicas this node stores.
#[dyn_async]
pub trait ReplicaPeers: Send + Sync + 'static {
    /// Whether a new entry needs a replica, and whether one can be made. Calls no other node.
    fn availability(&self) -> ReplicaAvailability;

    /// Replicates a blob from `local` to as many as `wanted` nodes.
    async fn replicate_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        local: &dyn Cas,
        wanted: usize,
    ) -> Replica;

    /// Replicates a result to as many as `wanted` nodes.
    async fn replicate_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        wanted: usize,
    ) -> Replica;

    /// Tells the other nodes that an entry is pending here, and on the nodes of its `replica`.
    async fn announce(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
        replica: Replica,
    );

    /// Whether the origin of a replica answers that it will upload the entry, or a newer result.
    async fn is_left_to(&self, origin: &ReplicaOrigin, copy: &QueueEntry) -> bool;

    /// Whether the bucket has a blob. Pending entries do not count.
    ///
    /// # Errors
    /// [`Error::Unavailable`](bbb_store::Error::Unavailable) on any fault.
    async fn is_uploaded(&self, instance: &InstanceName, digest: Digest) -> Result<bool>;
}

/// Whether a new entry can be replicated, given the cluster's current members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaAvailability {
    /// There is no other member. The local disk acknowledges the entry.
    Alone,
    /// Some member may accept a replica.
    Possible,
    /// No member accepts replicas. The entry is written through.
    Impossible,
}

/// The outcome of replicating an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replica {
    /// The nodes of these names have it. There is at least one.
    On(Vec<Arc<str>>),
    /// This node is alone, or the blob is safe already.
    NotNeeded,
    /// No node has taken it, so the entry must be written through.
    Refused,
}

/// The process that sent a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaOrigin {
    /// The node's name.
    pub name: Arc<str>,
    /// Distinguishes the starts of the node. A later process may have started with an empty disk.
    pub generation: u64,
}
