//! Starts the web UI (`bbb-web`), on the node's port or on `--pages_listen`, and supplies it with
//! the node's stores, members and health findings.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use axum::Router;
use bbb_access::Gate;
use bbb_bucket::Bucket;
use bbb_flags::{Settings, WebUiMode};
use bbb_grpc::Services;
use bbb_health::{NodeHealth, kinds::Severity};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{MemberLoad, MemberProperties};
use bbb_port::{ClientTls, Port};
use bbb_row_archive::RowWriter;
use bbb_rows::Timestamp;
use bbb_web::{
    BrowserAccess, BucketUsage, ClusterStatusSource, Finding, GrpcEndpoint, NodeSummary, Site,
};
use tokio::{net::TcpListener, sync::watch};

use crate::{
    node::{services::ServiceDependencies, token_support::NodeTokenSupport},
    operator::bucket_usage,
};

/// The flow-control windows of `--pages_listen`, which allow 128 connections.
const WINDOW_BYTES: u64 = 16 << 20;

/// Starts the web UI. Returns its router if it shares the node's port, whose address is `bound`.
///
/// # Errors
/// If `--pages_listen` cannot be bound.
pub(crate) async fn start(
    node: &ServiceDependencies<'_>,
    gate: &Gate,
    bound: SocketAddr,
    load: watch::Receiver<MemberLoad>,
    tls: Option<Arc<ClientTls>>,
    tasks: &TaskGroup,
) -> anyhow::Result<Option<Router>> {
    let flags = &node.settings.web_ui;
    if flags.mode == WebUiMode::Off {
        return Ok(None);
    }
    let router =
        bbb_web::router(site(node, gate, node.settings.client_address(bound), load, tls.clone()));
    let Some(address) = flags.listen else { return Ok(Some(router)) };
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| {
        format!("cannot listen on {address} (--pages_listen); use a free port and a local address")
    })?;
    let mut port = Port::new(
        WINDOW_BYTES,
        Services::only_web_ui(router).with_health(node.health.healthz.clone()),
    )
    .with_own_machine(node.own_machine());
    if let Some(tls) = tls {
        port = port.with_client_tls(tls);
    }
    port.serve(listener, tasks);
    Ok(None)
}

fn site(
    node: &ServiceDependencies<'_>,
    gate: &Gate,
    address: SocketAddr,
    load: watch::Receiver<MemberLoad>,
    tls: Option<Arc<ClientTls>>,
) -> Site {
    let ServiceDependencies { settings, insight, .. } = *node;
    let members = match node.cluster {
        Some((membership, _)) => Members::Cluster(membership.cluster().clone()),
        None => Members::Standalone {
            settings: Box::new(settings.clone()),
            address,
            started_ms: Timestamp::now().0 / 1000,
            load,
        },
    };
    Site {
        node_name: settings.node_name.clone(),
        version: bbb_client::VERSION,
        access: access(settings),
        redaction: Arc::clone(&node.build_events.redaction),
        endpoint: GrpcEndpoint {
            address,
            shares_port: settings.web_ui.listen.is_none(),
            header_name: settings.access.client_header().map(|(name, _)| name.to_owned()),
        },
        cluster: Box::new(ClusterState {
            members,
            health: node.health.clone(),
            bucket: node.bucket.cloned(),
            row_writer: insight.row_writer.clone(),
        }),
        gate: gate.clone(),
        token_support: Box::new(NodeTokenSupport { fitness: node.fitness.cloned(), tls }),
        dispatch: node.scheduler.dispatch(),
        tracker: node.tracker.clone(),
        logs: Arc::clone(&node.logs.all),
        index: insight.index.clone(),
        builds: node.build_events.builds.clone(),
        explainer: node.explainer.clone(),
        build_memos: bbb_web::BuildMemos::new(node.memory.events_bytes / 2),
        has_reuse: settings.actions.reuse.is_some(),
        prices: settings.web_ui.prices.clone(),
        data_location: crate::node::insight::location(settings),
        data_server: crate::node::insight::server(settings),
    }
}

fn access(settings: &Settings) -> BrowserAccess {
    let pages = &settings.web_ui;
    BrowserAccess {
        client_certificates: settings.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()),
        tls: settings.tls.is_some(),
        loopback: pages.listen.unwrap_or(settings.listen).ip().is_loopback(),
        public_url: pages.public_url.clone(),
    }
}

struct ClusterState {
    members: Members,
    health: NodeHealth,
    bucket: Option<Arc<Bucket>>,
    row_writer: RowWriter,
}

enum Members {
    Cluster(bbb_membership::MembershipHandle),
    Standalone {
        settings: Box<Settings>,
        address: SocketAddr,
        started_ms: i64,
        load: watch::Receiver<MemberLoad>,
    },
}

impl ClusterStatusSource for ClusterState {
    fn nodes(&self) -> Vec<NodeSummary> {
        match &self.members {
            Members::Cluster(cluster) => {
                let view = cluster.view_for_loads();
                let scheduler = &view.leader().id;
                let nodes = view.members().iter().map(|member| NodeSummary {
                    // The generation is the time at which the member started or rejoined, in Unix
                    // milliseconds.
                    started_ms: member.id.generation.cast_signed(),
                    schedules: member.id == *scheduler,
                    ..node(&member.id.name, member.id.port, &member.properties)
                });
                nodes.collect()
            }
            Members::Standalone { settings, address, started_ms, load } => {
                let properties = MemberProperties {
                    version: bbb_client::VERSION.to_owned(),
                    slots: settings.worker_slots as u32,
                    platform: settings.platform.iter().cloned().collect(),
                    load: *load.borrow(),
                    ..MemberProperties::default()
                };
                let node = node(&settings.node_name, *address, &properties);
                vec![NodeSummary { started_ms: *started_ms, schedules: true, ..node }]
            }
        }
    }

    fn lost_machines(&self) -> Vec<String> {
        self.health.lost_machines().into_iter().collect()
    }

    fn findings(&self) -> Vec<Finding> {
        let findings = self.health.findings().into_iter().map(|finding| Finding {
            kind: finding.kind.id,
            is_critical: finding.kind.severity == Severity::Critical,
            label: finding.kind.state.name(),
            title: finding.title(),
            detail: finding.sentence().map(|cause| cause + " ").unwrap_or_default()
                + &finding.remedy,
            nodes: finding.unhealthy_nodes(),
        });
        findings.collect()
    }

    fn bucket(&self) -> Option<BucketUsage> {
        self.bucket.as_deref().map(bucket_usage)
    }

    fn row_writer_problem(&self) -> Option<String> {
        self.row_writer.backlog_warning()
    }
}

fn node(name: &str, address: SocketAddr, properties: &MemberProperties) -> NodeSummary {
    let MemberProperties { version, slots, platform, load, .. } = properties;
    let platform = platform
        .iter()
        .map(|(name, value)| (name.clone(), bbb_platform::redacted(name, value).to_owned()));
    NodeSummary {
        name: name.to_owned(),
        address: address.to_string(),
        version: version.clone(),
        leaving: properties.is_stopping(),
        platform: platform.collect(),
        slots: *slots,
        busy_slots: load.running,
        load: load.per_processor,
        cache_bytes: load.stored_bytes,
        cache_limit_bytes: load.store_limit_bytes,
        disk_full: load.disk_full,
        disk_failing: load.disk_failing,
        bucket_faults: load.bucket_faults,
        dropped_rows: load.dropped_rows,
        ..NodeSummary::default()
    }
}
