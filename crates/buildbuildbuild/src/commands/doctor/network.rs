//! The checks of `doctor` for the node's ports, and whether it and its peers reach and trust each
//! other.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    time::{Duration, SystemTime},
};

use bbb_flags::{BucketFlags, ClusterFlags, Settings};
use bbb_health::open_ports;
use bbb_membership::{HostPort, NodeTls};
use futures::future::join_all;
use reqwest::header::DATE;
use serde::Deserialize;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use super::{
    bucket::report_clock,
    finding::{Check, Findings},
};
use crate::node::{cluster_key, listener::bind_socket};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most peers that are probed.
const MAX_PEERS: usize = 20;

/// The part of a running node's `/cluster` that matters here.
#[derive(Deserialize)]
pub(super) struct ClusterResponse {
    node: ReportedNode,
    members: Vec<ReportedMember>,
    findings: Vec<ReportedFinding>,
    /// By how many seconds this machine's clock is ahead of the node's.
    #[serde(skip)]
    clock_ahead_s: Option<f64>,
}

#[derive(Deserialize)]
struct ReportedNode {
    name: String,
    health: Option<String>,
    problem: Option<String>,
}

#[derive(Deserialize)]
struct ReportedFinding {
    kind: String,
    nodes: Vec<String>,
    severity: String,
    title: String,
    cause: Option<String>,
    remedy: String,
}

#[derive(Deserialize)]
struct ReportedMember {
    name: String,
    address: String,
}

impl ClusterResponse {
    fn lists(&self, other: &Self) -> bool {
        self.members.iter().any(|member| member.name == other.node.name)
    }
}

/// Checks that the node's ports are free. If the node is already running, returns its `/cluster`.
pub(super) async fn check_ports(
    mut check: Check<'_>,
    settings: &Settings,
) -> Option<ClusterResponse> {
    let address = settings.listen;
    let bound = bind_socket(address).map(drop);
    if bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
        if let Some(page) = fetch_cluster(settings, &address.to_string()).await {
            report_health(check, address, &page);
            return Some(page);
        }
        // The doctor has no client certificate with which to distinguish a node from another
        // program.
        if settings.has_client_ca() {
            let fix = "If the node is not running, stop that program or change --port.";
            check.warning(format!("{address} is in use"), "A second node cannot start there.", fix);
            return None;
        }
    }
    report_bind(&mut check, bound, address, "--listen and --port");
    if let Some(address) = settings.web_ui.listen {
        report_bind(&mut check, bind_socket(address).map(drop), address, "--pages_listen");
    }
    if let Some(cluster) = &settings.cluster {
        let bound = UdpSocket::bind(cluster.bind).map(drop);
        report_bind(&mut check, bound, cluster.bind, "--bind_host and --bind_port");
        if let Some(problem) = open_ports::unreachable_port_warning(cluster, address) {
            let fix = "Set --listen to the advertised address, or to 0.0.0.0.";
            check.error(problem, "Other nodes do not admit this one.", fix);
        }
    }
    None
}

fn report_bind(check: &mut Check<'_>, bound: io::Result<()>, address: SocketAddr, flags: &str) {
    let Err(error) = bound else { return check.ok(format!("{address} is free ({flags})")) };
    let fix = match error.kind() {
        io::ErrorKind::AddrInUse => "Stop the program that has the port, or choose another.",
        io::ErrorKind::PermissionDenied => "Choose a port above 1023.",
        _ => "Use an address of this machine; `ip address` lists them.",
    };
    check.error(
        format!("cannot listen on {address} ({flags}): {error}"),
        "The node does not start.",
        fix,
    );
}

fn report_health(mut check: Check<'_>, address: SocketAddr, page: &ClusterResponse) {
    let node = &page.node;
    let running_node = format!("the node {} runs at {address}", node.name);
    // If the page has findings, `check_health` reports those instead of the state.
    match node.health.as_deref().filter(|health| *health != "ok" && page.findings.is_empty()) {
        None => check.ok(running_node),
        Some(health) => check.warning(
            format!(
                "{running_node}, and reports: {health}. {}",
                node.problem.as_deref().unwrap_or_default()
            ),
            "Builds that use it may fail or be slow.",
            "See this state in docs/runbook.md.",
        ),
    }
}

/// Repeats the findings of the running node and its cluster.
pub(super) fn check_health(mut check: Check<'_>, page: &ClusterResponse) {
    for ReportedFinding { kind, nodes, severity, title, cause, remedy } in &page.findings {
        check.about(Some(kind), nodes);
        let cause =
            cause.as_deref().unwrap_or("`status` on a node that reports it has the details.");
        if severity == "critical" {
            check.error(title, cause, remedy);
        } else {
            check.warning(title, cause, remedy);
        }
    }
}

/// Probes the peers that are named, and the members that the running node lists. `bucket` is `None`
/// if it has failed its check.
pub(super) async fn check_peers(
    findings: &mut Findings,
    settings: &Settings,
    (cluster, bucket): (&ClusterFlags, Option<&BucketFlags>),
    named: &[HostPort],
    running_node: Option<&ClusterResponse>,
) {
    let members = running_node
        .iter()
        .flat_map(|page| page.members.iter().filter(|it| it.name != page.node.name));
    let mut peers: Vec<_> = members.map(|member| member.address.clone()).collect();
    peers.extend(named.iter().map(ToString::to_string));
    if peers.is_empty() {
        let port = settings.listen.port();
        peers.extend(cluster.join.iter().map(|host| host.with_port(port).to_string()));
    }
    peers.sort();
    peers.dedup();
    peers.truncate(MAX_PEERS);
    if cluster.join.is_empty() && cluster.autojoin_udp.is_empty() && cluster.autojoin_s3.is_none() {
        findings.for_check("peers").warning(
            "this node does not look for other nodes",
            "It stays alone unless another node names it in --join.",
            "Add --autojoin_s3=members, or --join=HOST:7946.",
        );
    }
    let ring = cluster_key::expected_ring(cluster, bucket).await;
    let tls = match ring.and_then(|ring| Ok(NodeTls::new(&ring)?)) {
        Ok(tls) => tls,
        Err(error) => {
            let fix = "Make a key with `openssl rand -base64 32`.";
            return findings.for_check("peers").error(
                format!("{error:#}"),
                "The node does not start.",
                fix,
            );
        }
    };
    let probes = join_all(peers.iter().map(|peer| probe_peer(settings, &tls, peer))).await;
    for (peer, probe) in peers.iter().zip(probes) {
        report_peer(findings, peer, probe, running_node);
    }
}

enum PeerProbe {
    Unreachable(io::Error),
    /// The mTLS handshake between nodes failed, for this reason.
    HandshakeFailed(String),
    /// The peer has this cluster's key. `None` if `doctor` cannot read the peer's `/cluster`.
    Trusted(Option<ClusterResponse>),
}

async fn probe_peer(settings: &Settings, tls: &NodeTls, peer: &str) -> PeerProbe {
    let stream = match with_timeout(TcpStream::connect(peer)).await {
        Ok(stream) => stream,
        Err(error) => return PeerProbe::Unreachable(error),
    };
    match with_timeout(TlsConnector::from(tls.client()).connect(NodeTls::server_name(), stream))
        .await
    {
        Ok(_) => PeerProbe::Trusted(fetch_cluster(settings, peer).await),
        Err(error) => PeerProbe::HandshakeFailed(tls.explain(&error)),
    }
}

fn report_peer(
    findings: &mut Findings,
    peer: &str,
    probe: PeerProbe,
    running_node: Option<&ClusterResponse>,
) {
    let mut check = findings.for_check("peers");
    check.about(None, &[peer.to_owned()]);
    let consequence = "The two nodes do not share their cache and their work.";
    let page = match probe {
        PeerProbe::Unreachable(error) => {
            let fix = "Start that node, and allow TCP to its --port. If that differs from this node's, give it as --peer.";
            return check.warning(format!("cannot connect to {peer}: {error}"), consequence, fix);
        }
        PeerProbe::HandshakeFailed(why) => {
            let fix = "Give both the same --bucket, --cluster_name and --secret_key. If the bucket has lost its key, restart the older node. To change the key, see docs/how-to/rotate-keys.md.";
            return check.error(format!("{peer} {why}"), consequence, fix);
        }
        PeerProbe::Trusted(page) => page,
    };
    match running_node.zip(page.as_ref()).map(|(own, peer)| (own.lists(peer), peer.lists(own))) {
        None => check.ok(format!("{peer} answers, and has the same key")),
        Some((true, true)) => check.ok(format!("{peer} and this node see each other")),
        Some((sees_peer, is_seen)) => {
            let what = match (sees_peer, is_seen) {
                (true, _) => format!("{peer} does not list this node as a member"),
                (_, true) => format!("this node does not list {peer} as a member"),
                _ => format!("{peer} and this node have the same key, but neither lists the other"),
            };
            let fix = "Check --join, --advertise_host and --bucket, and allow UDP to --bind_port and TCP to --port both ways.";
            check.error(what, consequence, fix);
        }
    }
    if let Some(ahead_s) = page.and_then(|page| page.clock_ahead_s) {
        report_clock(findings.for_check("clock"), ahead_s, peer);
    }
}

/// Fetches `/cluster` from this machine, or from a peer that has proved to know the cluster's key.
async fn fetch_cluster(settings: &Settings, address: &str) -> Option<ClusterResponse> {
    bbb_outbound::crypto::install();
    // The certificate for clients names the cluster, not each node's address, so it cannot be
    // verified here.
    let client = reqwest::Client::builder().no_proxy().tls_danger_accept_invalid_certs(true);
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    let mut request = client.build().ok()?.get(format!("{scheme}://{address}/cluster"));
    if let Some(header) = settings.access.header() {
        request = request.header(&header.name, &header.value);
    }
    let response = request.timeout(RESPONSE_TIMEOUT).send().await.ok()?;
    let date = response.headers().get(DATE).and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| httpdate::parse_http_date(date).ok());
    let seconds = |time: SystemTime| {
        time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
    };
    let clock_ahead_s = date.map(|date| seconds(SystemTime::now()) - seconds(date));
    let page = serde_json::from_slice(&response.bytes().await.ok()?).ok()?;
    Some(ClusterResponse { clock_ahead_s, ..page })
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(RESPONSE_TIMEOUT, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
