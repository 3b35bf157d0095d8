//! Assembles a simulated node from the real components, as `node.rs` of the binary does.

mod storage;

use std::sync::Arc;

use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::work::{ClusterDispatch, WorkSettings};
use bbb_scheduler::{Dispatch, Scheduler, core::Limits, is_external};
use bbb_sync::lock;
use bbb_worker::{Attach, CallDrain, MAX_CALL_WAIT, Slots};
use tokio::sync::watch;

use crate::{
    calls::{DRAIN_TIMEOUT, Runners},
    executor::SimulatedExecutor,
    external::LoadBalancer,
    net::Host,
    node::{Cluster, Machine, Node},
    process::Process,
    storage::NodeStorage,
    transport::Connector,
    views,
    world::note,
};

impl Cluster {
    /// Starts a node on a machine that has none.
    pub(crate) fn start(self: &Arc<Self>, host: Host) {
        let machine = &self.machines[host];
        let process = self.world.process().on_machine(Arc::clone(&machine.clock) as _);
        let node = process.clone().enter(|| Node::start(self, machine, process));
        *lock(&machine.node) = Some(Arc::new(node));
        note!(self.world, "node {host} starts");
    }
}

impl Node {
    fn start(cluster: &Arc<Cluster>, machine: &Machine, process: Process) -> Self {
        let tasks = TaskGroup::new("node");
        let world = &cluster.world;
        let seen = views::alone(world, machine);
        let generation = seen.me().generation;
        let (view, views) = watch::channel(Arc::new(seen));

        let clock = Arc::clone(&machine.clock);
        let scheduler = move |tasks: &TaskGroup| {
            Scheduler::start_with(tasks, Limits::default(), Arc::clone(&clock) as _)
        };
        let settings = WorkSettings {
            scheduler: Arc::new(scheduler),
            ids: Arc::clone(&machine.clock) as _,
            ..WorkSettings::default()
        };
        let connector = Connector { cluster: Arc::clone(cluster), from: machine.host };
        let work = ClusterDispatch::start(settings, views.clone(), Arc::new(connector), &tasks);
        let (storage, vitals) =
            NodeStorage::start(cluster, machine, views, Arc::clone(&work), &tasks);
        let executor = SimulatedExecutor {
            cluster: Arc::clone(cluster),
            host: machine.host,
            storage: Arc::clone(&storage),
            runners: Runners::default(),
        };
        let dispatch: Arc<dyn Dispatch> = Arc::clone(&work) as _;
        let attach: Arc<dyn Attach> = if is_external(&machine.offer.name) {
            Arc::new(LoadBalancer { cluster: Arc::clone(cluster), from: machine.host })
        } else {
            Arc::new(Arc::clone(&dispatch))
        };
        let worker = TaskGroup::new("worker");
        let call_drain = CallDrain::new(MAX_CALL_WAIT);
        Slots::through(machine.offer.clone(), attach, Arc::new(executor))
            .stepping_aside_while(vitals.unfit.subscribe())
            .with_drain_timeout(DRAIN_TIMEOUT)
            .with_call_drain(call_drain.clone())
            .start(&worker);
        Self {
            process,
            generation,
            view,
            work,
            tasks,
            worker,
            call_drain,
            leaving_since: Default::default(),
            is_closed: Default::default(),
            dispatch,
            storage,
            vitals,
        }
    }
}
