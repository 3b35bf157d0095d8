//! Serves the HTTP caches for ccache, Gradle and other tools (`bbb-tool-caches`) on the node's
//! port, through adapters for the router, the bucket's health and the peers.

use std::{fmt, sync::Arc};

use axum::{extract::Request, response::Response};
use bbb_access::Gate;
use bbb_bucket::Bucket;
use bbb_digest::{Digest, InstanceName};
use bbb_grpc::{Budgets, OtherProtocol};
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::PeerTier;
use bbb_tool_caches::{BucketState, PendingBlobs, Settings, ToolCaches};
use futures::future::BoxFuture;

use super::{ServiceDependencies, max_blob_bytes};
use crate::health::{BUCKET_CHECK_DEADLINE, NodeHealth, kinds};

/// Takes the requests for tool caches out of the port's traffic.
pub(crate) struct ToolCacheProtocol(pub(crate) Arc<ToolCaches>);

/// Tells the tool caches whether the bucket is down, so that they can answer with a quick miss.
struct WatchedBucket {
    bucket: Arc<Bucket>,
    health: NodeHealth,
}

/// Finds blobs that still await write-back on other nodes.
#[derive(Debug)]
struct PeerPendingBlobs(Arc<PeerTier>);

/// Starts the caches. They record their use until `tasks` stop.
pub(crate) fn start(
    node: &ServiceDependencies<'_>,
    gate: Gate,
    budgets: &Budgets,
    tasks: &TaskGroup,
) -> Arc<ToolCaches> {
    let settings = Settings {
        gate,
        disk: Arc::clone(node.disk),
        bucket: node
            .bucket
            .cloned()
            .map(|bucket| Arc::new(WatchedBucket { bucket, health: node.health.clone() }) as _),
        pending: node
            .cluster
            .map(|(membership, _)| Arc::new(PeerPendingBlobs(Arc::clone(membership.tier()))) as _),
        memory: budgets.request_memory(),
        // A body lies on the disk until its digest is known, so it must fit there even with a
        // bucket.
        max_body_bytes: max_blob_bytes(node.settings).min(node.settings.cache_size_bytes / 2),
        client_results: node.settings.client_results,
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

impl BucketState for WatchedBucket {
    fn is_down(&self) -> bool {
        self.health.has(&kinds::BUCKET_FAILING)
    }

    fn fails_writes(&self) -> bool {
        self.bucket.recent_attempts().fails_writes()
    }

    /// A health query makes the node check the bucket for a while, which keeps `is_down` current.
    fn watch(&self) {
        self.health.healthz.query();
    }

    fn is_reachable(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.bucket.problem(BUCKET_CHECK_DEADLINE).await.is_none() })
    }
}

impl fmt::Debug for WatchedBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WatchedBucket({})", self.bucket)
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
