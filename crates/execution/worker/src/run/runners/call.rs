//! One call in its runner: gets the runner, updates its files, has `command` run the command,
//! copies the outputs, and gives the runner back.
//!
//! A call is a task of its own, so that it can interrupt its command and keep the runner after the
//! scheduler has revoked its lease, as after Ctrl-C.

use std::{
    fs::File,
    io::Write as _,
    sync::{Arc, atomic::Ordering},
};

use bbb_disk::ExternalPin;
use bbb_platform::run::{CallOptions, HOME};
use bbb_reapi::status::Code;
use bbb_scheduler::{CallGrant, Progress, RunnerState};
use bbb_store::Subtree;
use bbb_sync::{lock, with_causes};
use tokio::{sync::oneshot, time};

use super::{
    Runners,
    caches::kept_paths,
    command::{CommandEnd, NoEnd},
    pool::{BusyEntry, Found, RunnerKey, Wanted},
    runner::Runner,
};
use crate::{
    coordinator::LiveLogs,
    error::{Error, RetryCause, blocking},
    executor::TaskReporter,
    folder::scratch::MonitoredAction,
    note::Note,
    run::{FinishedCommand, SANDBOX_GRACE, persistent::root::leftovers::KeptPaths},
    stage::prepared::PreparedAction,
};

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
pub(super) type ResultSender = oneshot::Sender<Result<EndedCall, Error>>;

/// A runner during a call.
pub(super) struct BusyRunner {
    pub(super) runner: Runner,
    pub(super) monitored: MonitoredAction,
    /// Whether an earlier call has had it, also one that has prepared it as a spare.
    pub(super) is_warm: bool,
    pub(super) was_spare: bool,
    pub(super) _pin: ExternalPin,
}

impl Call {
    /// Runs the call. Dropping the future interrupts its command.
    pub(crate) async fn run(self) -> Result<EndedCall, Error> {
        let (mut sender, result) = oneshot::channel();
        self.runners.tasks.clone().spawn("call", async move {
            let ended = if self.grant.is_spare() {
                Box::pin(self.prepare_spare(&mut sender)).await
            } else {
                self.serve(&mut sender).await
            };
            let _ = sender.send(ended);
        });
        result
            .await
            .map_err(|_| Error::Retry(RetryCause::WorkerState, "the worker is stopping".into()))?
    }

    async fn serve(mut self, sender: &mut ResultSender) -> Result<EndedCall, Error> {
        let (mut entry, found) = self.runners.pool.take(self.wanted());
        let mut busy = self.updated_runner(&entry, found).await?;
        tokio::select! {
            biased;
            () = sender.closed() => {
                self.release(entry, busy).await;
                return Err(Error::Retry(RetryCause::WorkerState, "the call was cancelled".into()));
            }
            () = self.report.wait_for_slot() => {}
        }
        let files = [self.prepared.stdout(), self.prepared.stderr()];
        let live_logs = self.runners.coordinator.begin_logs(self.prepared.task(), files);
        self.report.progress(Progress::Running);
        let mut ended = self.run_command((&mut entry, &mut busy), sender).await;
        if matches!(ended, Err(NoEnd::NotStarted(_))) && busy.is_warm {
            drop(busy);
            self.say("the runner cannot start another process, and is replaced")?;
            busy = self.updated_runner(&entry, Found::Nothing).await?;
            ended = self.run_command((&mut entry, &mut busy), sender).await;
        }
        // From here on, no error may lead to another attempt.
        let CommandEnd { exit, own_failure, loss } = ended.map_err(|it| match it {
            NoEnd::Failed(
                error @ (Error::Refused(Code::PermissionDenied, _) | Error::Invalid(_)),
            ) => error,
            NoEnd::Failed(error) | NoEnd::NotStarted(error) => Error::Refused(
                Code::FailedPrecondition,
                format!("the runner was lost: {}", with_causes(&error)),
            ),
        })?;
        let mut causes = Vec::from_iter(loss);
        let is_lost = !causes.is_empty();
        if !is_lost && !sender.is_closed() {
            causes.extend(self.copy_outputs(&busy).await.err().map(|it| with_causes(&it)));
            // The client applies nothing of a command that was interrupted.
            if !exit.timed_out && own_failure.is_none() {
                causes.extend(self.copy_changes(&busy).await.err().map(|it| with_causes(&it)));
            }
        }
        let has_passed =
            exit.has_passed() && own_failure.is_none() && causes.is_empty() && !sender.is_closed();
        busy.runner.lineage.note_call(&self.options, has_passed);
        if self.options.saves {
            let has_had_secret = !entry.secret_values.is_empty();
            let line = self.save(&mut busy.runner, has_passed, has_had_secret).await;
            // The verdict does not depend on the save.
            let _ = self.say(&line);
        }
        if !is_lost {
            self.release(entry, busy).await;
        }
        self.prepared.notes.extend(causes.into_iter().map(Note::Cause));
        let finished = FinishedCommand::new(self.prepared, HOME.into(), exit);
        Ok(EndedCall { finished: FinishedCommand { own_failure, ..finished }, live_logs })
    }

    pub(super) fn wanted(&self) -> Wanted<'_> {
        let Self { prepared, grant, options, .. } = self;
        let (image, submission) = (prepared.image.as_ref(), &prepared.task().submission);
        let key = RunnerKey {
            owner: grant.owner.clone(),
            image: image.map(|image| image.manifest),
            host_tools: prepared.host_tools().map(str::to_owned),
            user: prepared.user,
            network: prepared.network,
        };
        let repository = &options.repository;
        let state = RunnerState {
            identity: submission.description.identity.clone(),
            repository: repository[..repository.floor_char_boundary(MAX_NAME_BYTES)].to_owned(),
            image: image.map(|image| image.digest_reference.clone()).unwrap_or_default(),
            invocation: submission.invocation.to_string(),
            ..RunnerState::default()
        };
        let secrets = submission.secrets.expose().iter().cloned().collect();
        Wanted { key, id: &submission.invocation, grant, options, secrets, state }
    }

    /// What this call's job takes over, if Bazel's servers with these command lines live on.
    pub(super) fn kept_paths(&self, bazel_servers: &[Vec<String>]) -> KeptPaths {
        kept_paths(self.prepared.environment(), &self.options.kept_paths, bazel_servers)
    }

    /// Adds a line to the command's stderr, while the command does not run.
    pub(super) fn say(&self, line: &str) -> Result<(), Error> {
        let line = format!("buildbuildbuild: {}\n", line.replace(char::is_control, " "));
        let stderr = File::options().append(true).open(self.prepared.stderr());
        let written = stderr.and_then(|mut file| file.write_all(line.as_bytes()));
        written.map_err(|error| Error::fault("write a log", error))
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
        let (root, max_bytes) = (Arc::clone(&busy.runner.files), busy.monitored.allowed_bytes());
        let copy = move || {
            let copied = lock(&root).copy_outputs(&loaded, folder, max_bytes);
            copied.and_then(|it| it.accept(&exec_root)).map_err(|error| Error::fault(WHAT, error))
        };
        blocking(WHAT, copy).await
    }

    /// Suspends the runner and gives it back to the pool.
    pub(super) async fn release(
        &self,
        entry: BusyEntry,
        BusyRunner { mut runner, _pin, .. }: BusyRunner,
    ) {
        let control = runner.sandbox.session.control();
        let suspending =
            async { Some((control.suspend().await.ok()?, control.measure().await.ok()?)) };
        if let Ok(Some((open, sample))) = time::timeout(SANDBOX_GRACE, suspending).await
            && self.runners.idle_memory.admits(sample.resident_bytes)
        {
            runner.open = Arc::new(open);
            runner.space.has_changed.store(true, Ordering::Relaxed);
            entry.put_back(runner, sample.resident_bytes);
            self.runners.idle_memory.trim();
        }
    }
}
