//! Checks that no action runs twice at once, that no call starts twice, and that a refusal costs no
//! attempt. Also counts events.
//!
//! Duplicates are unavoidable during partitions, so the check applies only to a stable cluster: for
//! [`STABLE_AFTER`], all nodes have agreed on the scheduler, and no fault has affected it or the
//! workers involved. Then one of two duplicate commands must end within [`SLACK`].

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_scheduler::{OperationId, Task};
use bbb_sync::lock;
use tokio::time;

use crate::{
    net::Host,
    world::{World, note},
};

/// Time without faults after which nodes must have reconnected and exchanged their state.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(12);

/// Time allowed for killing a duplicate command.
const SLACK: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks running commands and the hosts affected by faults.
#[derive(Debug)]
pub(crate) struct Judge {
    world: World,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Running commands by sequence number.
    commands: BTreeMap<u64, Command>,
    last_command: u64,
    /// Each host's number of active faults, and when that number last changed.
    active_faults: BTreeMap<Host, (u32, Duration)>,
    /// The agreed scheduler (host, generation) and the time of agreement. `None` while nodes
    /// disagree.
    scheduler: Option<((Host, u64), Duration)>,
    /// Operations whose first attempt a worker has just refused.
    refused: HashSet<OperationId>,
    /// The jobs that have started as calls.
    started_calls: HashSet<u64>,
    tally: Tally,
}

/// Event counts of a simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Commands that began.
    pub commands: u64,
    /// Operations that clients saw succeed.
    pub decided: u64,
    /// Calls of `run` that clients saw succeed.
    pub calls: u64,
    /// Results that came from the action cache.
    pub cached: u64,
    /// Operations that failed after the maximum number of attempts.
    pub refused: u64,
    /// Operations that failed because no suitable worker was up.
    pub unsatisfied: u64,
    /// Tasks that a bad worker failed before their start.
    pub refusals: u64,
    /// Client reconnections.
    pub reconnects: u64,
    /// Operations that were not found when their client reconnected.
    pub forgotten: u64,
    /// How often the nodes reached agreement on a scheduler.
    pub terms: u64,
    /// Kills, pauses, network faults and faults of disks with write-back, counted once per affected
    /// host.
    pub faults: u64,
}

#[derive(Clone, Copy, Debug)]
struct Command {
    action: Digest,
    job: u64,
    host: Host,
    since: Duration,
    /// Whether it has been reported as a duplicate.
    reported: bool,
}

/// A command that runs until this is dropped.
#[derive(Debug)]
pub(crate) struct Running {
    judge: Arc<Judge>,
    number: u64,
}

impl Judge {
    pub(crate) fn new(world: &World) -> Arc<Self> {
        let judge = Arc::new(Self { world: world.clone(), state: Mutex::default() });
        let checker = Arc::clone(&judge);
        world.spawn("judge", async move {
            loop {
                time::sleep(POLL_INTERVAL).await;
                checker.check_duplicates();
            }
        });
        judge
    }

    /// Records that a worker has failed a task before its start.
    pub(crate) fn refused(&self, task: &Task) {
        let mut state = lock(&self.state);
        state.tally.refusals += 1;
        // After a failure elsewhere, no untried worker may be left, and then a refusal counts.
        if task.attempt == 1 {
            state.refused.insert(task.operation);
        }
    }

    /// Checks a task that has reached a worker.
    pub(crate) fn assigned(&self, task: &Task) {
        if lock(&self.state).refused.remove(&task.operation) && task.attempt > 1 {
            self.world.report_violation("a refusal has cost an attempt".to_owned());
        }
    }

    /// Records the start of a command.
    pub(crate) fn began(self: &Arc<Self>, task: &Task, host: Host, job: u64) -> Running {
        let mut state = lock(&self.state);
        state.last_command += 1;
        state.tally.commands += 1;
        let number = state.last_command;
        let action = task.submission.key.action;
        let since = self.world.now();
        state.commands.insert(number, Command { action, job, host, since, reported: false });
        let is_repeated_call = task.submission.is_call() && !state.started_calls.insert(job);
        drop(state);
        if is_repeated_call {
            self.world.report_violation(format!("the call of job {job} has started twice"));
        }
        note!(self.world, "job {job} runs on {host}, attempt {}", task.attempt);
        Running { judge: Arc::clone(self), number }
    }

    pub(crate) fn fault_began(&self, host: Host) {
        let now = self.world.now();
        let mut state = lock(&self.state);
        state.tally.faults += 1;
        let active_faults = state.active_faults.entry(host).or_default();
        *active_faults = (active_faults.0 + 1, now);
    }

    pub(crate) fn fault_ended(&self, host: Host) {
        let now = self.world.now();
        let mut state = lock(&self.state);
        let active_faults = state.active_faults.entry(host).or_default();
        *active_faults = (active_faults.0.saturating_sub(1), now);
    }

    /// Records the agreed scheduler, or `None` if nodes disagree.
    pub(crate) fn set_scheduler(&self, named: Option<(Host, u64)>) {
        let now = self.world.now();
        let mut state = lock(&self.state);
        if state.scheduler.map(|(named, _)| named) != named {
            state.scheduler = named.map(|named| (named, now));
            state.tally.terms += u64::from(named.is_some());
            drop(state);
            match named {
                Some((host, _)) => note!(self.world, "all nodes agree on scheduler {host}"),
                None => note!(self.world, "nodes disagree on the scheduler"),
            }
        }
    }

    pub(crate) fn count(&self, what: impl FnOnce(&mut Tally)) {
        what(&mut lock(&self.state).tally);
    }

    pub(crate) fn tally(&self) -> Tally {
        lock(&self.state).tally
    }

    /// Whether `host` has had no fault for [`STABLE_AFTER`].
    pub(crate) fn is_stable(&self, host: Host) -> bool {
        let stable = lock(&self.state).stable_since(host);
        stable.is_some_and(|since| self.world.now() >= since + STABLE_AFTER)
    }

    /// How many commands run.
    pub(crate) fn running(&self) -> usize {
        lock(&self.state).commands.len()
    }

    fn check_duplicates(&self) {
        let now = self.world.now();
        let mut state = lock(&self.state);
        let Some(((scheduler, _), agreed)) = state.scheduler else { return };
        let mut by_action: BTreeMap<Digest, Vec<u64>> = BTreeMap::new();
        for (number, command) in &state.commands {
            by_action.entry(command.action).or_default().push(*number);
        }
        let mut duplicates = Vec::new();
        for numbers in by_action.values().filter(|numbers| numbers.len() > 1) {
            let commands: Vec<Command> =
                numbers.iter().map(|number| state.commands[number]).collect();
            let began = commands.iter().map(|command| command.since).max().unwrap_or_default();
            let hosts = commands.iter().map(|command| command.host).chain([scheduler]);
            let stable = hosts.map(|host| state.stable_since(host));
            // The later of the agreement and the end of these hosts' last fault. `None` while one
            // has a fault.
            let Some(stable) = stable.into_iter().try_fold(agreed, |a, b| Some(a.max(b?))) else {
                continue;
            };
            let reported = commands.iter().any(|command| command.reported);
            if !reported && now > began.max(stable + STABLE_AFTER) + SLACK {
                let hosts: Vec<Host> = commands.iter().map(|command| command.host).collect();
                duplicates.push((numbers.clone(), commands[0].job, hosts));
            }
        }
        for number in duplicates.iter().flat_map(|(numbers, ..)| numbers) {
            if let Some(command) = state.commands.get_mut(number) {
                command.reported = true;
            }
        }
        drop(state);
        for (_, job, hosts) in duplicates {
            self.world.report_violation(format!(
                "job {job} runs on {hosts:?} at once in a stable cluster"
            ));
        }
    }
}

impl State {
    /// When the host's last fault ended. `None` while one is active.
    fn stable_since(&self, host: Host) -> Option<Duration> {
        match self.active_faults.get(&host) {
            None => Some(Duration::ZERO),
            Some((0, since)) => Some(*since),
            Some(_) => None,
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let ended = lock(&self.judge.state).commands.remove(&self.number);
        if let Some(Command { job, host, .. }) = ended {
            note!(self.judge.world, "job {job} ends on {host}");
        }
    }
}
