//! The calls of the subcommand `run`: CI jobs that make them, their runners, and rolling restarts.
//!
//! Whatever the faults, the command of a step starts at most once, and its call ends. Graceful
//! stops alone fail no call, and take no runner from its job.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bbb_scheduler::{
    ActionKey, CallGrant, End, Failure, OperationId, RunnerState, Share, Stage, Submission,
    SubmissionKind, core::TurnAway,
};
use bbb_sync::lock;
use bbb_worker::MAX_CALL_WAIT;
use tokio::time::{self, Instant};

use crate::{
    client::Clients,
    job::Job,
    net::Host,
    node::{Cluster, Node, Request, Response},
    world::{World, note},
};

/// In a seed with this bit, CI jobs make calls beside the builds.
pub const CALLS: u64 = 1 << 61;

/// In a seed with this bit, the nodes restart gracefully, one at a time, and there are no faults.
pub const MAINTENANCE: u64 = 1 << 59;

/// Above the numbers of all actions.
const FIRST_STEP: u64 = 100_000;

/// The default of `--drain_timeout`. Many steps take longer.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(25);

/// How long open streams go on after the port has closed.
const CLOSE_GRACE: Duration = Duration::from_millis(1500);

/// How long a client asks for a call that a node does not know. The node may have just started.
const UNKNOWN_GRACE: Duration = Duration::from_secs(15);

/// How long a job holds its runner after a step. It is short, so that a seed has several restarts.
const HOLD: Duration = Duration::from_secs(20);

/// The runners of one worker: one for each job that has had a call there, with the end of its hold.
#[derive(Debug, Default)]
pub(crate) struct Runners(Mutex<BTreeMap<u64, Instant>>);

/// How a call has ended for its client.
enum CallEnd {
    Passed,
    /// The call has not started, so the client sends it again.
    TurnedAway,
    Failed(String),
}

impl Runners {
    /// Gives a step its job's runner, or a new one.
    pub(crate) fn take(&self, world: &World, grant: &CallGrant, step: &Job) {
        let held_until = Instant::now() + step.runs_for + HOLD;
        let is_new = lock(&self.0).insert(grant.job_key, held_until).is_none();
        let is_first_step = step.number == first_step_of(grant.job_key);
        if is_new && !is_first_step && world.seed() & MAINTENANCE != 0 {
            let number = step.number;
            world.report_violation(format!("a graceful stop has taken the runner of job {number}"));
        }
    }

    pub(crate) fn states(&self) -> Vec<RunnerState> {
        let state = |(&job_key, &held_until)| RunnerState {
            job_key,
            is_held: Instant::now() < held_until,
            is_of_ci: true,
            ..RunnerState::default()
        };
        lock(&self.0).iter().map(state).collect()
    }
}

const fn first_step_of(job_key: u64) -> u64 {
    FIRST_STEP + 10 * job_key
}

/// Starts CI jobs of a few steps each, at random times `within` the span.
pub(crate) fn start_jobs(world: &World, clients: &Arc<Clients>, within: Duration) {
    for job_key in 1..=2 + world.below(8) as u64 {
        let begins = world.millis(0, within.as_millis() as u64);
        let step = |step| Job {
            number: first_step_of(job_key) + step,
            inputs: 1,
            outputs: 1,
            runs_for: world.millis(100, if world.one_in(4) { 40_000 } else { 4000 }),
        };
        let steps = Vec::from_iter((0..=world.below(3) as u64).map(step));
        let running = Arc::clone(clients);
        clients.spawn(format!("job-{job_key}"), async move {
            time::sleep(begins).await;
            for step in steps {
                running.run_step(job_key, &step).await;
            }
        });
    }
}

impl Clients {
    async fn run_step(&self, job_key: u64, step: &Job) {
        let Cluster { world, judge, .. } = &*self.cluster;
        let grant = CallGrant { job_key, ..CallGrant::default() };
        let submission = Submission {
            kind: SubmissionKind::Call(grant.into()),
            mergeable: false,
            runs_once: true,
            may_repeat: false,
            timeout: Duration::from_secs(45),
            share: Share { name: format!("caller {}", job_key % 2).into(), ..Share::default() },
            ..Submission::of(ActionKey::new(Default::default(), step.digest()))
        };
        self.upload(step).await;
        loop {
            match self.call(&submission).await {
                CallEnd::Passed => return judge.count(|tally| tally.calls += 1),
                CallEnd::TurnedAway => self.pause().await,
                CallEnd::Failed(why) if world.seed() & MAINTENANCE == 0 => {
                    return note!(world, "the call of job {} failed: {why}", step.number);
                }
                CallEnd::Failed(why) => {
                    let number = step.number;
                    return world.report_violation(format!(
                        "a graceful stop has failed the call of job {number}: {why}"
                    ));
                }
            }
        }
    }

    /// Sends `Execute` once, and follows the operation across lost connections.
    async fn call(&self, submission: &Submission) -> CallEnd {
        let mut known: Option<OperationId> = None;
        let mut unknown_since = None;
        loop {
            let execute = || Request::Execute(Box::new(submission.clone()));
            let request = known.map_or_else(execute, Request::Wait);
            // A request whose connection is refused has not arrived.
            if let Ok(mut answer) = self.cluster.call(self.random_host(), request).await {
                let mut response = answer.from.recv().await;
                while let Some(Response::State(state, _)) = response {
                    (known, unknown_since) = (Some(state.id), None);
                    match &state.stage {
                        Stage::Completed { end, .. } => return CallEnd::of(end),
                        _ => response = answer.from.recv().await,
                    }
                }
                if known.is_none() {
                    return CallEnd::Failed("Execute has failed".into());
                }
                if matches!(response, Some(Response::Unknown))
                    && unknown_since.get_or_insert_with(Instant::now).elapsed() > UNKNOWN_GRACE
                {
                    return CallEnd::Failed("the cluster no longer knows it".into());
                }
            }
            self.pause().await;
        }
    }
}

impl CallEnd {
    fn of(end: &End) -> Self {
        match end {
            End::Decided(_) => Self::Passed,
            End::Failed(Failure::NotStarted) => Self::TurnedAway,
            End::Failed(failure) => Self::Failed(failure.to_string()),
        }
    }
}

/// Restarts one node after the other, as `deploy` does, for the time `lasts`.
pub(crate) async fn restart_gracefully(cluster: &Arc<Cluster>, lasts: Duration) {
    let world = &cluster.world;
    let ends = world.now() + lasts;
    while world.now() < ends {
        time::sleep(world.millis(5000, 10_000)).await;
        let host = world.below(cluster.machines.len());
        let Some(node) = cluster.machines[host].node() else { continue };
        cluster.judge.fault_began(host);
        node.stop(cluster, host).await;
        cluster.kill(host);
        time::sleep(world.millis(200, 5000)).await;
        cluster.start(host);
        cluster.judge.fault_ended(host);
    }
}

impl Node {
    /// The steps of the binary's `shutdown.rs` that concern calls. It does not wait for the calls
    /// of its clients, so all are like those that start during that wait.
    async fn stop(&self, cluster: &Cluster, host: Host) {
        let world = &cluster.world;
        note!(world, "node {host} waits for its calls and jobs");
        let _ = time::timeout(MAX_CALL_WAIT, self.call_drain.finish()).await;
        note!(world, "node {host} drains");
        self.stop_calls(TurnAway::Orphaned).await;
        self.leaving_since.get_or_init(|| world.now());
        let finishing_operations = time::sleep(world.millis(200, 3000));
        tokio::join!(self.worker.shut_down(2 * DRAIN_TIMEOUT), finishing_operations);
        self.stop_calls(TurnAway::All).await;
        self.is_closed.store(true, Relaxed);
        time::sleep(CLOSE_GRACE).await;
    }

    async fn stop_calls(&self, which: TurnAway) {
        if let Some(scheduler) = self.work.local_scheduler() {
            scheduler.stop_calls(which).await;
        }
    }
}
