//! Puts the HTTP caches of build tools on the node's port.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use bbb_access::Gate;
use bbb_digest::{Digest, InstanceName};
use bbb_grpc::{Budgets, OtherProtocol};
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::PeerTier;
use bbb_tool_caches::{PendingBlobs, Settings, ToolCaches};
use futures::future::BoxFuture;

use crate::services::{Dependencies, max_blob_bytes};

struct OnPort(Arc<ToolCaches>);

#[derive(Debug)]
struct OnPeers(Arc<PeerTier>);

/// Starts the caches. They record their use until `tasks` stop.
pub(crate) fn start(
    node: &Dependencies<'_>,
    gate: Gate,
    budgets: &Budgets,
    tasks: &TaskGroup,
) -> Arc<dyn OtherProtocol> {
    let settings = Settings {
        gate,
        disk: Arc::clone(node.disk),
        pending: node
            .cluster
            .map(|(membership, _)| Arc::new(OnPeers(Arc::clone(membership.tier()))) as _),
        memory: budgets.request_memory(),
        // A body lies on the disk until its digest is known.
        max_body_bytes: max_blob_bytes(node.settings).min(node.settings.cache_size_bytes / 2),
        client_results: node.settings.client_results,
        recorder: node.insight.recorder.clone(),
    };
    Arc::new(OnPort(ToolCaches::start(settings, tasks)))
}

impl OtherProtocol for OnPort {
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

impl PendingBlobs for OnPeers {
    fn find<'a>(
        &'a self,
        instance: &'a InstanceName,
        hash: Digest,
    ) -> BoxFuture<'a, Option<Digest>> {
        Box::pin(self.0.pending_by_hash(instance, hash))
    }
}
