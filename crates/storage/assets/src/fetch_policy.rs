//! SSRF protection: decides which hosts and addresses a node may fetch from. It does no I/O:
//! `OriginClient` resolves names and checks each address here before connecting.

use std::{fmt, net::IpAddr, sync::Arc};

use crate::{
    host_pattern::{HostPattern, normalized_name, strip_brackets},
    public::is_public,
};

/// Why the policy refuses a destination.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// `--fetch_only` does not list the destination.
    #[error("{0} is not among the hosts that may be fetched from (--fetch_only)")]
    NotListed(String),
    /// The address is not public.
    #[error("{0} leads to an address that is not public (--fetch_allow lists exceptions)")]
    NotPublic(String),
    /// The address belongs to this cluster.
    #[error("{0} leads to this cluster itself (--fetch_allow lists exceptions)")]
    Cluster(String),
}

/// Returns whether an address belongs to this machine or a member of the cluster.
pub type IsOwn = Arc<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// The policy for outgoing fetch connections.
#[derive(Clone)]
pub struct FetchPolicy {
    allow: Vec<HostPattern>,
    only: Vec<HostPattern>,
    is_own: IsOwn,
}

impl FetchPolicy {
    /// Permits public addresses, restricted to `only` if that is not empty, except the cluster's
    /// own (`is_own`). Destinations in `allow` are always permitted.
    pub fn new(allow: Vec<HostPattern>, only: Vec<HostPattern>, is_own: IsOwn) -> Self {
        Self { allow, only, is_own }
    }

    pub(crate) fn allowing(mut self, hosts: impl IntoIterator<Item = HostPattern>) -> Self {
        self.allow.extend(hosts);
        self
    }

    /// Checks a connection to `address`, which `host` resolved to.
    ///
    /// # Errors
    /// If the policy forbids the connection.
    pub fn check_address(&self, host: &str, port: u16, address: IpAddr) -> Result<(), Refused> {
        let address = address.to_canonical();
        if self.check_lists(host, port, Some(address))? {
            return Ok(());
        }
        if !is_public(address) {
            return Err(Refused::NotPublic(host_and_port(host, port)));
        }
        if (self.is_own)(address) {
            return Err(Refused::Cluster(host_and_port(host, port)));
        }
        Ok(())
    }

    /// Whether `--fetch_allow` lists the destination.
    pub(crate) fn allows(&self, host: &str, port: u16, address: Option<IpAddr>) -> bool {
        self.allow.iter().any(|pattern| pattern.matches(host, port, address))
    }

    /// Returns true if `--fetch_allow` permits the destination, an error if `--fetch_only` excludes
    /// it, and false if its address must decide.
    fn check_lists(&self, host: &str, port: u16, address: Option<IpAddr>) -> Result<bool, Refused> {
        if self.allows(host, port, address) {
            return Ok(true);
        }
        let is_match = |pattern: &HostPattern| pattern.matches(host, port, address);
        if self.only.is_empty() || self.only.iter().any(is_match) {
            Ok(false)
        } else {
            Err(Refused::NotListed(host_and_port(host, port)))
        }
    }

    /// Checks a host that a proxy will resolve, using only its name or IP literal.
    ///
    /// # Errors
    /// If the policy forbids the host.
    pub fn check_host(&self, host: &str, port: u16) -> Result<(), Refused> {
        if let Ok(address) = strip_brackets(host).parse() {
            return self.check_address(host, port, address);
        }
        if self.check_lists(host, port, None)? {
            return Ok(());
        }
        let name = normalized_name(host);
        if name == "localhost" || name.ends_with(".localhost") {
            Err(Refused::NotPublic(host_and_port(host, port)))
        } else {
            Ok(())
        }
    }
}

fn host_and_port(host: &str, port: u16) -> String {
    format!("{host}:{port}")
}

impl fmt::Debug for FetchPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FetchPolicy")
            .field("allow", &self.allow)
            .field("only", &self.only)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn policy(allow: &[&str], only: &[&str]) -> FetchPolicy {
        let patterns = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let own: IpAddr = "8.8.4.4".parse().unwrap();
        FetchPolicy::new(patterns(allow), patterns(only), Arc::new(move |address| address == own))
    }

    fn check_address(
        policy: &FetchPolicy,
        host: &str,
        port: u16,
        address: &str,
    ) -> Result<(), Refused> {
        policy.check_address(host, port, address.parse().unwrap())
    }

    #[test]
    fn permits_only_public_addresses_by_default() {
        let policy = policy(&[], &[]);
        for address in
            ["8.8.8.8", "1.1.1.1", "2606:4700::1111", "64:ff9b::808:808", "2002:808:808::1"]
        {
            assert_eq!(check_address(&policy, "a.com", 443, address), Ok(()), "{address}");
        }
        for address in [
            "0.0.0.0",
            "10.1.2.3",
            "100.64.0.1",
            "127.0.0.1",
            "127.9.9.9",
            "169.254.169.254",
            "172.31.0.1",
            "192.168.1.1",
            "198.18.0.1",
            "224.0.0.1",
            "255.255.255.255",
            "240.0.0.1",
            "::",
            "::1",
            "::127.0.0.1",
            "::ffff:127.0.0.1",
            "::ffff:10.0.0.1",
            "64:ff9b::7f00:1",
            "64:ff9b:1::1",
            "2002:7f00:1::1",
            "2001::1",
            "2001:db8::1",
            "fc00::1",
            "fd00::1",
            "fe80::1",
            "fec0::1",
            "ff02::1",
            "100::1",
            "3fff::1",
        ] {
            let refused = check_address(&policy, "a.com", 443, address);
            assert_eq!(refused, Err(Refused::NotPublic("a.com:443".into())), "{address}");
        }
        assert_eq!(
            check_address(&policy, "a.com", 443, "8.8.4.4"),
            Err(Refused::Cluster("a.com:443".into()))
        );
    }

    #[test]
    fn allow_list_permits_non_public_addresses() {
        let policy =
            policy(&["127.0.0.1:8080", "10.0.0.0/8", "Files.Corp", "fd00::/8", "8.8.4.4"], &[]);
        for (host, port, address) in [
            ("localhost", 8080, "127.0.0.1"),
            ("x", 8080, "::ffff:127.0.0.1"),
            ("x", 1, "10.255.0.1"),
            ("files.corp.", 1, "192.168.0.1"),
            ("FILES.CORP", 1, "fe80::1"),
            ("x", 1, "fd12::1"),
            ("x", 1, "8.8.4.4"),
        ] {
            assert_eq!(
                check_address(&policy, host, port, address),
                Ok(()),
                "{host} {port} {address}"
            );
        }
        for (host, port, address) in [
            ("localhost", 8081, "127.0.0.1"),
            ("x", 8080, "127.0.0.2"),
            ("not.files.corp", 1, "192.168.0.1"),
        ] {
            assert!(
                check_address(&policy, host, port, address).is_err(),
                "{host} {port} {address}"
            );
        }
    }

    #[test]
    fn only_list_rejects_unlisted_hosts() {
        let policy = policy(&["10.0.0.1"], &["github.com", "1.0.0.0/8", "127.0.0.0/8"]);
        assert_eq!(check_address(&policy, "github.com", 443, "8.8.8.8"), Ok(()));
        assert_eq!(check_address(&policy, "one", 443, "1.1.1.1"), Ok(()));
        assert_eq!(check_address(&policy, "ten", 443, "10.0.0.1"), Ok(()));
        let refused = check_address(&policy, "other.com", 443, "8.8.8.8");
        assert_eq!(refused, Err(Refused::NotListed("other.com:443".into())));
        // `--fetch_only` does not permit non-public addresses.
        assert_matches!(check_address(&policy, "x", 1, "127.0.0.1"), Err(Refused::NotPublic(_)));
        assert_matches!(
            check_address(&policy, "github.com", 1, "127.0.0.1"),
            Err(Refused::NotPublic(_))
        );
    }

    #[test]
    fn checks_host_names_behind_a_proxy() {
        let open = policy(&[], &[]);
        assert_eq!(open.check_host("a.com", 443), Ok(()));
        for host in ["localhost", "x.LOCALHOST.", "127.0.0.1", "[::1]", "10.0.0.1"] {
            assert!(open.check_host(host, 443).is_err(), "{host}");
        }
        let closed = policy(&[], &["a.com:443"]);
        assert_eq!(closed.check_host("a.com", 443), Ok(()));
        assert!(closed.check_host("a.com", 80).is_err());
        assert!(closed.check_host("b.com", 443).is_err());
    }
}
