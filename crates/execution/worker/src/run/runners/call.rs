//! One call in its runner: updates the files, runs the command while its requests reach the
//! cluster, copies the outputs, and gives the runner back.
//!
//! A call is a task of its own, so that it can interrupt its command and keep the runner after the
//! scheduler has revoked its lease, as after Ctrl-C.

use std::{
    fs,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use bbb_disk::ExternalPin;
use bbb_platform::run::{CallOptions, HOME};
use bbb_reapi::Invalid;
use bbb_sandbox_api::{Exit, Request, Status, Usage};
use bbb_scheduler::{CallGrant, Progress, RunnerState};
use bbb_store::Subtree;
use bbb_sync::{lock, with_causes};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};

use super::{BusyEntry, OnBuild, RunnerKey, Runners, runner::Runner};
use crate::{
    coordinator::LiveLogs,
    error::{Error, blocking, within},
    executor::TaskReporter,
    folder::{parts::FolderPart, scratch::MonitoredAction},
    note::Note,
    run::{FinishedCommand, SANDBOX_GRACE, killed},
    stage::prepared::PreparedAction,
};

/// How long a command may take to end after SIGINT. Then its whole runner is killed.
const INTERRUPT_GRACE: Duration = Duration::from_secs(10);

/// How many connections a command may have to the cluster. Further ones wait.
const MAX_CONNECTIONS: usize = 256;

const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// How much of a repository's name lists show.
const MAX_NAME_BYTES: usize = 256;

/// A call that is ready for its runner.
pub(crate) struct Call {
    pub(crate) runners: Arc<Runners>,
    /// Has the image, the logs and an exec root for the outputs, but no inputs.
    pub(crate) prepared: PreparedAction,
    /// The files that the caller has sent.
    pub(crate) tree: Arc<Subtree>,
    pub(crate) grant: Arc<CallGrant>,
    pub(crate) options: CallOptions,
    /// Why the command has no network, if it has none.
    pub(crate) network_refusal: Option<String>,
    pub(crate) report: TaskReporter,
}

/// A call whose command has ended.
pub(crate) struct EndedCall {
    pub(crate) finished: FinishedCommand,
    pub(crate) live_logs: Option<Box<dyn LiveLogs>>,
}

/// Closed once nobody waits for the call.
type ResultSender = oneshot::Sender<Result<EndedCall, Error>>;

/// A runner during a call.
struct BusyRunner {
    entry: BusyEntry,
    runner: Runner,
    monitored: MonitoredAction,
    _pin: ExternalPin,
}

/// How a command has ended.
struct CommandEnd {
    exit: Exit,
    /// Set if the runner must not be used again: why, for the caller.
    loss: Option<String>,
}

impl Call {
    /// Runs the call. Dropping the future interrupts its command.
    pub(crate) async fn run(self) -> Result<EndedCall, Error> {
        let (mut sender, result) = oneshot::channel();
        self.runners.tasks.clone().spawn("call", async move {
            let ended = self.serve(&mut sender).await;
            let _ = sender.send(ended);
        });
        result.await.map_err(|_| Error::Unable("the worker is stopping".into()))?
    }

    async fn serve(mut self, sender: &mut ResultSender) -> Result<EndedCall, Error> {
        let deadline = self.runners.settings.fetch_deadline;
        let mut busy = within("updating a runner", deadline, self.updated_runner()).await?;
        tokio::select! {
            biased;
            () = sender.closed() => {
                busy.release().await;
                return Err(Error::Unable("the call was cancelled".into()));
            }
            () = self.report.wait_for_slot() => {}
        }
        let files = [self.prepared.stdout(), self.prepared.stderr()];
        let live_logs = self.runners.coordinator.begin_logs(self.prepared.task(), files);
        self.report.progress(Progress::Running);
        // From here on, no error may lead to another attempt.
        let CommandEnd { exit, loss } =
            self.run_command(&mut busy, sender).await.map_err(|error| match error {
                Error::Denied(_) | Error::Invalid(_) => error,
                error => Error::Refused(format!("the runner was lost: {}", with_causes(&error))),
            })?;
        let mut causes = Vec::from_iter(loss);
        if causes.is_empty() {
            if !sender.is_closed() {
                causes.extend(self.copy_outputs(&busy).await.err().map(|it| with_causes(&it)));
            }
            busy.release().await;
        }
        self.prepared.notes.extend(causes.into_iter().map(Note::Cause));
        Ok(EndedCall {
            finished: FinishedCommand::new(self.prepared, HOME.into(), exit),
            live_logs,
        })
    }

    /// A runner that has the call's files: a warm one if that works, or else a new one.
    async fn updated_runner(&self) -> Result<BusyRunner, Error> {
        let Self { runners, prepared, tree, grant, options, .. } = self;
        let image = prepared.image.as_ref();
        let key = RunnerKey {
            owner: grant.owner.clone(),
            image: image.map(|image| image.manifest),
            user: prepared.user,
            network: prepared.network,
        };
        let repository = &options.repository;
        let state = RunnerState {
            key: grant.runner_key,
            identity: prepared.task().submission.description.identity.clone(),
            repository: repository[..repository.floor_char_boundary(MAX_NAME_BYTES)].to_owned(),
            image: image.map(|image| image.digest_reference.clone()).unwrap_or_default(),
            ..RunnerState::default()
        };
        let (entry, warm) = runners.take(key, state, grant.token.clone(), options.is_fresh);
        let monitor = |runner: &Runner| {
            let counted_bytes = runner.space.counted_bytes.load(Ordering::Relaxed);
            runners.disk_monitor.begin_beyond(&runner.space.folder, counted_bytes)
        };
        if let Some(mut runner) = warm
            && let Some(_pin) = runner.pin_if_intact().await
        {
            let monitored = monitor(&runner);
            match runner.update(runners, prepared, tree).await {
                Ok(()) => return Ok(BusyRunner { entry, runner, monitored, _pin }),
                // An earlier command may have caused it, for example by a folder's permissions.
                Err(error) => tracing::debug!(error = with_causes(&error), "Replacing a runner"),
            }
        }
        let (mut runner, _pin) = Runner::start(runners, prepared).await?;
        let monitored = monitor(&runner);
        runner.update(runners, prepared, tree).await?;
        let offline =
            self.network_refusal.as_ref().map(|why| format!(", without the network: {why}"));
        let line = format!(
            "buildbuildbuild: cold start in a new runner on {}{}\n",
            runners.settings.worker,
            offline.unwrap_or_default()
        );
        fs::write(prepared.stderr(), line).map_err(|error| Error::fault("write a log", error))?;
        Ok(BusyRunner { entry, runner, monitored, _pin })
    }

    fn request(&self) -> Request {
        let prepared = &self.prepared;
        let environment = prepared.environment().map(|(name, value)| (name.into(), value.into()));
        Request {
            environment: environment.collect(),
            secrets: prepared.secret_values(),
            mount_point: HOME.into(),
            working_directory: prepared.loaded.command.working_directory.as_str().into(),
            limits: self.runners.settings.limits,
            ..Request::new(
                prepared.arguments().map(Into::into).collect(),
                prepared.root.clone(),
                prepared.folder.part(FolderPart::Temporary),
                prepared.stdout(),
                prepared.stderr(),
            )
        }
    }

    async fn run_command(
        &self,
        BusyRunner { entry, runner, monitored, .. }: &mut BusyRunner,
        sender: &mut ResultSender,
    ) -> Result<CommandEnd, Error> {
        let lost = |error| match error {
            bbb_sandbox_api::Error::Invalid(why) => Invalid::new("command", why).into(),
            error => Error::fault("run the command", error),
        };
        let (runners, id) = (Arc::clone(&self.runners), entry.id);
        let on_build: OnBuild =
            Arc::new(move |build| runners.update(id, |it| it.state.invocation = build));
        let call = &*self.prepared.task().submission.invocation;
        let secrets = self.prepared.secret_values();
        // The command's access to the cluster ends when these are dropped.
        let mut connections = FuturesUnordered::new();
        let mut monitored_logs = self.runners.disk_monitor.begin(&self.prepared.folder, None);
        let mut measurements = time::interval_at(Instant::now() + MEASURE_EVERY, MEASURE_EVERY);
        let started = SystemTime::now();
        let mut deadline = Instant::now() + self.prepared.timeout();
        let (mut is_interrupted, mut timed_out) = (false, false);
        runner.session.start(&self.request()).await.map_err(lost)?;
        let ended: Result<Status, String> = loop {
            tokio::select! {
                status = runner.session.wait() => break Ok(status.map_err(lost)?),
                Ok((connection, _)) = runner.listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    let on_build = Arc::clone(&on_build);
                    connections.push(self.runners.proxy.serve(connection, &self.grant.token, call, &secrets, on_build));
                    continue;
                }
                Some(()) = connections.next() => continue,
                _ = measurements.tick() => {
                    let measuring = async { runner.session.control().measure().await.map_err(lost) };
                    let sample = within("measuring a runner", SANDBOX_GRACE, measuring).await?;
                    self.runners.update(id, |it| it.state.memory_bytes = sample.resident_bytes);
                    continue;
                }
                excess = monitored.exceeded() => break Err(format!("{excess}; {}", excess.remedy())),
                excess = monitored_logs.exceeded() => break Err(excess.to_string()),
                _ = &mut entry.revoked => {
                    let why = "the caller's token was revoked or has expired, which has ended its runner";
                    return Err(Error::Denied(why.into()));
                }
                () = sender.closed(), if !is_interrupted => {}
                () = time::sleep_until(deadline) => timed_out |= !is_interrupted,
            }
            if std::mem::replace(&mut is_interrupted, true) {
                break Err(format!("the command went on for {INTERRUPT_GRACE:?} after SIGINT"));
            }
            runner.session.interrupt().await.map_err(lost)?;
            deadline = Instant::now() + INTERRUPT_GRACE;
        };
        let usage = Usage { wall: started.elapsed().unwrap_or_default(), ..Usage::default() };
        let mut exit = Exit { timed_out, usage, ..killed(started) };
        let loss = match ended {
            Ok(status) => {
                exit.status = status;
                damage(runner, monitored, exit.has_passed()).await
            }
            Err(why) => Some(why),
        };
        Ok(CommandEnd { exit, loss: loss.map(|why| format!("the runner has ended: {why}")) })
    }

    /// Copies the named outputs to the exec root, where they are collected like any action's.
    async fn copy_outputs(&self, busy: &BusyRunner) -> Result<(), Error> {
        const WHAT: &str = "copy the outputs";
        let PreparedAction { loaded, folder, root: exec_root, .. } = &self.prepared;
        if loaded.command.outputs.iter().next().is_none() {
            return Ok(());
        }
        let (loaded, folder, exec_root) =
            (Arc::clone(loaded), Arc::clone(folder), exec_root.clone());
        let (root, max_bytes) = (Arc::clone(&busy.runner.root), busy.monitored.allowed_bytes());
        let copy = move || {
            let copied = lock(&root).copy_linked_outputs(&loaded, folder, max_bytes);
            copied.and_then(|it| it.accept(&exec_root)).map_err(|error| Error::fault(WHAT, error))
        };
        blocking(WHAT, copy).await
    }
}

/// Why the files or daemons of a runner cannot be trusted after its command, if they cannot.
async fn damage(
    runner: &mut Runner,
    monitored: &MonitoredAction,
    has_passed: bool,
) -> Option<String> {
    match monitored.excess_if_disk_was_full(has_passed).await {
        Ok(None) => {}
        Ok(Some(excess)) => return Some(excess.to_string()),
        Err(error) => return Some(with_causes(&error)),
    }
    let sample = runner.session.control().measure().await;
    (!sample.is_ok_and(|sample| !sample.has_lost_process))
        .then(|| "it may have lost a process for lack of memory, or its network".into())
}

impl BusyRunner {
    /// Suspends the runner and gives it back to the pool.
    async fn release(self) {
        let Self { entry, mut runner, _pin, .. } = self;
        let control = runner.session.control();
        let suspending =
            async { Some((control.suspend().await.ok()?, control.measure().await.ok()?)) };
        if let Ok(Some((open, sample))) = time::timeout(SANDBOX_GRACE, suspending).await {
            runner.open = Arc::new(open);
            runner.space.has_changed.store(true, Ordering::Relaxed);
            entry.put_back(runner, sample.resident_bytes);
        }
    }
}
