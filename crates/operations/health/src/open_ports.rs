//! Warnings about who can reach a node, which the startup summary and `doctor` both show.

use std::net::SocketAddr;

use bbb_flags::{ClusterFlags, Settings};

/// Warns if unauthenticated remote clients can run commands.
pub fn open_executor_warning(settings: &Settings, bound: SocketAddr) -> Option<String> {
    let open = settings.accepts_actions() && is_open(settings) && !bound.ip().is_loopback();
    let machines = match settings.worker_slots {
        0 => "the machines of this cluster",
        _ => "this machine",
    };
    open.then(|| {
        format!(
            "anyone who can reach {bound} can run commands on {machines}: leave out \
             --allow_anyone, and give the clients tokens"
        )
    })
}

/// Whether `--allow_anyone` is set.
pub(crate) fn is_open(settings: &Settings) -> bool {
    settings.access.allows_anyone && !settings.has_client_ca()
}

/// Warns if the node advertises an external address but listens on loopback.
pub fn unreachable_port_warning(cluster: &ClusterFlags, port: SocketAddr) -> Option<String> {
    let unreachable = port.ip().is_loopback() && !cluster.advertise_host.is_loopback();
    unreachable.then(|| {
        format!(
            "this node advertises {}, but listens on {port}, which other nodes cannot reach: set \
             --listen to a reachable address",
            cluster.advertised_port(port)
        )
    })
}
