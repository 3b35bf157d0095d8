//! Combines a node's local cache with a backing store that all nodes share: the bucket, or a peer
//! in front of it. The node serves clients, workers and peers from the result.
//!
//! Guarantees:
//! - A write is acknowledged, and a blob is reported as present, only if it is durable in the
//!   backing store.
//! - Cache hits do not contact the backing store, so its outages affect only calls that need it.
//! - Concurrent readers of an uncached blob share one fetch, and read a large blob while it
//!   arrives.
//! - A failure of the local cache does not fail a call that the backing store can serve.
//! - A fault of the backing store is never reported as a miss.
//!
//! A blob's digest is verified before its last bytes are served and before it is cached. That is
//! impossible for a range of a large uncached blob, so the backing store must verify ranges itself.
//! The bucket does so with chunk hashes.
//!
//! The local cache holds only copies. They can be evicted at any time, and do not prove that the
//! backing store still has the blob. With `write_back`, the disk acknowledges a write, which is
//! *pending* until its upload, and a second node keeps a *replica* meanwhile. That is the exception
//! to this and to the first guarantee.
//!
//! Each policy is a layer that implements `Cas` or `ActionCache` and wraps another. [`Tiers`]
//! stacks them, outermost first:
//!
//! | layer | its one job |
//! |---|---|
//! | `write_back` | acknowledges writes from the local store, and uploads them later |
//! | `by_owner` | in a cluster, picks the route: to the bucket for digests that this node owns, else to their owner |
//! | `read_once` | keeps small blobs of other owners off the disk until they are read again |
//! | `write_through` | writes a blob to the local cache and the backing store at once |
//! | `read_through` | reads from the local cache, and fills it on a miss |
//! | `reuse_chunks` | fetches only the chunks of a large blob that no cached blob has |
//!
//! The crate knows the local and the backing store only by the traits of `bbb-store`, and knows no
//! gRPC.

mod by_owner;
mod direct;
mod read_once;
mod read_through;
mod reuse_chunks;
mod stack;
#[cfg(test)]
mod tests;
mod write_back;
mod write_through;

pub use by_owner::Owners;
pub use reuse_chunks::{ChunkOrigins, ChunkSource};
pub use stack::{Tiers, TiersSettings, Upstream};
pub use write_back::{
    PendingAge, PendingEntries, PendingWriteBacks, Replica, ReplicaAvailability, ReplicaOrigin,
    ReplicaPeers, WriteBackQueue, WriteBackSettings,
};
