//! Serves the HTTP caches for ccache, Gradle and other tools (`bbb-tool-caches`) on the node's
//! port, through adapters for the router and the peers.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use bbb_access::{Gate, OutageGuard};
use bbb_digest::{Digest, InstanceName};
use bbb_grpc::{Budgets, OtherProtocol};
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::PeerTier;
use bbb_tool_caches::{PendingBlobs, Settings, ToolCaches};
use futures::future::BoxFuture;

use super::{ServiceDependencies, max_blob_bytes};

/// Takes the requests for tool caches out of the port's traffic.
pub(crate) struct ToolCacheProtocol(pub(crate) Arc<ToolCaches>);

/// Finds blobs that still await write-back on other nodes.
#[derive(Debug)]
struct PeerPendingBlobs(Arc<PeerTier>);

/// Starts the caches. They record their use until `tasks` stop.
pub(crate) fn start(
    node: &ServiceDependencies<'_>,
    gate: Gate,
    outage: OutageGuard,
    budgets: &Budgets,
    tasks: &TaskGroup,
) -> Arc<ToolCaches> {
    let settings = Settings {
        gate,
        disk: Arc::clone(node.disk),
        outage,
        pending: node
            .cluster
            .map(|(membership, _)| Arc::new(PeerPendingBlobs(Arc::clone(membership.tier()))) as _),
        memory: budgets.request_memory(),
        // A body lies on the disk until its digest is known, so it must fit there even with a
        // bucket.
        max_body_bytes: max_blob_bytes(node.settings).min(node.settings.cache_size_bytes / 2),
        client_results: node.settings.client_results,
        saves: Arc::clone(node.saves),
        recorder: node.insight.recorder.clone(),
    };
    ToolCaches::start(settings, tasks)
}

impl OtherProtocol for ToolCacheProtocol {
    fn answer(
        self: Arc<Self>,
        request: Request,
    ) -> Result<BoxFuture<'static, Response>, Box<Request>> {
        if !ToolCaches::serves(request.uri().path()) {
            return Err(Box::new(request));
        }
        Ok(Box::pin(Arc::clone(&self.0).serve(request)))
    }
}

impl PendingBlobs for PeerPendingBlobs {
    fn find<'a>(
        &'a self,
        instance: &'a InstanceName,
        hash: Digest,
    ) -> BoxFuture<'a, Option<Digest>> {
        Box::pin(self.0.pending_by_hash(instance, hash))
    }
}
