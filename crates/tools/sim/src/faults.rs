//! Injects random faults at random times.

use std::{sync::Arc, time::Duration};

use tokio::time;

use crate::{
    net::{CLIENTS, Host},
    node::Cluster,
    world::note,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A node is killed, and starts again a while later.
    Kill,
    /// A machine goes down without closing its connections, and sometimes loses its disk.
    PowerOff,
    /// A node is stopped, as by SIGSTOP, and goes on later.
    Pause,
    /// A machine is cut off from all others, in one or both directions.
    Isolate,
    /// The machines are partitioned into two groups.
    Split,
    /// The link from one machine to another is cut in one direction.
    OneWay,
    /// The clock of a machine jumps.
    ClockJump,
    /// A disk is slow, fails or has damaged blobs.
    BadDisk,
    /// The bucket is slow, fails, loses responses or returns corrupt data.
    BadBucket,
}

use Fault::{BadBucket, BadDisk, ClockJump, Isolate, Kill, OneWay, Pause, PowerOff, Split};

pub(crate) const ALL_FAULTS: &[Fault] =
    &[Kill, PowerOff, Pause, Isolate, Split, OneWay, ClockJump, BadDisk, BadBucket];
/// The faults that the judge does not count against any host, so that its checks stay on.
pub(crate) const BUCKET_AND_CLOCK_FAULTS: &[Fault] = &[ClockJump, BadBucket];

/// Injects one of `kinds` about every `every_ms` for the time `lasts`. Returns when all faults have
/// ended.
pub(crate) async fn run(cluster: &Arc<Cluster>, kinds: &[Fault], lasts: Duration, every_ms: u64) {
    let world = &cluster.world;
    let ends = world.now() + lasts;
    let mut open = Vec::new();
    while world.now() < ends {
        time::sleep(world.millis(every_ms / 10, every_ms * 2)).await;
        let fault = kinds[world.below(kinds.len())];
        let host = world.below(cluster.machines.len());
        let duration = match world.below(4) {
            0 => world.millis(50, 1000),
            1 => world.millis(5000, 20_000),
            _ => world.millis(1000, 8000),
        };
        let (done, over) = tokio::sync::oneshot::channel::<()>();
        open.push(over);
        let cluster = Arc::clone(cluster);
        world.spawn("fault", async move {
            cluster.inject(fault, host, duration).await;
            drop(done);
        });
    }
    for over in open {
        // The sender is dropped when the fault ends.
        let _ = over.await;
    }
    note!(world, "faults cease");
}

impl Cluster {
    async fn inject(self: &Arc<Self>, fault: Fault, host: Host, duration: Duration) {
        let world = &self.world;
        note!(world, "fault {fault:?} of {host} for {duration:?}");
        match fault {
            Kill => {
                self.judge.fault_began(host);
                self.kill(host);
                time::sleep(duration).await;
                self.restart(host);
                self.judge.fault_ended(host);
            }
            PowerOff => {
                self.judge.fault_began(host);
                let links = self.links_around(&[host], true, true);
                self.cut(&links);
                self.kill(host);
                // Losing the disk would lose acknowledged write-backs.
                if world.one_in(3) && !self.machines[host].has_write_back {
                    self.machines[host].disk.wipe();
                }
                time::sleep(duration).await;
                self.restore(&links);
                self.restart(host);
                self.judge.fault_ended(host);
            }
            Pause => self.pause(host, duration).await,
            Isolate => {
                let (out, into) = [(true, true), (true, false), (false, true)][world.below(3)];
                self.partition(self.links_around(&[host], out, into), duration).await;
            }
            Split => {
                let some: Vec<Host> =
                    (0..self.machines.len()).filter(|_| world.one_in(2)).collect();
                self.partition(self.links_around(&some, true, true), duration).await;
            }
            OneWay => {
                let other = world.below(self.machines.len());
                self.partition(vec![(host, other)], duration).await;
            }
            ClockJump => {
                let clock = &self.machines[host].clock;
                let off = world.millis(0, 3_600_000);
                if world.one_in(2) {
                    clock.jump(off, Duration::ZERO);
                } else {
                    clock.jump(Duration::ZERO, off);
                }
            }
            BadDisk => self.break_disk(host, duration).await,
            BadBucket => {
                self.object_server.begin_fault(world);
                time::sleep(duration).await;
                self.object_server.heal();
            }
        }
    }

    async fn break_disk(&self, host: Host, duration: Duration) {
        let machine = &self.machines[host];
        // Without write-back, nothing depends on the disk.
        if machine.has_write_back {
            self.judge.fault_began(host);
        }
        machine.disk.begin_fault();
        time::sleep(duration).await;
        machine.disk.heal();
        if machine.has_write_back {
            self.judge.fault_ended(host);
        }
    }

    async fn pause(&self, host: Host, duration: Duration) {
        let Some(node) = self.machines[host].node() else { return };
        self.judge.fault_began(host);
        node.process.stop();
        time::sleep(duration).await;
        node.process.resume();
        self.judge.fault_ended(host);
    }

    /// Restarts a node unless an overlapping fault already has.
    fn restart(self: &Arc<Self>, host: Host) {
        if self.machines[host].node().is_none() {
            self.start(host);
        }
    }

    pub(crate) async fn partition(&self, links: Vec<(Host, Host)>, duration: Duration) {
        // Both ends of each cut link count as affected.
        let mut affected: Vec<Host> = links.iter().flat_map(|(from, to)| [*from, *to]).collect();
        affected.sort_unstable();
        affected.dedup();
        affected.retain(|host| *host != CLIENTS);
        affected.iter().for_each(|host| self.judge.fault_began(*host));
        self.cut(&links);
        time::sleep(duration).await;
        self.restore(&links);
        affected.iter().for_each(|host| self.judge.fault_ended(*host));
    }

    /// The links from `some` to all other hosts (`out`) and back (`into`).
    pub(crate) fn links_around(&self, some: &[Host], out: bool, into: bool) -> Vec<(Host, Host)> {
        let mut links = Vec::new();
        for host in some {
            let others = (0..self.machines.len()).filter(|other| !some.contains(other));
            for other in others.chain([CLIENTS]) {
                links.extend(out.then_some((*host, other)));
                links.extend(into.then_some((other, *host)));
            }
        }
        links
    }

    fn cut(&self, links: &[(Host, Host)]) {
        links.iter().for_each(|(from, to)| self.net.cut(*from, *to));
    }

    fn restore(&self, links: &[(Host, Host)]) {
        links.iter().for_each(|(from, to)| self.net.restore(*from, *to));
    }
}
