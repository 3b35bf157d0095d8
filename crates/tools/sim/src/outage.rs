//! The matrix of half-broken parts: one part breaks in one way, on some of three nodes, under a
//! steady load. Besides the invariants of every simulation, this checks progress:
//!
//! - Unless no node can work, each action of a client that retries ends within [`ACTION_WITHIN`].
//! - Within [`TAKES_EFFECT_WITHIN`], each node knows of a revocation or refuses its clients. A node
//!   that has confirmed it knows at once.
//! - Nobody sends its clients away for a fault that is short, that only slows, or that all nodes
//!   with clients have.
//! - Only the node with the fault steps aside, at most once, and it returns after the repair.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::oneshot, time::sleep};

use crate::{
    client::{ActionRequest, Clients},
    mode::Mode,
    net::Host,
    node::{Cluster, Node},
    world::note,
};

const ACTION_WITHIN: Duration = Duration::from_secs(120);
const TAKES_EFFECT_WITHIN: Duration = Duration::from_secs(60);
const ACTION_EVERY: Duration = Duration::from_secs(3);
/// The fault begins when the cluster has formed and works.
const BEGINS_AT: Duration = Duration::from_secs(20);
const MOMENT: Duration = Duration::from_secs(8);
/// Long enough that an action which waits for the repair misses its deadline.
const FOR_GOOD: Duration = Duration::from_secs(200);
/// The nodes start together, so the first name leads.
const LEADER: Host = 0;
const HOSTS: [Host; 3] = [0, 1, 2];

/// What breaks. The links of a follower are those with the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The device of the local cache.
    Disk,
    /// The node's access to the bucket.
    Bucket,
    /// The connections that the node opens.
    LinksOut,
    /// The connections to the node.
    LinksIn,
    /// Both of these.
    Links,
    /// The time of day.
    Clock,
}

/// One cell of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// What breaks.
    pub part: Part,
    /// How it breaks.
    pub mode: Mode,
    /// The leader (0), its successor (1) or the youngest node (2). `None` stands for all that
    /// clients use.
    pub node: Option<usize>,
    /// Whether the fault lasts for good, or for a moment.
    pub lasts: bool,
    /// How many of the oldest nodes have no slots. If there are any, clients use only them.
    pub without_slots: usize,
    /// Whether clients know only the leader, as without a load balancer.
    pub has_one_address: bool,
}

impl Outage {
    /// Every cell.
    pub fn matrix() -> Vec<Self> {
        use Part::{Bucket, Clock, Disk, Links, LinksIn, LinksOut};
        let mut cells = Vec::new();
        for part in [Disk, Bucket, LinksOut, LinksIn, Links, Clock] {
            for mode in [Mode::Fails, Mode::Hangs, Mode::Slow] {
                for node in HOSTS.map(Some).into_iter().chain([None]) {
                    cells.extend([false, true].map(|lasts| Self {
                        part,
                        mode,
                        node,
                        lasts,
                        without_slots: 0,
                        has_one_address: false,
                    }));
                }
            }
        }
        // The cluster of the production checklist. Its one worker stays healthy.
        let fronted =
            cells.iter().filter(|it| matches!(it.part, Disk | Bucket) && it.node != Some(2));
        let fronted = Vec::from_iter(fronted.map(|&cell| Self { without_slots: 2, ..cell }));
        let direct = cells.iter().filter(|it| it.lasts && it.mode != Mode::Slow);
        let direct = direct.filter(|it| it.part != Clock && matches!(it.node, Some(0 | 2)));
        let direct = Vec::from_iter(direct.map(|&cell| Self { has_one_address: true, ..cell }));
        [cells, fronted, direct].concat()
    }

    fn hits(self, host: Host) -> bool {
        self.node.map_or(self.without_slots == 0 || host < self.without_slots, |it| it == host)
    }

    /// Returns some time after the repair.
    pub(crate) async fn run(self, cluster: &Arc<Cluster>, clients: &Arc<Clients>) {
        let length = if self.lasts { FOR_GOOD } else { MOMENT };
        if self.has_one_address {
            clients.only_host.get_or_init(|| LEADER);
        }
        self.start_actions(cluster, clients, length);
        sleep(BEGINS_AT).await;
        note!(cluster.world, "{self:?} begins");
        HOSTS.into_iter().for_each(|host| cluster.judge.fault_began(host));
        self.set_mode(cluster, Some(self.mode));
        let repair = async {
            sleep(length).await;
            note!(cluster.world, "the outage ends");
            self.set_mode(cluster, None);
            sleep(TAKES_EFFECT_WITHIN).await;
        };
        tokio::join!(self.check_revocation(cluster), repair);
        HOSTS.into_iter().for_each(|host| cluster.judge.fault_ended(host));
        for (host, node) in nodes(cluster) {
            let may_step_aside = self.lasts
                && self.mode != Mode::Slow
                && self.node == Some(host)
                && !self.hits_all_addresses();
            let steps = node.vitals.steps_aside.load(Relaxed);
            if steps > may_step_aside.into() {
                cluster.world.report_violation(format!("node {host} stepped aside {steps} times"));
            }
            if node.vitals.is_unfit() {
                cluster.world.report_violation(format!("node {host} has not returned"));
            }
        }
    }

    fn set_mode(self, cluster: &Cluster, mode: Option<Mode>) {
        for host in HOSTS.into_iter().filter(|host| self.hits(*host)) {
            let is_affected = |other: &Host| {
                *other != host && (self.node.is_none() || host == LEADER || *other == LEADER)
            };
            match self.part {
                Part::Disk => cluster.machines[host].disk.set_mode(mode),
                Part::Bucket => cluster.object_server.set_mode(host, mode),
                Part::Clock => cluster.machines[host].clock.set_mode(mode),
                links => {
                    for other in HOSTS.into_iter().filter(is_affected) {
                        if links != Part::LinksIn {
                            cluster.net.set_mode(host, other, mode);
                        }
                        if links != Part::LinksOut {
                            cluster.net.set_mode(other, host, mode);
                        }
                    }
                }
            }
        }
    }

    /// Whether each node that clients know has the fault.
    fn hits_all_addresses(self) -> bool {
        self.node.is_none_or(|host| self.has_one_address && host == LEADER)
    }

    /// Whether no node that clients know can work until the repair.
    fn stops_all(self) -> bool {
        self.hits_all_addresses()
            && matches!(self.part, Part::Disk | Part::Bucket)
            && self.mode != Mode::Slow
    }

    fn start_actions(self, cluster: &Arc<Cluster>, clients: &Arc<Clients>, length: Duration) {
        let repair = BEGINS_AT + length;
        // Few actions begin late in the outage, so that slowed nodes are not simply overloaded.
        let count = (repair + BEGINS_AT).div_duration_f32(ACTION_EVERY) as u32;
        for number in (0..count).filter(|number| *number < 20 || number % 8 == 0) {
            let name = format!("action-{number}");
            let begins = ACTION_EVERY * number;
            clients.start(name.clone(), ActionRequest::plain(number.into()), begins);
            let can_run = if self.stops_all() { begins.max(repair) } else { begins };
            let (world, clients) = (cluster.world.clone(), Arc::clone(clients));
            cluster.world.spawn("deadline", async move {
                sleep(can_run + ACTION_WITHIN).await;
                if clients.open().contains(&name) {
                    world.report_violation(format!("{name} has not ended in {ACTION_WITHIN:?}"));
                }
            });
        }
    }

    /// Revokes a token through a node that is as healthy as any.
    async fn check_revocation(self, cluster: &Cluster) {
        let Some((_, through)) = nodes(cluster).find(|(host, _)| self.node != Some(*host)) else {
            return;
        };
        let (reply, confirmed) = oneshot::channel();
        let vitals = Arc::clone(&through.vitals);
        through.spawn("revoke", async move { drop(reply.send(vitals.revoke().await)) });
        let Ok(Some(confirmed)) = confirmed.await else {
            if !self.stops_all() {
                cluster.world.report_violation("the revocation has failed".to_owned());
            }
            return;
        };
        let unaware =
            || nodes(cluster).filter(|(_, node)| !node.vitals.knows_revocation.load(Relaxed));
        for (host, _) in
            unaware().filter(|(_, node)| confirmed.contains(&node.view.borrow().me().name))
        {
            cluster.world.report_violation(format!("node {host} confirmed what it does not know"));
        }
        // The only node that clients know keeps them, also if it cannot read the revocation.
        if self.has_one_address && self.stops_all() {
            return;
        }
        sleep(TAKES_EFFECT_WITHIN).await;
        for (host, _) in unaware().filter(|(_, node)| !*node.vitals.is_refusing.borrow()) {
            cluster.world.report_violation(format!("node {host} still takes a revoked token"));
        }
    }
}

fn nodes(cluster: &Cluster) -> impl Iterator<Item = (Host, Arc<Node>)> {
    cluster.machines.iter().filter_map(|machine| Some((machine.host, machine.node()?)))
}
