//! A simulated network and clock that run many [`Gossip`] cores deterministically, for the tests in
//! `scenarios`. A *flap* is a running node being declared down.

mod scenarios;

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    net::SocketAddr,
    time::Duration,
};

use foca::Member;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{Gossip, GossipId, MAX_PACKET_BYTES};
use crate::MemberId;

const SECOND: Duration = Duration::from_secs(1);

/// Some nodes and the network between them.
struct Net {
    rng: StdRng,
    now: Duration,
    hosts: Vec<Host>,
    in_transit: BinaryHeap<Reverse<Datagram>>,
    /// Packets sent so far, and their bytes.
    sent: (u64, u64),
    /// The share of packets that get lost.
    loss: f64,
    /// Minimum latency and maximum jitter.
    delay: (Duration, Duration),
    /// Partitions the hosts below this index from the rest.
    partition_at: Option<usize>,
    /// How often a live node was declared down.
    flaps: usize,
    counts_flaps: bool,
}

struct Host {
    address: SocketAddr,
    name: String,
    /// `None` while no node runs on the host.
    node: Option<Gossip>,
    /// The node is paused until this time.
    stopped_until: Duration,
    /// The packets that arrived during the pause, each with its source.
    queue: Vec<(SocketAddr, Vec<u8>)>,
    /// The names of the other nodes that it last considered alive.
    live: BTreeSet<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Datagram {
    arrives: Duration,
    number: u64,
    from: SocketAddr,
    to: SocketAddr,
    packet: Vec<u8>,
}

fn address(host: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (host / 200) as u8, (host % 200) as u8 + 1], 7946))
}

impl Net {
    fn new(seed: u64, hosts: usize) -> Self {
        let mut net = Self {
            rng: StdRng::seed_from_u64(seed),
            now: SECOND,
            hosts: Vec::new(),
            in_transit: BinaryHeap::new(),
            sent: (0, 0),
            loss: 0.0,
            delay: (Duration::from_micros(100), Duration::from_micros(300)),
            partition_at: None,
            flaps: 0,
            counts_flaps: false,
        };
        for host in 0..hosts {
            net.hosts.push(Host {
                address: address(host),
                name: format!("node-{host}"),
                node: None,
                stopped_until: Duration::ZERO,
                queue: Vec::new(),
                live: BTreeSet::new(),
            });
        }
        net
    }

    /// A converged cluster whose nodes all joined through the first.
    fn formed(seed: u64, hosts: usize) -> Self {
        let mut net = Self::new(seed, hosts);
        for host in 0..hosts {
            net.start(host);
        }
        let took = net.run_until(20 * SECOND, Self::has_converged);
        assert!(took.is_some(), "seed {seed}: {hosts} nodes form a cluster");
        net
    }

    /// A cluster whose nodes know each other from the start.
    fn preformed(seed: u64, hosts: usize) -> Self {
        let mut net = Self::new(seed, hosts);
        (0..hosts).for_each(|host| net.start_as(host, 1));
        let all: Vec<_> = (0..hosts).map(|host| net.node(host).foca.identity().clone()).collect();
        for Gossip { foca, effects, .. } in net.hosts.iter_mut().filter_map(|it| it.node.as_mut()) {
            let others: Vec<_> = all.iter().filter(|id| *id != foca.identity()).cloned().collect();
            let should_broadcast = false;
            foca.apply_many(others.into_iter().map(Member::alive), should_broadcast, effects)
                .unwrap();
        }
        net
    }

    fn start(&mut self, host: usize) {
        let generation = self.now.as_millis() as u64;
        self.start_as(host, generation);
        if host > 0 {
            let first = self.hosts[0].address;
            self.found(host, first);
        }
    }

    fn start_as(&mut self, host: usize, generation: u64) {
        let name = self.hosts[host].name.as_str().into();
        let gossip = self.hosts[host].address;
        let port = SocketAddr::new(gossip.ip(), 1234);
        let id = GossipId::try_from(MemberId { name, generation, gossip, port }).unwrap();
        let seed = self.rng.random();
        self.hosts[host].node = Some(Gossip::new(id, seed, self.now));
        self.hosts[host].queue.clear();
        self.hosts[host].live.clear();
    }

    fn found(&mut self, host: usize, address: SocketAddr) {
        let now = self.now;
        self.hosts[host].node.as_mut().unwrap().found(address, now);
    }

    fn kill(&mut self, host: usize) {
        self.hosts[host].node = None;
    }

    fn node(&self, host: usize) -> &Gossip {
        self.hosts[host].node.as_ref().unwrap()
    }

    /// Whether the running nodes see exactly each other.
    fn has_converged(&self) -> bool {
        let running = || self.hosts.iter().filter(|host| host.node.is_some());
        let all: BTreeSet<&MemberId> =
            running().map(|host| host.node.as_ref().unwrap().me()).collect();
        running().all(|host| {
            let node = host.node.as_ref().unwrap();
            let live = node.live();
            live.len() + 1 == all.len() && live.values().all(|id| all.contains(*id))
        })
    }

    /// Whether nobody sees this host.
    fn is_unseen(&self, gone: usize) -> bool {
        self.hosts.iter().all(|host| {
            host.node.as_ref().is_none_or(|node| !node.live().contains_key(&*self.hosts[gone].name))
        })
    }

    /// A fifth of all packets is lost, and each takes 100 ms.
    fn degrade(&mut self) {
        self.loss = 0.2;
        self.delay = (Duration::from_millis(100), Duration::from_millis(5));
    }

    fn run(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    /// Runs until `condition` holds and returns the time taken, or `None` after `limit`.
    fn run_until(
        &mut self,
        limit: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        let mut checked = 0;
        let mut has_changed = true;
        while self.now < start + limit {
            if has_changed && condition(self) {
                return Some(self.now - start);
            }
            checked += 1;
            assert!(checked < 50_000_000, "simulated time is stuck");
            has_changed = self.step(start + limit);
        }
        condition(self).then(|| self.now - start)
    }

    /// Processes the next event. Returns whether a node's members changed.
    fn step(&mut self, end: Duration) -> bool {
        let wakes =
            |host: &Host| host.node.as_ref().map(|node| node.next_tick().max(host.stopped_until));
        let next =
            (0..self.hosts.len()).filter_map(|host| Some((wakes(&self.hosts[host])?, host))).min();
        let arrival = self.in_transit.peek().map(|Reverse(datagram)| datagram.arrives);
        let at =
            next.map(|(at, _)| at).into_iter().chain(arrival).min().unwrap_or(end).max(self.now);
        if at >= end {
            self.now = end;
            return false;
        }
        self.now = at;
        if arrival.is_some_and(|arrives| arrives <= at) {
            let Reverse(datagram) = self.in_transit.pop().unwrap();
            let Some(host) = self
                .hosts
                .iter()
                .position(|host| host.address == datagram.to && host.node.is_some())
            else {
                return false;
            };
            if self.hosts[host].stopped_until > at {
                self.hosts[host].queue.push((datagram.from, datagram.packet));
                self.hosts[host].queue.truncate(500);
                return false;
            }
            self.hosts[host].node.as_mut().unwrap().receive(datagram.from, &datagram.packet, at);
            return self.apply_effects(host);
        }
        let (_, host) = next.unwrap();
        let queue = std::mem::take(&mut self.hosts[host].queue);
        let node = self.hosts[host].node.as_mut().unwrap();
        for (from, packet) in queue {
            node.receive(from, &packet, at);
        }
        node.tick(at);
        self.apply_effects(host)
    }

    /// Sends a host's outbox and records changes to its members.
    fn apply_effects(&mut self, host: usize) -> bool {
        let node = self.hosts[host].node.as_mut().unwrap();
        let has_changed = node.take_changed();
        for (to, packet) in node.take_outbox() {
            self.send(host, to, packet);
        }
        if has_changed {
            let live: BTreeSet<String> =
                self.node(host).live().keys().map(ToString::to_string).collect();
            let lost = self.hosts[host].live.difference(&live).count();
            if self.counts_flaps {
                self.flaps += lost;
            }
            self.hosts[host].live = live;
        }
        has_changed
    }

    fn send(&mut self, host: usize, to: SocketAddr, packet: Vec<u8>) {
        assert!(packet.len() <= MAX_PACKET_BYTES);
        self.sent.0 += 1;
        self.sent.1 += packet.len() as u64;
        let target = self.hosts.iter().position(|host| host.address == to);
        let is_partitioned = self.partition_at.is_some_and(|partition_at| {
            target.is_some_and(|target| (host < partition_at) != (target < partition_at))
        });
        if is_partitioned || self.rng.random_bool(self.loss) {
            return;
        }
        let spread = self.delay.1.as_secs_f64() * self.rng.random::<f64>();
        let arrives = self.now + self.delay.0 + Duration::from_secs_f64(spread);
        let from = self.hosts[host].address;
        self.in_transit.push(Reverse(Datagram { arrives, number: self.sent.0, from, to, packet }));
    }
}
