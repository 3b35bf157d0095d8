//! One call in its runner: gets the runner, updates its files, has `command` run the command,
//! copies the outputs, and gives the runner back.
//!
//! A call is a task of its own, so that it can interrupt its command and keep the runner after the
//! scheduler has revoked its lease, as after Ctrl-C.

use std::{
    fs::File,
    io::{self, Write},
    sync::{Arc, atomic::Ordering},
};

use bbb_digest::Digest;
use bbb_platform::run::{CallOptions, HOME};
use bbb_reapi::{Invalid, status::Code};
use bbb_sandbox_api::ExecRoot;
use bbb_scheduler::{CallGrant, Progress, RunnerState};
use bbb_store::Subtree;
use bbb_sync::{lock, with_causes};
use bbb_worker::{
    EndedCall, Error, FinishedCommand, Note, PreparedAction, RetryCause, StagedCall, TaskReporter,
    parts::{MonitoredAction, SANDBOX_GRACE, blocking_io},
};
use tokio::{runtime::Handle, sync::oneshot, time};

use crate::{
    Runners,
    command::{CommandEnd, NoEnd},
    files::{
        changes::{self, ReturnFolder},
        outputs,
    },
    kept::KeptPaths,
    origin::Source,
    pool::{BusyEntry, Loss, RunnerKey, Wanted},
    runner::{Runner, copy_blob},
};

/// How much of a repository's name lists show.
const MAX_NAME_BYTES: usize = 256;

/// A [`StagedCall`] with its options.
pub(crate) struct Call {
    pub(crate) runners: Arc<Runners>,
    pub(crate) prepared: PreparedAction,
    pub(crate) tree: Arc<Subtree>,
    pub(crate) grant: Arc<CallGrant>,
    pub(crate) options: CallOptions,
    pub(crate) network_refusal: Option<String>,
    pub(crate) report: TaskReporter,
}

/// Closed once nobody waits for the call.
pub(crate) type ResultSender = oneshot::Sender<Result<EndedCall, Error>>;

/// A runner during a call.
pub(crate) struct BusyRunner {
    pub(crate) runner: Runner,
    pub(crate) monitored: MonitoredAction,
    pub(crate) source: Source,
}

impl Call {
    pub(crate) fn new(runners: Arc<Runners>, call: StagedCall) -> Result<Self, Error> {
        let StagedCall { prepared, tree, grant, network_refusal, report } = call;
        let options = prepared.loaded.options.call.clone();
        let options =
            options.ok_or_else(|| Invalid::new("platform", "does not describe a call"))?;
        Ok(Self { runners, prepared, tree, grant, options, network_refusal, report })
    }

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
        let (mut entry, found) = self.runners.pool.take(self.wanted())?;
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
        let live_logs = self.runners.worker.coordinator.begin_logs(self.prepared.task(), files);
        self.report.progress(Progress::Running);
        let mut ended = self.run_command((&mut entry, &mut busy), sender).await;
        if matches!(ended, Err(NoEnd::NotStarted(_))) && busy.source != Source::New {
            let loss = (busy.source == Source::OwnJob).then_some(Loss::TooManyProcesses);
            drop(busy);
            self.accept_loss(loss)?;
            let why = "the earlier runner could not start another process";
            busy = self.new_runner(Some(why)).await?;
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
            let line = self.save(&entry, &mut busy.runner, has_passed).await;
            // The verdict does not depend on the save.
            let _ = self.say(&line);
        }
        if !is_lost {
            self.release(entry, busy).await;
        }
        self.prepared.notes.extend(causes.into_iter().map(Note::Cause));
        let mut finished = FinishedCommand::new(self.prepared, HOME.into(), exit);
        finished.own_failure = own_failure;
        Ok(EndedCall { finished, live_logs })
    }

    pub(crate) fn wanted(&self) -> Wanted<'_> {
        let Self { prepared, grant, options, .. } = self;
        let (image, submission) = (prepared.image.as_ref(), &prepared.task().submission);
        let key = RunnerKey {
            owner: grant.owner.clone(),
            image: image.map(|image| image.manifest),
            host_tools: self.tools_epoch(),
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

    /// `None` in an image.
    pub(crate) fn tools_epoch(&self) -> Option<u64> {
        self.prepared.host_tools().map(|tools| tools.epoch)
    }

    /// What this call's job inherits.
    pub(crate) fn kept_paths(&self) -> KeptPaths {
        self.inherited_with(&self.options.kept_paths)
    }

    /// What a job like this one inherits if it has `named` these paths.
    pub(crate) fn inherited_with(&self, named: &[String]) -> KeptPaths {
        KeptPaths::new(&Vec::from_iter(self.prepared.environment()), named)
    }

    /// Adds a line to the command's stderr, while the command does not run.
    pub(crate) fn say(&self, line: &str) -> Result<(), Error> {
        let line = format!("buildbuildbuild: {}\n", line.replace(char::is_control, " "));
        let stderr = File::options().append(true).open(self.prepared.stderr());
        let written = stderr.and_then(|mut file| file.write_all(line.as_bytes()));
        written.map_err(|error| Error::fault("write a log", error))
    }

    /// Copies the named outputs to the exec root, where they are collected like any action's.
    async fn copy_outputs(&self, busy: &BusyRunner) -> Result<(), Error> {
        let (loaded, target) = (Arc::clone(&self.prepared.loaded), self.target(busy));
        if loaded.command.outputs.iter().next().is_none() {
            return Ok(());
        }
        let folder = Arc::clone(&busy.runner.space.folder);
        let copy = move || outputs::copy(folder.path(), &loaded.command, &target);
        blocking_io("copy the outputs", copy).await
    }

    /// Copies the changes for `--apply` there too, if the caller has asked for them.
    async fn copy_changes(&self, busy: &BusyRunner) -> Result<(), Error> {
        if !changes::are_wanted(&self.tree) {
            return Ok(());
        }
        let (files, tree) = (Arc::clone(&busy.runner.files), Arc::clone(&self.tree));
        let (read, target) = (self.blob_reader(), self.target(busy));
        let copy = move || lock(&files).copy_changes(&tree, &read, &target);
        blocking_io("collect the changes for --apply", copy).await
    }

    fn target(&self, busy: &BusyRunner) -> ReturnFolder {
        let (ExecRoot::Plain(root) | ExecRoot::Overlay { upper: root, .. }) =
            self.prepared.root.clone();
        let _folder = Arc::clone(&self.prepared.folder);
        ReturnFolder { root, max_bytes: busy.monitored.allowed_bytes(), _folder }
    }

    /// Returns a function that writes one of the call's inputs, and blocks.
    pub(crate) fn blob_reader(&self) -> impl Fn(Digest, &mut dyn Write) -> io::Result<()> + use<> {
        let (cas, runtime) = (Arc::clone(&self.prepared.loaded.stores.cas), Handle::current());
        move |digest, sink| runtime.block_on(copy_blob(&*cas, digest, sink))
    }

    /// Suspends the runner and gives it back to the pool.
    pub(crate) async fn release(
        &self,
        entry: BusyEntry,
        BusyRunner { mut runner, .. }: BusyRunner,
    ) {
        let control = runner.sandbox.session.control();
        let suspending =
            async { Some((control.suspend().await.ok()?, control.measure().await.ok()?)) };
        if let Ok(Some((open, sample))) = time::timeout(SANDBOX_GRACE, suspending).await
            && self.runners.worker.idle_memory.admits(sample.resident_bytes)
        {
            runner.open = Arc::new(open);
            runner.space.has_changed.store(true, Ordering::Relaxed);
            // Only a CI job fails without its runner.
            runner.pin.take_if(|_| !self.options.is_of_ci);
            entry.put_back(runner, sample.resident_bytes);
            self.runners.worker.idle_memory.trim();
        }
    }
}
