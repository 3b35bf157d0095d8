//! Warnings about who can reach a node, which the startup summary and `doctor` both show.

use std::net::SocketAddr;

use crate::flags::{ClusterFlags, Settings};

/// Warns if unauthenticated remote clients can run commands.
pub(crate) fn open_executor_warning(settings: &Settings, bound: SocketAddr) -> Option<String> {
    let guarded = settings.access.needs_credential() || settings.has_client_ca();
    let open = settings.accepts_actions() && !guarded && !bound.ip().is_loopback();
    let machines = match settings.worker_slots {
        0 => "the machines of this cluster",
        _ => "this machine",
    };
    open.then(|| {
        format!(
            "anyone who can reach {bound} can run commands on {machines}: set --required_header \
             or --tls_client_ca, or use --listen=127.0.0.1"
        )
    })
}

/// Warns if any host can join the cluster.
pub(crate) fn open_cluster_warning(
    settings: &Settings,
    cluster: &ClusterFlags,
    gossip: SocketAddr,
) -> Option<String> {
    // Client authentication does not apply to peers.
    let auth_note = if settings.access.needs_credential() || settings.has_client_ca() {
        ", bypassing client authentication"
    } else {
        ""
    };
    let open = cluster.secret_keys.is_empty() && !gossip.ip().is_loopback();
    open.then(|| {
        format!(
            "no --secret_key: anyone who can reach {} can join the cluster {} and read and write \
             its data{auth_note}. Give all nodes one key",
            cluster.advertised_gossip(gossip),
            cluster.name
        )
    })
}

/// Warns if the node advertises an external address but listens on loopback.
pub(crate) fn unreachable_port_warning(cluster: &ClusterFlags, port: SocketAddr) -> Option<String> {
    let unreachable = port.ip().is_loopback() && !cluster.advertise_host.is_loopback();
    unreachable.then(|| {
        format!(
            "this node advertises {}, but listens on {port}, which other nodes cannot reach: set \
             --listen to a reachable address",
            cluster.advertised_port(port)
        )
    })
}
