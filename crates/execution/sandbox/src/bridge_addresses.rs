//! The addresses of a bridge network, on which the node, its packet filter and the launcher agree.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The address at which an action reaches the host's loopback interface.
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 2);

/// The addresses at which an action reaches the host's first name server.
pub(crate) const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 3);
pub(crate) const IPV6_NAME_SERVER: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 3);

pub(crate) const INTERFACE: &str = "eth0";

/// The DNS resolver configuration.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Replaces loopback name servers (systemd's, Docker's), which the action cannot reach, with the
/// DNS forwarder of `slirp4netns`.
pub(crate) fn with_reachable_servers(resolv_conf: &str) -> String {
    let edit = |line: &str| match name_server(line).filter(IpAddr::is_loopback) {
        Some(IpAddr::V4(_)) => format!("nameserver {NAME_SERVER}\n"),
        Some(IpAddr::V6(_)) => format!("nameserver {IPV6_NAME_SERVER}\n"),
        None => format!("{line}\n"),
    };
    resolv_conf.lines().map(edit).collect()
}

/// The name servers that a command with a bridge asks.
pub(crate) fn name_servers() -> Vec<IpAddr> {
    let resolv_conf = fs::read(RESOLV_CONF).unwrap_or_default();
    with_reachable_servers(&String::from_utf8_lossy(&resolv_conf))
        .lines()
        .filter_map(name_server)
        .collect()
}

fn name_server(line: &str) -> Option<IpAddr> {
    line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_name_servers_on_loopback() {
        let others = "# nameserver 127.0.0.1\nnameserver 10.0.0.2\nsearch example\n";
        assert_eq!(
            with_reachable_servers(&format!(
                "nameserver\t127.0.0.53 # stub\r\n{others}nameserver ::1"
            )),
            format!("nameserver 198.19.255.3\n{others}nameserver fd00::3\n")
        );
    }
}
