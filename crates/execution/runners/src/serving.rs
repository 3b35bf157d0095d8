//! Serves one call: gets the runner, updates its files, has `command` run the command, copies
//! the outputs, and gives the runner back.
//!
//! A call is a task of its own, so that it can interrupt its command and keep the runner after the
//! scheduler has revoked its lease, as after Ctrl-C.

use std::sync::Arc;

use bbb_platform::run::HOME;
use bbb_reapi::status::Code;
use bbb_sandbox_api::ExecRoot;
use bbb_scheduler::Progress;
use bbb_sync::{lock, with_causes};
use bbb_worker::{EndedCall, Error, FinishedCommand, Note, RetryCause, parts::blocking_io};
use tokio::sync::oneshot;

use crate::{
    busy_runner::{BusyRunner, Source},
    call::{Call, ResultSender},
    command::{CommandEnd, NoEnd},
    files::{
        changes::{self, ReturnFolder},
        outputs,
    },
    pool::Loss,
};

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
        let CommandEnd { exit, own_failure, loss } = ended.map_err(|no_end| match no_end {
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
            causes.extend(self.copy_outputs(&busy).await.err().map(|error| with_causes(&error)));
            // The client applies nothing of a command that was interrupted.
            if !exit.timed_out && own_failure.is_none() {
                causes
                    .extend(self.copy_changes(&busy).await.err().map(|error| with_causes(&error)));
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

    /// Copies the named outputs to the exec root, where they are collected like any action's.
    async fn copy_outputs(&self, busy: &BusyRunner) -> Result<(), Error> {
        let loaded = Arc::clone(&self.prepared.loaded);
        let target = self.target(busy);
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
        let files = Arc::clone(&busy.runner.files);
        let tree = Arc::clone(&self.tree);
        let read = self.blob_reader();
        let target = self.target(busy);
        let copy = move || lock(&files).copy_changes(&tree, &read, &target);
        blocking_io("collect the changes for --apply", copy).await
    }

    fn target(&self, busy: &BusyRunner) -> ReturnFolder {
        let (ExecRoot::Plain(root) | ExecRoot::Overlay { upper: root, .. }) =
            self.prepared.root.clone();
        let _folder = Arc::clone(&self.prepared.folder);
        ReturnFolder { root, max_bytes: busy.monitored.allowed_bytes(), _folder }
    }
}
