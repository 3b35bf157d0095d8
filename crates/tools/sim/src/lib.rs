//! Deterministic simulation of whole clusters in one process, with fault injection.
//!
//! Nodes use the real scheduler, cluster dispatch, worker slots, tiers, write-back, bucket client
//! and cluster cache. Machines, disks, the object store, the network, membership, time and clients
//! are simulated. The seed determines cluster, workload and faults, so failures are reproducible.
//! [`simulate`] needs a single-threaded runtime with paused time.
//!
//! Checked invariants:
//! - Every client that waits gets the expected result; nothing hangs.
//! - No action runs twice at once in a stable cluster.
//! - Every node serves every acknowledged blob. With write-back, that is checked only in a stable
//!   cluster; `write_back.rs` checks it through faults.
//! - A call of `run` starts at most once and ends, and no graceful stop fails it.
//! - No operation, command or pending write-back remains at the end.
//!
//! A cluster is *stable* if its nodes have had no fault for a while; `judge.rs` has the details.
//! `outage.rs` also checks progress while a part stays broken.

mod bucket;
mod calls;
mod client;
mod clock;
mod dialer;
mod disk;
mod executor;
mod external;
mod faults;
mod job;
mod judge;
mod mode;
mod net;
mod node;
mod outage;
mod process;
mod startup;
mod storage;
mod trace;
mod transport;
mod views;
mod vitals;
mod workload;
mod world;
mod write_back;

use std::{future::ready, pin::Pin, sync::Arc, time::Duration};

use bbb_sync::lock;
use tokio::{sync::oneshot, time};

use crate::{client::Clients, node::Cluster, workload::Plan, world::World};
pub use calls::{CALLS, MAINTENANCE};
pub use external::EXTERNAL_WORKERS;
pub use judge::Tally;
pub use mode::Mode;
pub use outage::{Outage, Part};
pub use workload::BAD_WORKER;
pub use write_back::WRITE_BACK;

/// Deadline for all clients to finish after the last fault.
const ENDS_WITHIN: Duration = Duration::from_secs(600);

/// Deadline for nodes to drop abandoned and completed operations after the last client.
const FORGETS_WITHIN: Duration = Duration::from_secs(700);

/// The result of a simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The seed.
    pub seed: u64,
    /// The invariant violations.
    pub violations: Vec<String>,
    /// A hash of all events in order.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The most recent events.
    pub last: Vec<String>,
    /// Elapsed simulated time.
    pub lasted: Duration,
    /// Event counts.
    pub tally: Tally,
}

/// A mechanism that is taken out of the nodes, to show that the simulation notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// Nodes with write-back do not let their peers find what is not uploaded yet.
    HidePendingWriteBacks,
    /// A node that has started or was paused answers lookups before it has met the others.
    ServeBeforeMeeting,
    /// A node stays in service as long as it answers.
    NeverStepAside,
}

/// Runs the simulation for `seed`. Without an `outage`, the faults are random and short. Prints
/// every event if `prints` is set.
pub async fn simulate(
    seed: u64,
    outage: Option<Outage>,
    prints: bool,
    sabotage: Option<Sabotage>,
) -> Verdict {
    let world = World::new(seed, prints);
    let (sender, receiver) = oneshot::channel();
    let simulated = world.clone();
    world.spawn("simulation", async move {
        // Fails only if the caller dropped this future.
        let _ = sender.send(run(&simulated, outage, sabotage).await);
    });
    let tally = receiver.await.unwrap_or_default();
    world.panics().into_iter().for_each(|message| world.report_violation(message));
    let trace = world.trace();
    Verdict {
        seed,
        hash: trace.hash(),
        events: trace.count(),
        last: trace.last(),
        lasted: world.now(),
        violations: world.take_violations(),
        tally,
    }
}

async fn run(world: &World, outage: Option<Outage>, sabotage: Option<Sabotage>) -> Tally {
    let is_about_write_back = world.seed() & WRITE_BACK != 0;
    let plan = match outage {
        Some(outage) => Plan::of_three_nodes(world, outage.without_slots),
        None if is_about_write_back => Plan::of_write_back(world),
        None => Plan::generate(world),
    };
    let cluster = Arc::new(plan.cluster(world, sabotage));
    (0..cluster.machines.len()).for_each(|host| cluster.start(host));
    world.spawn("views", views::run(Arc::clone(&cluster)));
    let clients = Clients::new(&cluster);
    if let Some(outage) = outage {
        outage.run(&cluster, &clients).await;
    } else if is_about_write_back {
        if time::timeout(ENDS_WITHIN * 3, write_back::run(&cluster)).await.is_err() {
            world.report_violation("the nodes do not meet, serve or upload".to_owned());
        }
    } else {
        plan.start(world, &clients);
        if world.seed() & CALLS != 0 {
            calls::start_jobs(world, &clients, plan.faults_for);
        }
        if world.seed() & MAINTENANCE == 0 {
            faults::run(&cluster, plan.fault_kinds, plan.faults_for, plan.fault_every_ms).await;
        } else {
            calls::restart_gracefully(&cluster, plan.faults_for).await;
        }
    }
    settle(world, &cluster, &clients).await;
    for machine in &cluster.machines {
        if let Some(node) = machine.node() {
            cluster.report_panics(machine.host, &node);
        }
        // Breaks the reference cycle between node and cluster.
        cluster.kill(machine.host);
    }
    cluster.judge.tally()
}

/// After the last fault, waits for the clients to finish and checks the final state.
async fn settle(world: &World, cluster: &Cluster, clients: &Clients) {
    let ended = until(world, ENDS_WITHIN, || {
        let open = clients.open();
        let ended = if open.is_empty() { Ok(()) } else { Err(open.join(", ")) };
        Box::pin(ready(ended))
    });
    if let Err(open) = ended.await {
        return world.report_violation(format!(
            "clients still waiting {ENDS_WITHIN:?} after the last fault: {open}"
        ));
    }
    let promised: Vec<_> = lock(&clients.promised).iter().copied().collect();
    for machine in &cluster.machines {
        clients.read(machine.host, promised.clone()).await;
    }
    let forgotten = until(world, FORGETS_WITHIN, || Box::pin(has_nothing_left(cluster))).await;
    if let Err(left) = forgotten {
        world.report_violation(format!(
            "state remains {FORGETS_WITHIN:?} after the last client finished: {left}"
        ));
    }
}

async fn has_nothing_left(cluster: &Cluster) -> Result<(), String> {
    for machine in &cluster.machines {
        if let pending @ 1.. = machine.disk.pending_write_backs() {
            return Err(format!("{}: {pending} pending write-backs", machine.host));
        }
        let Some(node) = machine.node() else { continue };
        node.is_empty().await.map_err(|left| format!("{}: {left}", machine.host))?;
    }
    match cluster.judge.running() {
        0 => Ok(()),
        running => Err(format!("{running} commands run")),
    }
}

/// Resolves to `Ok` if a condition holds, or else to the reason.
type Check<'a> = Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

/// Polls `condition` every second until it holds, `within` elapses or a violation is reported.
async fn until<'a>(
    world: &World,
    within: Duration,
    condition: impl Fn() -> Check<'a>,
) -> Result<(), String> {
    let ends = world.now() + within;
    loop {
        match condition().await {
            Ok(()) => return Ok(()),
            Err(why) if world.now() >= ends || world.has_violations() => return Err(why),
            Err(_) => time::sleep(Duration::from_secs(1)).await,
        }
    }
}
