//! The packet filter of every bridge: nftables rules in the command's network namespace, which
//! refuse a packet before `slirp4netns` sees it. Routing rules would not do, because a socket that
//! is bound to an interface can ignore them.
//!
//! The init opens a netlink socket in that namespace, and the node writes the rules through it. The
//! command cannot change them, because it has no capability in the user namespace that owns its
//! network. Only a command that runs containers has. The rules of a table are only ever added to.

mod nftables;

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_blocking;

use self::nftables::Rule;
use crate::Network;
use crate::bridge_addresses::{IPV6_NAME_SERVER, NAME_SERVER, name_servers};

/// The names of the tables, and of their chains. A packet must pass each that exists.
const METADATA: &[u8] = b"metadata\0";
const INTERNET: &[u8] = b"internet\0";
const WITHHELD: &[u8] = b"withheld\0";

type Range = RangeInclusive<IpAddr>;

/// The firewalls of all commands.
#[derive(Clone, Default)]
pub(crate) struct Firewalls(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// What a new firewall closes. `None` until that is known.
    closed: Option<Vec<Range>>,
    /// Each firewall, with the ranges that it has closed.
    running: Vec<(Weak<Firewall>, HashSet<Range>)>,
}

/// The firewall of one network namespace.
pub(crate) struct Firewall {
    netfilter: OwnedFd,
    /// Notified if a rule could not be added. The bridge must then end.
    pub(crate) failure: Notify,
}

impl Firewalls {
    /// Sets up the firewall of a namespace that has no bridge yet.
    pub(crate) async fn add(
        &self,
        netfilter: OwnedFd,
        network: Network,
    ) -> io::Result<Arc<Firewall>> {
        let firewall = Arc::new(Firewall { netfilter, failure: Notify::new() });
        let mut state = Arc::clone(&self.0).lock_owned().await;
        let add = move || {
            firewall.create(METADATA, with_dns(&metadata_ranges()))?;
            match network {
                Network::Withheld => firewall.withhold()?,
                Network::Internet => state.add(&firewall)?,
                Network::Bridge | Network::Host | Network::Loopback => {}
            }
            Ok(firewall)
        };
        spawn_blocking(add).await.map_err(io::Error::other)?
    }

    /// Turns a firewall of [`Network::Withheld`] into that of `network`.
    pub(crate) async fn open(&self, firewall: Arc<Firewall>, network: Network) -> io::Result<()> {
        let mut state = Arc::clone(&self.0).lock_owned().await;
        let open = move || {
            if network != Network::Bridge {
                state.add(&firewall)?;
            }
            nftables::delete_table(&firewall.netfilter, WITHHELD)
        };
        spawn_blocking(open).await.map_err(io::Error::other)?
    }

    /// Closes these ranges in all present and later firewalls. A command whose firewall cannot be
    /// changed loses its bridge.
    pub(crate) async fn close(&self, closed: Vec<Range>) {
        let mut state = Arc::clone(&self.0).lock_owned().await;
        if state.closed.as_ref() != Some(&closed) {
            // Fails only while the runtime shuts down.
            let _ = spawn_blocking(move || state.close(closed)).await;
        }
    }
}

impl Firewall {
    fn withhold(&self) -> io::Result<()> {
        let everything: [Range; 2] = [
            Ipv4Addr::UNSPECIFIED.into()..=Ipv4Addr::BROADCAST.into(),
            Ipv6Addr::UNSPECIFIED.into()..=Ipv6Addr::from_bits(u128::MAX).into(),
        ];
        self.create(WITHHELD, everything.into_iter().map(Rule::Reject))
    }

    fn create(&self, table: &[u8], rules: impl Iterator<Item = Rule>) -> io::Result<()> {
        let rules = [Rule::AcceptInternal, Rule::AcceptNeighborDiscovery].into_iter().chain(rules);
        nftables::create_chain(&self.netfilter, table)
            .and_then(|()| nftables::append(&self.netfilter, table, rules))
            .map_err(|error| io::Error::other(format!("nftables refuses its firewall: {error}")))
    }
}

impl State {
    fn add(&mut self, firewall: &Arc<Firewall>) -> io::Result<()> {
        let unknown = || io::Error::other("the addresses to close are not known");
        let closed = self.closed.as_ref().ok_or_else(unknown)?;
        firewall.create(INTERNET, with_dns(closed))?;
        self.running.retain(|(firewall, _)| firewall.strong_count() > 0);
        self.running.push((Arc::downgrade(firewall), closed.iter().cloned().collect()));
        Ok(())
    }

    fn close(&mut self, closed: Vec<Range>) {
        for (firewall, known) in &mut self.running {
            let Some(firewall) = firewall.upgrade() else { continue };
            let new = closed.iter().filter(|range| known.insert(Range::clone(range)));
            let rules = new.cloned().map(Rule::Reject);
            if nftables::append(&firewall.netfilter, INTERNET, rules).is_err() {
                firewall.failure.notify_one();
            }
        }
        self.closed = Some(closed);
    }
}

/// The rules that close `ranges`, except for questions to the host's name servers. At Google, the
/// name server is the metadata service.
fn with_dns(ranges: &[Range]) -> impl Iterator<Item = Rule> {
    let accepted = name_servers().into_iter().flat_map(Rule::accept_dns);
    accepted.chain(ranges.iter().cloned().map(Rule::Reject))
}

/// Where a cloud's metadata service may hand out the credentials of the machine's role.
fn metadata_ranges() -> [Range; 7] {
    let one = |address: IpAddr| address..=address;
    let v6_network = |first: u128, prefix: u32| -> Range {
        Ipv6Addr::from_bits(first).into()..=Ipv6Addr::from_bits(first | u128::MAX >> prefix).into()
    };
    [
        // The link-local addresses.
        Ipv4Addr::new(169, 254, 0, 0).into()..=Ipv4Addr::new(169, 254, 255, 255).into(),
        v6_network(0xfe80 << 112, 10),
        // The services of AWS, Google and Alibaba that lie outside of those.
        v6_network(0xfd00_0ec2 << 96, 64),
        one(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254).into()),
        one(Ipv4Addr::new(100, 100, 100, 200).into()),
        // `slirp4netns` forwards these to the host's name server, in old versions on every port.
        one(NAME_SERVER.into()),
        one(IPV6_NAME_SERVER.into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closes_link_local_and_metadata_addresses_but_not_their_neighbours() {
        let is_closed = |address: &str| {
            let address: IpAddr = address.parse().unwrap();
            metadata_ranges().iter().any(|range| range.contains(&address))
        };
        let closed = "169.254.0.0 169.254.169.254 169.254.170.2 169.254.255.255 100.100.100.200 \
            fe80::1 febf:ffff::1 fd00:ec2::254 fd00:ec2::23 fd20:ce::254";
        let open = "169.253.255.255 169.255.0.0 10.0.0.1 100.100.100.100 198.19.255.2 fec0::1 \
            fd00::2 fd00:ec3::254 2001:db8::1";
        for address in closed.split(' ') {
            assert!(is_closed(address), "{address}");
        }
        for address in open.split(' ') {
            assert!(!is_closed(address), "{address}");
        }
    }
}
