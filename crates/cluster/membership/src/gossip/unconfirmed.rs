//! Schedules gossip's probes (packets that ask for a reply) of addresses at which no member is
//! known: those from discovery, and those of members that went down.
//!
//! Each is probed until it becomes a member. A discovered address is probed for a few seconds,
//! since discovery will offer it again. A former member is probed for hours with backoff, so that
//! partitions heal without discovery.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// Beyond this limit the oldest address is evicted.
const MAX_PEERS: usize = 512;

const PROBES_PER_ROUND: usize = 16;

/// Probe interval for a discovered address. Repeating covers packet loss.
const DISCOVERED_INTERVAL: Duration = Duration::from_millis(500);
/// How long a discovered address is probed.
const DISCOVERED_LIFETIME: Duration = Duration::from_secs(5);

/// Initial probe interval for a former member.
const FORMER_MEMBER_INTERVAL: Duration = Duration::from_secs(2);
/// Backoff starts after a member has been down for this long.
const BACKOFF_AFTER: Duration = Duration::from_secs(300);
/// Upper bound of the backoff.
const FORMER_MEMBER_MAX_INTERVAL: Duration = Duration::from_secs(60);
/// How long a former member is probed.
const FORMER_MEMBER_LIFETIME: Duration = Duration::from_secs(6 * 60 * 60);

/// Minimum interval between warnings about unreachable advertised addresses.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct UnconfirmedPeers {
    by_address: HashMap<SocketAddr, UnconfirmedPeer>,
    /// Time of the last warning about an unreachable advertised address.
    last_warning: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct UnconfirmedPeer {
    since: Duration,
    last_probe: Duration,
    due: Duration,
    is_former_member: bool,
    /// The source IP of the hello (a probe or its reply) that advertised this address, if any.
    advertised_by: Option<IpAddr>,
}

impl UnconfirmedPeers {
    /// Schedules probes of a discovered address.
    pub(super) fn add_discovered(&mut self, address: SocketAddr, now: Duration) {
        self.evict_if_full(address);
        let fresh = UnconfirmedPeer {
            since: now,
            last_probe: now,
            due: now,
            is_former_member: false,
            advertised_by: None,
        };
        // An address that is probed already, perhaps with a long backoff, is probed again soon.
        self.by_address
            .entry(address)
            .and_modify(|peer| peer.due = peer.due.min(peer.last_probe + DISCOVERED_INTERVAL))
            .or_insert(fresh);
    }

    /// Schedules probes of an address advertised in a hello from `source`.
    pub(super) fn add_advertised(&mut self, address: SocketAddr, source: IpAddr, now: Duration) {
        self.add_discovered(address, now);
        if let Some(peer) = self.by_address.get_mut(&address) {
            peer.advertised_by = Some(source);
        }
    }

    /// Schedules probes of a member that went down.
    pub(super) fn add_former_member(&mut self, address: SocketAddr, now: Duration) {
        self.evict_if_full(address);
        let peer = UnconfirmedPeer {
            since: now,
            last_probe: now,
            due: now + FORMER_MEMBER_INTERVAL,
            is_former_member: true,
            advertised_by: None,
        };
        self.by_address.insert(address, peer);
    }

    /// Stops probing `address`.
    pub(super) fn forget(&mut self, address: SocketAddr) {
        self.by_address.remove(&address);
    }

    /// Returns the addresses to probe now, most overdue first.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<SocketAddr> {
        self.drop_expired(now);
        let mut due: Vec<_> =
            self.by_address.iter_mut().filter(|(_, peer)| peer.due <= now).collect();
        due.sort_unstable_by_key(|(address, peer)| (peer.due, **address));
        due.truncate(PROBES_PER_ROUND);
        for (_, peer) in &mut due {
            peer.last_probe = now;
            peer.due = now + peer.pause(now);
        }
        due.into_iter().map(|(address, _)| *address).collect()
    }

    /// Drops expired addresses. Warns about a node that sends hellos but does not answer at its
    /// advertised address, because that node cannot detect the misconfiguration itself.
    fn drop_expired(&mut self, now: Duration) {
        let last_warning = &mut self.last_warning;
        self.by_address.retain(|address, peer| {
            let stays = now.saturating_sub(peer.since) < peer.lifetime();
            let may_warn = last_warning.is_none_or(|then| now.saturating_sub(then) >= WARN_INTERVAL);
            if let Some(source) = peer.advertised_by.filter(|_| !stays && may_warn) {
                *last_warning = Some(now);
                tracing::warn!(
                    id = "node_does_not_answer",
                    %address, %source,
                    "A node sends gossip but does not answer at its advertised address, so it cannot join. \
                     Check its --advertise_host and --advertise_port, and whether a firewall drops UDP",
                );
            }
            stays
        });
    }

    /// Evicts the oldest entry if `address` would not fit.
    fn evict_if_full(&mut self, address: SocketAddr) {
        if self.by_address.len() < MAX_PEERS || self.by_address.contains_key(&address) {
            return;
        }
        let oldest = self.by_address.iter().min_by_key(|(address, peer)| (peer.since, **address));
        if let Some(oldest) = oldest.map(|(address, _)| *address) {
            self.by_address.remove(&oldest);
        }
    }
}

impl UnconfirmedPeer {
    const fn lifetime(&self) -> Duration {
        if self.is_former_member { FORMER_MEMBER_LIFETIME } else { DISCOVERED_LIFETIME }
    }

    /// The delay until the next probe.
    fn pause(&self, now: Duration) -> Duration {
        if !self.is_former_member {
            return DISCOVERED_INTERVAL;
        }
        let age = now.saturating_sub(self.since);
        // Back off to 1% of the downtime: 3 s after 5 minutes, 60 s after 100.
        if age < BACKOFF_AFTER {
            FORMER_MEMBER_INTERVAL
        } else {
            (age / 100).min(FORMER_MEMBER_MAX_INTERVAL)
        }
    }
}
