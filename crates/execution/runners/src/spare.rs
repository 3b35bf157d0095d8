//! Prepares a *spare*: a runner that has the files of the latest shared save, has run its warm
//! command, and waits for one job of any caller who may read that save.
//!
//! The cluster asks for it with the action of the call that has made the save. A spare has no
//! secret and no network, and its token only reads.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    time::SystemTime,
};

use bbb_platform::run::{CLUSTER_PORT, HOME};
use bbb_reapi::status::Code;
use bbb_sandbox_api::{Exit, Status};
use bbb_scheduler::Progress;
use bbb_sync::lock;
use bbb_worker::{
    EndedCall, Error, FinishedCommand,
    parts::{FolderPart, blocking_io, killed},
};

use crate::{
    busy_runner::BusyRunner,
    call::{Call, ResultSender},
    command::{CommandEnd, NoEnd},
    pool::BusyEntry,
    runner::Runner,
    saves::Save,
};

/// The flags by which the runner's Bazel would need more than the permission `read`.
const WRITING_FLAGS: [&str; 2] = ["--remote_executor=", "--bes_backend="];

/// How much of a failed warm command's stderr is searched for its error.
const MAX_READ_BYTES: u64 = 64 << 10;

/// How much of that error a caller sees.
const MAX_LINE_BYTES: usize = 200;

/// More than the saves that have spares.
const MAX_WARM_FAILURES: usize = 32;

impl Call {
    pub(crate) async fn prepare_spare(
        mut self,
        sender: &mut ResultSender,
    ) -> Result<EndedCall, Error> {
        let refused = |why: String| Error::Refused(Code::FailedPrecondition, why);
        let save = self.save_to_start_from().await.map_err(refused)?;
        if save.description.action != self.action_mark() {
            return Err(refused("the latest save is not that of this action".into()));
        }
        let too_large = || refused("the spares would take too much of --cache_size".into());
        // The runner has each sent file in its checkout and in its repository.
        let estimate = save.stored.content_bytes.saturating_add(2 * self.tree.totals().bytes);
        if !self.has_space_for_spare(&save, estimate) {
            return Err(too_large());
        }
        // It replaces the spare of an earlier save with this key.
        (self.options.job, self.options.is_fresh) = (save.key.clone(), true);
        self.options.is_of_ci = false;
        self.options.kept_paths.clone_from(&save.description.kept_paths);
        self.options.stdin_log = None;
        let (mut entry, _nothing) = self.runners.pool.take(self.wanted())?;
        let starting = async {
            let busy = self.start_runner(Some(&save)).await;
            let busy = busy.map_err(|error| refused(error.cause()))?;
            self.report.wait_for_slot().await;
            Ok::<_, Error>(busy)
        };
        // Writing a large save takes long, and must delay neither a job nor the worker's stop.
        let mut busy = tokio::select! {
            biased;
            () = sender.closed() => return Err(refused("the call was cancelled".into())),
            busy = starting => busy?,
        };
        self.report.progress(Progress::Running);
        let mut exit = Exit { status: Status::Exited(0), ..killed(SystemTime::now()) };
        if self.options.warm_command.is_some() {
            exit = self.warm((&mut entry, &mut busy), sender).await?;
        }
        if exit.has_passed() && !sender.is_closed() {
            let space = &busy.runner.space;
            space.folder.space_claim().release_all().await;
            if !space.account(&*self.runners.store).await
                || !self.has_space_for_spare(&save, space.counted_bytes())
            {
                return Err(too_large());
            }
            busy.runner.lineage.spare_of = Some(save);
            busy.runner.lineage.spare_epoch = self.tools_epoch();
            self.release(entry, busy).await;
        } else if !sender.is_closed() {
            let why = self.warm_failure(&exit);
            let mut failures = lock(&self.runners.warm_failures);
            failures.push_front((save, why));
            failures.truncate(MAX_WARM_FAILURES);
        }
        let finished = FinishedCommand::new(self.prepared, HOME.into(), exit);
        Ok(EndedCall { finished, live_logs: None })
    }

    /// Takes the spare of `save` out of the pool. Ends it if the host has changed since its start.
    pub(crate) fn take_spare(&self, save: &Save) -> Option<Runner> {
        let is_spare = |runner: &Runner| runner.lineage.spare_of.as_ref() == Some(save);
        let spare = self.runners.pool.remove_idle(is_spare)?;
        (spare.lineage.spare_epoch == self.tools_epoch()).then_some(spare)
    }

    /// All spares together have no more than the largest save may have.
    fn has_space_for_spare(&self, save: &Save, bytes: u64) -> bool {
        let others = self.runners.pool.of_idle(|runner, _| {
            runner.lineage.spare_of.as_ref().filter(|other| other.key != save.key)?;
            Some(runner.space.counted_bytes())
        });
        others.into_iter().fold(bytes, u64::saturating_add)
            <= self.runners.empty_save().max_disk_bytes
    }

    async fn warm(
        &self,
        (entry, busy): (&mut BusyEntry<Runner>, &mut BusyRunner),
        sender: &mut ResultSender,
    ) -> Result<Exit, Error> {
        let bazelrc = busy.runner.space.folder.part(FolderPart::Root).join(".bazelrc");
        // No process has run yet, so the path cannot change. The job's checkout restores the file.
        let editing = move || {
            if !bazelrc.symlink_metadata().is_ok_and(|found| found.is_file()) {
                return io::Result::Ok(());
            }
            let text = only_reading(&fs::read_to_string(&bazelrc)?);
            fs::remove_file(&bazelrc).and_then(|()| fs::write(bazelrc, text))
        };
        blocking_io("edit the .bazelrc of a spare", editing).await?;
        let ended = self.run_command((entry, busy), sender).await;
        let CommandEnd { exit, own_failure, loss } = ended.map_err(|no_end| {
            let (NoEnd::Failed(error) | NoEnd::NotStarted(error)) = no_end;
            Error::Refused(Code::FailedPrecondition, error.cause())
        })?;
        Ok(if own_failure.or(loss).is_some() { killed(exit.started) } else { exit })
    }

    /// Why the warm command has failed.
    fn warm_failure(&self, exit: &Exit) -> String {
        let mut start = Vec::new();
        let stderr = File::open(self.prepared.stderr());
        let _unreadable = stderr.and_then(|file| file.take(MAX_READ_BYTES).read_to_end(&mut start));
        let stderr = String::from_utf8_lossy(&start);
        let is_error = |line: &&str| line.to_ascii_lowercase().starts_with("error");
        let line = stderr.lines().find(is_error).or(stderr.lines().next_back()).unwrap_or_default();
        let line = &line[..line.floor_char_boundary(MAX_LINE_BYTES)];
        let end = if exit.timed_out {
            "timeout".into()
        } else {
            format!("exit code {}", exit.status.code())
        };
        format!("{end}; {line}")
    }
}

/// The runner's `.bazelrc` without remote execution and build events.
fn only_reading(bazelrc: &str) -> String {
    WRITING_FLAGS.iter().fold(bazelrc.to_owned(), |text, flag| {
        text.replace(&format!("{flag}grpc://127.0.0.1:{CLUSTER_PORT}"), flag)
    })
}
