//! A model of gossip that maintains each node's cluster view.
//!
//! A node drops a member a few seconds after it becomes unreachable, directly or through a third
//! node, and adds it shortly after it becomes reachable. The delays are random, so views disagree
//! for seconds. As in real gossip, a dropped member returns with a new *generation*: the time at
//! which it started or rejoined, in Unix milliseconds.
//!
//! As with real introductions, properties travel only over a direct connection, and a node that
//! gossips but cannot be dialled stops being a member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bbb_membership::{ClusterView, Member, MemberId, MemberProperties};
use tokio::time;

use crate::{
    net::Host,
    node::{Cluster, Machine, Node},
    world::{World, note},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a member may fail its introductions.
const DROP_AFTER: Duration = Duration::from_secs(30);
/// Gossip refuses the packets of a clock that is further off.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(2);

/// What all nodes know of each other.
#[derive(Debug, Default)]
struct Views {
    /// Each node's current generation.
    generations: BTreeMap<Host, u64>,
    /// Keyed by (observer, observed).
    pairs: BTreeMap<(Host, Host), Pair>,
}

/// How one node sees another.
#[derive(Clone, Copy, Debug)]
struct Pair {
    /// The generation in the observer's view.
    seen: Option<u64>,
    /// The generation that the observer last dropped.
    lost: Option<u64>,
    /// Whether the observed node is reachable, and since when.
    reachable: bool,
    since: Duration,
    /// The delay until the observer notices that change.
    notices_after: Duration,
    /// When the observer could last dial the observed node.
    dialled: Duration,
    /// Whether the observed node has stepped aside, as the observer last heard.
    is_unfit: bool,
    /// Whether the observed generation is stopping, as the observer last heard.
    is_stopping: bool,
}

/// The initial view of a node that starts now.
pub(crate) fn alone(world: &World, machine: &Machine) -> ClusterView {
    ClusterView::new(member(machine, generation(world), /* is_unfit */ false), [])
}

/// The host of a member.
pub(crate) fn host_of(id: &MemberId) -> Option<Host> {
    id.name.strip_prefix("node-")?.parse().ok()
}

/// Updates the views of all nodes, forever.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut views = Views::default();
    loop {
        time::sleep(POLL_INTERVAL).await;
        views.update(&cluster);
        cluster.judge.set_scheduler(views.scheduler(&cluster));
    }
}

fn generation(world: &World) -> u64 {
    world.wall().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn member(machine: &Machine, generation: u64, is_unfit: bool) -> Member {
    let host = machine.host;
    let at = |port| ([10, 0, 0, host as u8 + 1], port).into();
    let name = format!("node-{host}").into();
    let id = MemberId { name, generation, gossip: at(1), port: at(2) };
    let unfit = is_unfit.then(String::new);
    Member {
        id,
        properties: MemberProperties {
            slots: machine.offer.slots,
            is_leaving: is_unfit,
            unfit,
            ..MemberProperties::default()
        },
    }
}

impl Views {
    fn update(&mut self, cluster: &Cluster) {
        let nodes: Vec<(Host, Arc<Node>)> = (cluster.machines.iter())
            .filter_map(|machine| Some((machine.host, machine.node()?)))
            .collect();
        // A restarted node has a new generation and an empty view.
        for (host, node) in &nodes {
            if self.generations.get(host).is_none_or(|known| *known < node.generation) {
                self.generations.insert(*host, node.generation);
                self.pairs.retain(|(observer, _), _| observer != host);
            }
            if node.vitals.take_rejoin() {
                self.generations.insert(*host, generation(&cluster.world));
            }
        }
        let running: Vec<Host> = (nodes.iter())
            .filter(|(_, node)| !node.process.is_stopped())
            .map(|(host, _)| *host)
            .collect();
        for observer in &running {
            for machine in &cluster.machines {
                if machine.host != *observer {
                    self.observe(cluster, &running, *observer, machine.host);
                }
            }
        }
        for (host, node) in nodes.iter().filter(|(_, node)| !node.process.is_stopped()) {
            self.publish(cluster, *host, node);
        }
    }

    /// Updates what `observer` knows of `other`.
    fn observe(&mut self, cluster: &Cluster, running: &[Host], observer: Host, other: Host) {
        let world = &cluster.world;
        let now = world.now();
        let reachable = running.contains(&other) && can_reach(cluster, running, observer, other);
        let pair = self.pairs.entry((observer, other)).or_insert(Pair {
            seen: None,
            lost: None,
            reachable: false,
            since: now,
            notices_after: Duration::ZERO,
            dialled: now,
            is_unfit: false,
            is_stopping: false,
        });
        if cluster.net.can_dial(observer, other) {
            pair.dialled = now;
        }
        if pair.dialled == now || cluster.net.can_dial(other, observer) {
            pair.is_unfit = cluster.machines[other].node().is_some_and(|it| it.vitals.is_unfit());
        }
        // A node acts on its own stop before its peers learn of it.
        let stopping_since =
            cluster.machines[other].node().and_then(|it| it.leaving_since.get().copied());
        pair.is_stopping |= stopping_since.is_some_and(|since| now > since + POLL_INTERVAL);
        if pair.reachable != reachable {
            let notices_after =
                if reachable { world.millis(100, 1500) } else { world.millis(1500, 4500) };
            *pair = Pair { reachable, since: now, notices_after, ..*pair };
        }
        if now < pair.since + pair.notices_after {
            return;
        }
        let Some(generation) = self.generations.get_mut(&other) else { return };
        match (reachable, pair.seen) {
            (true, seen) if seen != Some(*generation) => {
                if pair.lost == Some(*generation) {
                    *generation = self::generation(world).max(*generation + 1);
                    note!(
                        world,
                        "node {other} takes a new generation because {observer} dropped it"
                    );
                }
                pair.seen = Some(*generation);
                pair.is_stopping = false;
            }
            (false, Some(seen)) => {
                (pair.seen, pair.lost) = (None, Some(seen));
                note!(world, "node {observer} loses {other}");
            }
            _ => {}
        }
    }

    /// Publishes a node's view if it changed.
    fn publish(&self, cluster: &Cluster, host: Host, node: &Node) {
        let own = self.generations.get(&host).copied().unwrap_or(node.generation);
        let others = self.pairs.iter().filter(|((observer, _), _)| *observer == host);
        let (mut members, mut unreachable) = (Vec::new(), Vec::new());
        for ((_, other), pair) in others {
            let Some(generation) = pair.seen else { continue };
            let mut other = member(&cluster.machines[*other], generation, pair.is_unfit);
            other.properties.is_leaving |= pair.is_stopping;
            if cluster.world.now() < pair.dialled + DROP_AFTER {
                members.push(other);
            } else {
                unreachable.push((other.id, String::new()));
            }
        }
        let mut me = member(&cluster.machines[host], own, node.vitals.is_unfit());
        me.properties.is_leaving |= node.leaving_since.get().is_some();
        let view = ClusterView::new(me, members).with_unreachable(unreachable);
        let is_new = node.view.send_if_modified(|shown| {
            let is_new = **shown != view;
            if is_new {
                *shown = Arc::new(view);
            }
            is_new
        });
        if is_new {
            let view = node.view.borrow();
            let names: Vec<String> =
                view.members().iter().map(|member| member.id.name.to_string()).collect();
            let scheduler = view.leader().id.name.to_string();
            note!(cluster.world, "node {host} sees {names:?}, {scheduler} schedules");
        }
    }

    /// The host and generation of the scheduler, or `None` if nodes disagree.
    fn scheduler(&self, cluster: &Cluster) -> Option<(Host, u64)> {
        let mut agreed = None;
        for node in cluster.machines.iter().filter_map(|machine| machine.node()) {
            let id = node.view.borrow().leader().id.clone();
            let named = Some((host_of(&id)?, id.generation));
            if agreed.is_some() && agreed != named {
                return None;
            }
            agreed = named;
        }
        agreed
    }
}

/// Whether two nodes can communicate, directly or through a third.
fn can_reach(cluster: &Cluster, running: &[Host], one: Host, other: Host) -> bool {
    let lag = |host: Host| cluster.machines[host].clock.lag();
    let is_open = |one, other| {
        !cluster.net.is_cut(one, other)
            && !cluster.net.is_cut(other, one)
            && lag(one).abs_diff(lag(other)) <= MAX_CLOCK_DIFFERENCE
    };
    let by = |third: &Host| is_open(one, *third) && is_open(*third, other);
    is_open(one, other) || running.iter().filter(|third| ![one, other].contains(third)).any(by)
}
