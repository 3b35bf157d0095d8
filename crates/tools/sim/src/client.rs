//! Simulated clients. Like Bazel they upload, execute, watch, disconnect, reconnect and cancel.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_scheduler::{
    ActionKey, Demand, End, Failure, InputPart, OperationId, OperationState, Platform, Stage,
    Submission,
};
use bbb_sync::lock;
use tokio::time;

use crate::{
    job::Job,
    net::Host,
    node::{Cluster, Request, Response},
    world::note,
};

/// A completion counts as recent if it was sent less than this long ago and the client had been
/// watching for longer. An older one may predate the return of a machine that was down.
const RECENT: Duration = Duration::from_secs(1);

const CANCEL_ATTEMPTS: usize = 20;

/// Mirrors the scheduler's limit on attempts per action.
const MAX_ATTEMPTS: usize = 4;

/// State shared by all clients.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) cluster: Arc<Cluster>,
    /// Names of the clients that have not finished.
    open: Mutex<BTreeSet<String>>,
    /// Output blobs reported to clients. They must stay readable.
    pub(crate) promised: Mutex<BTreeSet<Digest>>,
    /// Set if clients know only this node.
    pub(crate) only_host: OnceLock<Host>,
}

/// One action of one client.
#[derive(Clone, Debug)]
pub(crate) struct ActionRequest {
    pub(crate) job: Job,
    pub(crate) invocation: Arc<str>,
    pub(crate) priority: i32,
    pub(crate) requirement: Platform,
    pub(crate) demand: Demand,
    pub(crate) inputs: Arc<[InputPart]>,
    /// Whether no worker offers the required platform.
    pub(crate) is_impossible: bool,
    pub(crate) timeout: Duration,
    pub(crate) behaviour: Behaviour,
}

/// How a client behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behaviour {
    /// Waits for the end.
    Stays,
    /// Drops its connection after the first duration, and stays away for the second.
    Returns(Duration, Duration),
    /// Is gone for good after a time.
    Vanishes(Duration),
    /// Cancels after a time, and waits for the end.
    Cancels(Duration),
}

/// How an Execute or WaitExecution stream ended.
enum Outcome {
    /// The operation completed. The flag says whether that was [`RECENT`].
    Ended(Arc<OperationState>, bool),
    Cached(Vec<Digest>),
    /// The connection failed. The operation may still be running.
    Broken,
    /// The node does not find the operation.
    Unknown,
    /// The client dropped the stream, as its `Behaviour` says.
    Left,
}

impl Clients {
    pub(crate) fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let cluster = Arc::clone(cluster);
        Arc::new(Self {
            cluster,
            open: Mutex::default(),
            promised: Mutex::default(),
            only_host: OnceLock::new(),
        })
    }

    pub(crate) fn open(&self) -> Vec<String> {
        lock(&self.open).iter().cloned().collect()
    }

    /// Starts a client after the delay `begins`.
    pub(crate) fn start(
        self: &Arc<Self>,
        name: String,
        action_request: ActionRequest,
        begins: Duration,
    ) {
        let clients = Arc::clone(self);
        self.spawn(name.clone(), async move {
            time::sleep(begins).await;
            clients.upload(&action_request.job).await;
            clients.execute(&name, &action_request).await;
        });
    }

    /// Runs a client, which must finish.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        name: String,
        client: impl Future<Output = ()> + Send + 'static,
    ) {
        let clients = Arc::clone(self);
        lock(&self.open).insert(name.clone());
        self.cluster.world.spawn("client", async move {
            client.await;
            lock(&clients.open).remove(&name);
        });
    }

    pub(crate) async fn upload(&self, job: &Job) {
        loop {
            if let Ok(mut answer) =
                self.cluster.call(self.random_host(), Request::Write(job.blobs())).await
                && let Some(Response::Done) = answer.from.recv().await
            {
                return;
            }
            self.pause().await;
        }
    }

    /// Executes and retries until the result is acceptable or the client leaves.
    async fn execute(self: &Arc<Self>, name: &str, action_request: &ActionRequest) {
        let world = &self.cluster.world;
        let mut behaviour = action_request.behaviour;
        let mut known: Option<OperationId> = None;
        loop {
            let host = self.random_host();
            let request = match known {
                Some(id) => Request::Wait(id),
                None => Request::Execute(Box::new(action_request.submission())),
            };
            match self.follow(name, host, request, &mut known, &mut behaviour).await {
                Outcome::Cached(outputs) => {
                    note!(world, "{name} got a cache hit");
                    self.cluster.judge.count(|tally| tally.cached += 1);
                    return self.check_outputs(host, outputs);
                }
                Outcome::Ended(state, is_recent) => {
                    if self.accept(name, host, action_request, &state, is_recent) {
                        return;
                    }
                    known = None;
                }
                Outcome::Broken => self.cluster.judge.count(|tally| tally.reconnects += 1),
                Outcome::Unknown => {
                    note!(world, "the operation of {name} was not found");
                    self.cluster.judge.count(|tally| tally.forgotten += 1);
                    known = None;
                }
                Outcome::Left => match behaviour {
                    Behaviour::Returns(_, away) => {
                        behaviour = Behaviour::Stays;
                        time::sleep(away).await;
                    }
                    _ => return note!(world, "{name} has gone"),
                },
            }
            self.pause().await;
        }
    }

    /// Follows an operation over one connection. Sets `known` to its id, and `behaviour` to `Stays`
    /// after a cancel.
    async fn follow(
        self: &Arc<Self>,
        name: &str,
        host: Host,
        request: Request,
        known: &mut Option<OperationId>,
        behaviour: &mut Behaviour,
    ) -> Outcome {
        let Ok(mut answer) = self.cluster.call(host, request).await else { return Outcome::Broken };
        let deadline = match *behaviour {
            // Never awaited.
            Behaviour::Stays => Duration::from_secs(86_400),
            Behaviour::Returns(after, _)
            | Behaviour::Vanishes(after)
            | Behaviour::Cancels(after) => after,
        };
        let mut deadline = Box::pin(time::sleep(deadline));
        let mut last_stage = "";
        let mut followed_since = None;
        loop {
            let response = tokio::select! {
                biased;
                response = answer.from.recv() => response,
                () = &mut deadline, if *behaviour != Behaviour::Stays => match (*behaviour, *known) {
                    // The client cannot cancel before it knows the operation's id.
                    (Behaviour::Cancels(_), None) => {
                        deadline.as_mut().reset(time::Instant::now() + Duration::from_secs(1));
                        continue;
                    }
                    (Behaviour::Cancels(_), Some(id)) => {
                        note!(self.cluster.world, "{name} cancels");
                        *behaviour = Behaviour::Stays;
                        let canceller = Arc::clone(self);
                        self.cluster.world.spawn("canceller", async move {
                            canceller.cancel(id).await;
                        });
                        continue;
                    }
                    _ => return Outcome::Left,
                },
            };
            match response {
                Some(Response::State(state, sent_at)) => {
                    *known = Some(state.id);
                    let stage = stage(&state.stage);
                    if stage != last_stage {
                        note!(self.cluster.world, "{name} is {stage}, says {host}");
                    }
                    last_stage = stage;
                    let followed_since = *followed_since.get_or_insert(sent_at);
                    let is_recent = followed_since.elapsed() > RECENT && sent_at.elapsed() < RECENT;
                    if state.stage.is_completed() {
                        return Outcome::Ended(state, is_recent);
                    }
                }
                Some(Response::Cached(outputs)) => return Outcome::Cached(outputs),
                Some(Response::Unknown) => return Outcome::Unknown,
                Some(Response::Refused(reason)) => {
                    note!(self.cluster.world, "{name} is refused by {host}: {reason}");
                    return Outcome::Broken;
                }
                Some(Response::Done) | None => return Outcome::Broken,
            }
        }
    }

    /// Cancels an operation through random nodes until one confirms.
    async fn cancel(&self, id: OperationId) {
        for _ in 0..CANCEL_ATTEMPTS {
            if let Ok(mut answer) = self.cluster.call(self.random_host(), Request::Cancel(id)).await
                && let Some(Response::Done) = answer.from.recv().await
            {
                return;
            }
            self.pause().await;
        }
    }

    /// Returns true if the client is finished, false if it retries. Reports unexpected results as
    /// violations.
    fn accept(
        self: &Arc<Self>,
        name: &str,
        host: Host,
        action_request: &ActionRequest,
        state: &OperationState,
        is_recent: bool,
    ) -> bool {
        let world = &self.cluster.world;
        let Stage::Completed { end, .. } = &state.stage else { return false };
        match end {
            End::Decided(outcome) => {
                note!(world, "{name} is done");
                self.cluster.judge.count(|tally| tally.decided += 1);
                match action_request.job.read_outcome(outcome) {
                    Some(outputs) => self.check_outputs(host, outputs),
                    None => {
                        world.report_violation(format!("{name} got the outcome of another action"));
                    }
                }
                true
            }
            End::Failed(Failure::Unsatisfiable(_)) if action_request.is_impossible => true,
            End::Failed(Failure::Cancelled(_))
                if matches!(action_request.behaviour, Behaviour::Cancels(_)) =>
            {
                true
            }
            // The only suitable machine may be down for longer than the scheduler waits.
            End::Failed(Failure::Unsatisfiable(why))
                if !is_recent || !self.is_offered(action_request) =>
            {
                note!(world, "{name} finds no worker: {why}");
                self.cluster.judge.count(|tally| tally.unsatisfied += 1);
                false
            }
            // Retry, as a user would.
            End::Failed(Failure::Attempts(attempts)) if attempts.0.len() >= MAX_ATTEMPTS => {
                note!(world, "{name} was refused: {attempts}");
                self.cluster.judge.count(|tally| tally.refused += 1);
                false
            }
            End::Failed(failure) => {
                world.report_violation(format!("{name} failed: {failure}"));
                true
            }
        }
    }

    /// Records outputs reported to a client and starts checking that they are readable.
    fn check_outputs(self: &Arc<Self>, host: Host, outputs: Vec<Digest>) {
        lock(&self.promised).extend(outputs.iter().copied());
        let clients = Arc::clone(self);
        self.cluster.world.spawn("reader", async move { clients.read(host, outputs).await });
    }

    /// Reads blobs from `host`, retrying on random nodes. The node reports a missing blob as a
    /// violation.
    pub(crate) async fn read(&self, mut host: Host, outputs: Vec<Digest>) {
        while !self.cluster.world.has_violations() {
            if let Ok(mut answer) = self.cluster.call(host, Request::Read(outputs.clone())).await
                && let Some(Response::Done) = answer.from.recv().await
            {
                return;
            }
            self.pause().await;
            host = self.random_host();
        }
    }

    /// Whether a machine without recent faults offers the required platform.
    fn is_offered(&self, action_request: &ActionRequest) -> bool {
        let machines = self.cluster.machines.iter();
        let mut able = machines.filter(|machine| {
            let offered: Vec<_> = machine.offer.platform.iter().collect();
            action_request.requirement.iter().all(|asked| offered.contains(&asked))
        });
        able.any(|machine| self.cluster.judge.is_stable(machine.host))
    }

    /// Clients use only the nodes without slots, if there are any. Those come first.
    pub(crate) fn random_host(&self) -> Host {
        if let Some(host) = self.only_host.get() {
            return *host;
        }
        let machines = &self.cluster.machines;
        let without_slots = machines.iter().filter(|it| it.offer.slots == 0).count();
        self.cluster.world.below(if without_slots > 0 { without_slots } else { machines.len() })
    }

    pub(crate) async fn pause(&self) {
        time::sleep(self.cluster.world.millis(50, 1500)).await;
    }
}

impl ActionRequest {
    /// A short action that any worker can run, and whose client stays.
    pub(crate) fn plain(number: u64) -> Self {
        Self {
            job: Job { number, inputs: 1, outputs: 1, runs_for: Duration::from_secs(2) },
            invocation: "build".into(),
            priority: 0,
            requirement: Platform::default(),
            demand: Demand::default(),
            inputs: Arc::default(),
            is_impossible: false,
            timeout: Duration::from_secs(20),
            behaviour: Behaviour::Stays,
        }
    }

    fn submission(&self) -> Submission {
        let key = ActionKey::new(Default::default(), self.job.digest());
        Submission {
            requirement: self.requirement.clone(),
            demand: self.demand,
            inputs: Arc::clone(&self.inputs),
            timeout: self.timeout,
            priority: self.priority,
            invocation: Arc::clone(&self.invocation),
            ..Submission::of(key)
        }
    }
}

fn stage(stage: &Stage) -> &'static str {
    match stage {
        Stage::Queued(_) => "queued",
        Stage::Executing { .. } => "executing",
        Stage::Completed { .. } => "completed",
    }
}
