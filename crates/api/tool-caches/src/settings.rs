//! The dependencies and limits that the node passes to [`ToolCaches`](crate::ToolCaches) at
//! startup.

use std::sync::Arc;

use bbb_access::{Gate, OutageGuard};
use bbb_digest::{Digest, InstanceName};
use bbb_disk::Disk;
use bbb_rows::Recorder;
use bbb_sync::Budget;
use futures::future::BoxFuture;

/// The configuration of the tool caches.
#[derive(Debug)]
pub struct Settings {
    /// Authorizes callers and provides their stores.
    pub gate: Gate,
    /// Spools uploads until their digest is known, and finds blobs by their hash.
    pub disk: Arc<Disk>,
    /// Keeps requests from waiting for a bucket that is down.
    pub outage: OutageGuard,
    /// The pending write-backs of other nodes. `None` outside a cluster.
    pub pending: Option<Arc<dyn PendingBlobs>>,
    /// The memory for bodies. A transfer that gets none continues in small pieces.
    pub memory: Budget,
    /// The size limit of a request body.
    pub max_body_bytes: u64,
    /// Whether clients may store results and entries.
    pub client_results: bool,
    /// Records usage in the table `tool_caches`.
    pub recorder: Recorder,
    /// Learns of each shared save of `run`.
    pub saves: Arc<dyn SaveList>,
}

/// The saves of `run` that are to have spare runners.
pub trait SaveList: Send + Sync + std::fmt::Debug {
    /// Adds the save that the call with `action` has made. It replaces that of the same `series`.
    fn add(&self, instance: &InstanceName, action: Digest, series: u64);
}

/// The blobs that other nodes have acknowledged and not yet written to the bucket.
pub trait PendingBlobs: Send + Sync + std::fmt::Debug {
    /// Finds a pending blob by its hash. The size in `hash` is ignored.
    fn find<'a>(
        &'a self,
        instance: &'a InstanceName,
        hash: Digest,
    ) -> BoxFuture<'a, Option<Digest>>;
}
