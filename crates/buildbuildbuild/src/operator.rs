//! The HTTP routes for operators and their tools. Those of [`NodeState`] describe a node and its
//! cluster, and the other modules serve a subcommand each.

mod cluster;
pub(crate) mod confirmation;
pub(crate) mod distrust;
pub(crate) mod forget;
pub(crate) mod identities;
pub(crate) mod images;
mod metrics;
mod rotation;
pub(crate) mod route_rules;
mod scale;
mod status;

use std::{sync::Arc, time::Duration};

use axum::{Router, routing::get};
use bbb_bucket::Bucket;
use bbb_disk::Disk;
use bbb_health::NodeHealth;
use bbb_membership::ClusterView;
use bbb_node_rpc::work::SchedulerHandle;
use bbb_port::CallMetrics;
use bbb_rechecks::Rechecks;
use bbb_scheduler::{Snapshot, WorkerOffer};
use bbb_telemetry::Telemetry;
use bbb_tiers::Tiers;
use bbb_tool_caches::ToolCaches;
use bbb_tracker::Tracker;
use bbb_web::BucketUsage;
use tokio::time::timeout;

pub(crate) use self::metrics::{WorkerMetrics, WorkerSources};
use crate::node::{build_events::BuildEvents, insight::Insight, membership::ClusterInfo};

/// The parts of a node that these routes read.
pub(crate) struct NodeState {
    /// The node's name, slots and platform.
    pub(crate) offer: WorkerOffer,
    pub(crate) health: NodeHealth,
    pub(crate) disk: Arc<Disk>,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) tiers: Option<Arc<Tiers>>,
    /// `None` on a standalone node.
    pub(crate) cluster: Option<ClusterInfo>,
    pub(crate) scheduler: SchedulerHandle,
    pub(crate) worker_metrics: WorkerMetrics,
    pub(crate) calls: CallMetrics,
    pub(crate) tool_caches: Arc<ToolCaches>,
    pub(crate) tracker: Tracker,
    pub(crate) rechecks: Arc<Rechecks>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) insight: Insight,
    pub(crate) events: BuildEvents,
}

impl NodeState {
    pub(crate) fn routes(self) -> Router {
        Router::new()
            .route("/api/v1/scale", get(scale::page))
            .route("/cluster", get(cluster::page))
            .route("/metrics", get(metrics::page))
            .route("/status", get(status::page))
            .route("/status.json", get(status::json))
            .with_state(Arc::new(self))
    }

    fn view(&self) -> Option<Arc<ClusterView>> {
        self.cluster.as_ref().map(|cluster| Arc::clone(&cluster.members.view().borrow()))
    }

    /// The state of the scheduler, wherever it runs, or why that is not known after `limit`.
    async fn scheduler_snapshot(&self, limit: Duration) -> Result<Snapshot, String> {
        match timeout(limit, self.scheduler.dispatch().snapshot()).await {
            Ok(snapshot) => snapshot.map_err(|error| error.to_string()),
            Err(_) => Err("the scheduler does not answer".to_owned()),
        }
    }
}

pub(crate) fn bucket_usage(bucket: &Bucket) -> BucketUsage {
    BucketUsage { stored_bytes: bucket.stored_bytes(), limit_bytes: bucket.limit_bytes() }
}
