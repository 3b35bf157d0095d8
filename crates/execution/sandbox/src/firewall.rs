//! The packet filter of [`Network::Internet`] and [`Network::Withheld`]: nftables rules in the
//! command's network namespace, which refuse a packet before `slirp4netns` sees it. Routing rules
//! would not do, because a socket that is bound to an interface can ignore them.
//!
//! The init opens a netlink socket in that namespace, and the node writes the rules through it. The
//! command cannot change them, because it has no capability in the user namespace that owns its
//! network. The rules of a table are only ever added to.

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
use crate::launcher::name_servers;

/// The names of the two tables, and of their chains. A packet must pass each that exists.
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
            if network == Network::Withheld { firewall.withhold() } else { state.add(&firewall) }
                .map(|()| firewall)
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
        let accepted = [Rule::AcceptLoopback, Rule::AcceptNeighborDiscovery];
        self.create(WITHHELD, accepted.into_iter().chain(everything.map(Rule::Reject)))
    }

    fn create(&self, table: &[u8], rules: impl Iterator<Item = Rule>) -> io::Result<()> {
        nftables::create_chain(&self.netfilter, table)
            .and_then(|()| nftables::append(&self.netfilter, table, rules))
            .map_err(|error| io::Error::other(format!("nftables refuses its firewall: {error}")))
    }
}

impl State {
    fn add(&mut self, firewall: &Arc<Firewall>) -> io::Result<()> {
        let unknown = || io::Error::other("the addresses to close are not known");
        let closed = self.closed.as_ref().ok_or_else(unknown)?;
        let rules = [Rule::AcceptLoopback, Rule::AcceptNeighborDiscovery]
            .into_iter()
            .chain(name_servers().into_iter().flat_map(Rule::accept_dns))
            .chain(closed.iter().cloned().map(Rule::Reject));
        firewall.create(INTERNET, rules)?;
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
