//! Replication of pending write-backs, which lets an acknowledged write survive the loss of its
//! machine. `bbb-node-rpc` implements the trait.
//!
//! The node that accepts a write, its origin, sends a replica to one peer before it queues the
//! entry itself. An entry that is reported as present is therefore on two nodes. Last, the origin
//! announces both to the cluster. The peer queues and serves the replica, but leaves the upload to
//! the origin, which it polls:
//!
//! | the origin | a blob's replica | a result's replica |
//! |---|---|---|
//! | still has the entry | stays | stays |
//! | is done with it | is uploaded if the bucket lacks it | is discarded |
//! | does not answer, or has restarted | the same | is uploaded, unless the bucket has a newer result |
//!
//! A stopping peer does not poll, and acts as in the last row. It replicates what it cannot upload
//! in time, and so becomes the origin of that.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{ActionResult, Cas, EntryKind, QueueEntry, Result};

/// The peers that store this node's replicas, and whose replicas this node stores.
#[dyn_async]
pub trait ReplicaPeers: Send + Sync + 'static {
    /// Whether a new entry needs a replica, and whether one can be made. Calls no other node.
    fn availability(&self) -> ReplicaAvailability;

    /// Replicates a blob from `local`.
    async fn replicate_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        local: &dyn Cas,
    ) -> Replica;

    /// Replicates a result.
    async fn replicate_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
    ) -> Replica;

    /// Tells the other nodes that an entry is pending here, and on the node of its `replica`.
    async fn announce(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
        replica: Replica,
    );

    /// Queries the state of a replica's original on its origin.
    async fn origin_state(&self, origin: &ReplicaOrigin, copy: &QueueEntry) -> OriginState;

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
    /// The node of this name has it.
    On(Arc<str>),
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

/// The state of an entry on its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OriginState {
    /// The origin will upload the entry, or a newer result of the action.
    Pending,
    /// The origin has uploaded or dropped the entry.
    Finished,
    /// The origin does not answer, has left, or has restarted.
    Unknown,
}
