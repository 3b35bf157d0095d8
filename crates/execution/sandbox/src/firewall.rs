//! The packet filter of [`Network::Internet`](crate::Network::Internet): nftables rules in the
//! command's network namespace, which refuse a packet before `slirp4netns` sees it. Routing rules
//! would not do, because a socket that is bound to an interface can ignore them.
//!
//! The init opens a netlink socket in that namespace, and the node writes the rules through it. The
//! command cannot change them, because it has no capability in the user namespace that owns its
//! network. The rules of a namespace are only ever added to.

mod nftables;

use std::collections::HashSet;
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_blocking;

use self::nftables::Rule;
use crate::launcher::name_servers;

type Range = RangeInclusive<IpAddr>;

/// The firewalls of all commands.
#[derive(Default)]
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
    pub(crate) async fn add(&self, netfilter: OwnedFd) -> io::Result<Arc<Firewall>> {
        let mut state = Arc::clone(&self.0).lock_owned().await;
        let add = move || state.add(Firewall { netfilter, failure: Notify::new() });
        spawn_blocking(add).await.map_err(io::Error::other)?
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

impl State {
    fn add(&mut self, firewall: Firewall) -> io::Result<Arc<Firewall>> {
        let unknown = || io::Error::other("the addresses to close are not known");
        let closed = self.closed.as_ref().ok_or_else(unknown)?;
        let rules = [Rule::AcceptLoopback, Rule::AcceptNeighborDiscovery]
            .into_iter()
            .chain(name_servers().into_iter().flat_map(Rule::accept_dns))
            .chain(closed.iter().cloned().map(Rule::Reject));
        nftables::create_chain(&firewall.netfilter)
            .and_then(|()| nftables::append(&firewall.netfilter, rules))
            .map_err(|error| io::Error::other(format!("nftables refuses its firewall: {error}")))?;
        let firewall = Arc::new(firewall);
        self.running.retain(|(firewall, _)| firewall.strong_count() > 0);
        self.running.push((Arc::downgrade(&firewall), closed.iter().cloned().collect()));
        Ok(firewall)
    }

    fn close(&mut self, closed: Vec<Range>) {
        for (firewall, known) in &mut self.running {
            let Some(firewall) = firewall.upgrade() else { continue };
            let new = closed.iter().filter(|range| known.insert(Range::clone(range)));
            if nftables::append(&firewall.netfilter, new.cloned().map(Rule::Reject)).is_err() {
                firewall.failure.notify_one();
            }
        }
        self.closed = Some(closed);
    }
}
