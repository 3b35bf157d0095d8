//! Write-back (`--write_back`): the local disk acknowledges a write, and a background task uploads it.
//!
//! - A pending entry survives `kill -9`, is never evicted, is readable, and counts as present.
//! - A result is uploaded after the blobs of this queue that it needs, and waits for no others.
//! - An entry that keeps failing is set aside: it is retried rarely, and delays neither other entries nor a stop.
//! - A result that waited over a restart or for minutes does not replace a result in the backing store.
//! - Beyond the queue's limits, blobs are written through.
//!
//! Pending entries exist on this machine only. After a power loss, files with a wrong hash are dropped.
//!
//! `journal` holds the entries on disk, `backlog` decides their order, `queue` combines the two, `upload` empties
//! the queue, `results` serves pending results, and `shared` shows the queue to other nodes.

mod backlog;
mod journal;
mod queue;
mod results;
mod shared;
mod upload;

pub use backlog::PendingWriteBacks;
pub use queue::WriteBackSettings;
pub(super) use queue::{Claim, Queue, Target};
pub(super) use results::Queued;
pub use shared::{PendingEntries, PendingSince};
