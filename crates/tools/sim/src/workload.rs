//! Generates the machines and the workload from the seed.

use std::{sync::Arc, time::Duration};

use bbb_scheduler::{Demand, InputPart, Platform, WorkerOffer};
use bbb_worker::default_prefetch;

use crate::{
    Sabotage,
    bucket::ObjectServer,
    client::{ActionRequest, Behaviour, Clients},
    faults::{ALL_FAULTS, BUCKET_AND_CLOCK_FAULTS, Fault},
    job::{ExecutorFaults, Job},
    judge::Judge,
    net::Net,
    node::{Cluster, Machine},
    world::{World, note},
};

/// In a seed with this bit, one worker refuses every task, which must cost no operation an attempt.
pub const BAD_WORKER: u64 = 1 << 62;

/// The resources of each machine.
const CAPACITY: Demand = Demand { millicpus: 4000, memory_bytes: 8 << 30 };

/// The parameters of one simulation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    nodes: usize,
    /// The first nodes have no slots.
    without_slots: usize,
    builds: usize,
    /// For each build.
    actions: usize,
    executor_faults: ExecutorFaults,
    /// One in this many machines has write-back; none for 0.
    write_back_one_in: u32,
    pub(crate) fault_kinds: &'static [Fault],
    pub(crate) faults_for: Duration,
    pub(crate) fault_every_ms: u64,
}

impl Plan {
    pub(crate) fn generate(world: &World) -> Self {
        let write_back_one_in = [0, 0, 1, 2][world.below(4)];
        // Reads of pending write-backs are checked only while no node has had a fault for a while,
        // which is rare with all kinds of faults.
        let is_stable = write_back_one_in > 0 && world.one_in(2);
        let mut plan = Self {
            write_back_one_in,
            fault_kinds: if is_stable { BUCKET_AND_CLOCK_FAULTS } else { ALL_FAULTS },
            nodes: 1 + world.below(5),
            without_slots: 0,
            builds: 1 + world.below(4),
            actions: 2 + world.below(20),
            executor_faults: ExecutorFaults {
                gives_up: [0, 10, 30][world.below(3)],
                hangs: [0, 0, 20][world.below(3)],
                ..ExecutorFaults::default()
            },
            faults_for: world.millis(20_000, 90_000),
            fault_every_ms: [700, 2500, 8000][world.below(3)],
        };
        plan.executor_faults.hangs_until = plan.faults_for;
        if world.seed() & crate::MAINTENANCE != 0 {
            // The simulated stop does not hand pending write-backs over.
            (plan.executor_faults, plan.write_back_one_in) = (ExecutorFaults::default(), 0);
        }
        let plan = if world.seed() & BAD_WORKER == 0 { plan } else { plan.with_bad_worker() };
        note!(world, "{plan:?}");
        plan
    }

    /// Three nodes, whose faults and actions the caller supplies.
    pub(crate) fn of_three_nodes(world: &World, without_slots: usize) -> Self {
        Self {
            nodes: 3,
            without_slots,
            executor_faults: ExecutorFaults::default(),
            ..Self::generate(world)
        }
    }

    /// The cluster of `write_back.rs`. More than eight nodes use a relay.
    pub(crate) fn of_write_back(world: &World) -> Self {
        let variant = world.seed() as usize;
        Self {
            nodes: if variant % 16 == 14 { 30 } else { [3, 12, 4, 10, 5][variant % 16 % 5] },
            write_back_one_in: [1, 1, 2][variant % 16 % 3],
            ..Self::generate(world)
        }
    }

    /// No worker is lost then, which would cost an attempt. The first worker can run all that the
    /// bad one can.
    fn with_bad_worker(self) -> Self {
        Self {
            nodes: self.nodes.clamp(2, 3),
            executor_faults: ExecutorFaults { refusing: Some(1), ..ExecutorFaults::default() },
            fault_kinds: &[Fault::ClockJump],
            ..self
        }
    }

    /// Machines without nodes yet.
    pub(crate) fn cluster(&self, world: &World, sabotage: Option<Sabotage>) -> Cluster {
        let machines = (0..self.nodes).map(|host| {
            let mut offer = WorkerOffer::of(format!("node-{host}"), 1 + world.below(3) as u32);
            if host < self.without_slots {
                offer.slots = 0;
            }
            offer.prefetch = default_prefetch(offer.slots);
            offer.capacity = CAPACITY;
            if world.seed() & crate::CALLS != 0 {
                // After a failover, the steps of jobs wait only for such workers.
                offer.platform = offer.platform.with([bbb_platform::run::RUNNERS]);
            }
            if host % 2 == 1 && world.seed() & crate::EXTERNAL_WORKERS != 0 {
                offer.name += "@external";
            }
            if host % 2 == 0 {
                offer.platform = platform("pool", "even");
            }
            Machine::new(world, host, offer, world.one_in(self.write_back_one_in))
        });
        let machines = machines.collect();
        let net = Net::new(world);
        Cluster {
            world: world.clone(),
            net,
            judge: Judge::new(world),
            object_server: ObjectServer::new(world, self.nodes),
            sabotage,
            calls_about_pending: Default::default(),
            machines,
            executor_faults: self.executor_faults,
        }
    }

    /// Starts all clients.
    pub(crate) fn start(&self, world: &World, clients: &Arc<Clients>) {
        for build in 0..self.builds {
            let invocation: Arc<str> = format!("build-{build}").into();
            for action in 0..self.actions {
                let action_request = self.action_request(world, build, action, &invocation);
                let begins = world.millis(0, self.faults_for.as_millis() as u64);
                clients.start(format!("{invocation}/{action}"), action_request, begins);
            }
        }
    }

    fn action_request(
        &self,
        world: &World,
        build: usize,
        action: usize,
        invocation: &Arc<str>,
    ) -> ActionRequest {
        let behaviour = match world.below(12) {
            0 => Behaviour::Vanishes(world.millis(0, 20_000)),
            1 | 2 => Behaviour::Returns(world.millis(0, 10_000), world.millis(100, 30_000)),
            3 => Behaviour::Cancels(world.millis(0, 10_000)),
            _ => Behaviour::Stays,
        };
        // Shared actions get the same number in every build. Cancelled ones are never shared.
        let is_shared = world.one_in(3) && !matches!(behaviour, Behaviour::Cancels(_));
        let build = if is_shared { 0 } else { 1 + build };
        let number = (build * 1000 + action) as u64;
        let (is_impossible, requirement) = match (is_shared, world.below(10)) {
            (false, 0) => (true, platform("pool", "none")),
            (false, 1 | 2) => (false, platform("pool", "even")),
            _ => (false, Platform::default()),
        };
        // The job and its demand depend on the number alone, so a shared action is the same in
        // every build. The prime scatters the run times over 0 to 9 s.
        let job = Job {
            number,
            inputs: number as usize % 4,
            outputs: 1 + number as usize % 3,
            runs_for: Duration::from_millis(number * 7919 % 9000),
        };
        let demand = match number % 4 {
            0 => Demand { millicpus: 3000, memory_bytes: 1 << 30 },
            1 => Demand { millicpus: 500, memory_bytes: 6 << 30 },
            _ => Demand::default(),
        };
        // Some actions have inputs in common.
        let part = InputPart { key: number % 7, bytes: 1 << 20 };
        ActionRequest {
            demand,
            inputs: [part].into(),
            job,
            invocation: Arc::clone(invocation),
            priority: world.below(3) as i32 - 1,
            requirement,
            is_impossible,
            timeout: Duration::from_secs(20),
            behaviour,
        }
    }
}

fn platform(name: &str, value: &str) -> Platform {
    [(name.to_owned(), value.to_owned())].into_iter().collect()
}
