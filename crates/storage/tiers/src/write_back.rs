//! Write-back (`--write_back`): the local disk acknowledges a write, and a background task uploads
//! it.
//!
//! - A pending entry survives `kill -9`, is never evicted, is readable, and counts as present.
//! - A result is uploaded after the blobs of this queue that it needs, and waits for no others.
//!   Those may be pending on a node that is down, so no missing blob is a reason to drop a result.
//! - An entry that keeps failing is set aside: it is retried rarely, and delays neither other
//!   entries nor a stop.
//! - A result that waited over a restart or for minutes does not replace a result in the backing
//!   store.
//! - Beyond the queue's limits, blobs are written through.
//! - In a cluster, an entry is replicated to a second node before it is acknowledged. Otherwise it
//!   is written through.
//! - Small entries are uploaded in batches, so that the backing store can put them into one object.
//!
//! After a power loss, files with a wrong hash are dropped.
//!
//! A `QueueStore` persists the entries, `backlog` orders them, and `queue` combines the two.
//! `upload` drains the queue, with an `attempt` for each entry. `blobs` and `results` are the
//! layers that fill the queue, and `peer_access` exposes it to other nodes. `replication` has the
//! rules for replicas.

mod attempt;
mod backlog;
mod blobs;
mod peer_access;
mod pending_since;
mod queue;
mod replication;
mod results;
mod upload;

pub use backlog::PendingWriteBacks;
pub(crate) use blobs::QueuedBlobs;
pub use peer_access::PendingEntries;
pub use pending_since::PendingAge;
pub(crate) use queue::UploadTarget;
#[cfg(test)]
pub(crate) use queue::{Admission, MAX_WAITING};
pub use queue::{WriteBackQueue, WriteBackSettings};
pub use replication::{Replica, ReplicaAvailability, ReplicaOrigin, ReplicaPeers};
pub(crate) use results::QueuedResults;
