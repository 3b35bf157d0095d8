//! Runs a command again in the same slot, if an overlay or another program may have affected it.
//!
//! A command may delete its inputs from a plain folder, and the kernel does not say who has deleted
//! a file. So if another program has searched the worker's folder, a second run must confirm that
//! the missing inputs are the command's doing.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bbb_scheduler::Task;

use super::LocalExecutor;
use crate::{
    error::{Error, blocking},
    executor::TaskReporter,
    run::{FinishedCommand, Runner},
    stage::{Stager, prepared::PreparedAction},
};

const DOUBT: &str = "an input was deleted, by the command or by another program on the worker";

impl<S: Stager, R: Runner> LocalExecutor<S, R> {
    /// Runs the command of `first` in a new plain folder.
    pub(super) async fn rerun(
        &self,
        first: FinishedCommand,
        note: String,
        report: &TaskReporter,
    ) -> Result<FinishedCommand, Error> {
        let task = first.prepared.task().clone();
        let PreparedAction { network, devices, ports, .. } = &first.prepared;
        let grants = (*network, devices.clone(), ports.clone());
        drop(first);
        let mut prepared = self.stage_plain(task, report).await?;
        (prepared.network, prepared.devices, prepared.ports) = grants;
        prepared.notes.push(note);
        self.run_command(prepared).await
    }

    /// Runs the command again, and fails if more than the `missing` inputs of `first` are gone.
    pub(super) async fn confirm_deletions(
        &self,
        first: FinishedCommand,
        missing: &BTreeSet<String>,
        report: &TaskReporter,
    ) -> Result<FinishedCommand, Error> {
        // A job that deletes the same files from both runs deletes them from an unused copy too.
        let unused = self.stage_plain(first.prepared.task().clone(), report).await?;
        let second = self.rerun(first, format!("ran again: {DOUBT}"), report).await?;
        if !second.prepared.missing_inputs().await?.is_subset(missing)
            || !unused.missing_inputs().await?.is_empty()
        {
            let why = "inputs were deleted during two runs; exclude the worker's --cache_dir from clean-up jobs";
            return Err(Error::Unable(why.into()));
        }
        Ok(second)
    }

    async fn stage_plain(
        &self,
        task: Task,
        report: &TaskReporter,
    ) -> Result<PreparedAction, Error> {
        let mut loaded = self.load(task).await?;
        loaded.options.plain_staging = true;
        self.stager.stage(loaded, &report.muted()).await
    }
}

impl FinishedCommand {
    /// The missing inputs, if they call for a second run. If the command cannot have one, keeps its
    /// result from the cache instead.
    ///
    /// # Errors
    /// If that run takes another attempt, because this one has `spent` too much time.
    pub(super) async fn deletions_to_confirm(
        &mut self,
        spent: Duration,
    ) -> Result<Option<BTreeSet<String>>, Error> {
        let missing = self.prepared.missing_inputs().await?;
        if missing.is_empty() || self.exit.timed_out || self.wrote_too_much() {
            return Ok(None);
        }
        let task = self.prepared.task();
        if !task.submission.runs_once {
            if self.has_time_to_rerun(spent) {
                return Ok(Some(missing));
            }
            if task.attempt == 1 {
                return Err(Error::Unable(DOUBT.into()));
            }
        }
        self.lacked_dependency = true;
        self.add_notes([format!("not cached: {DOUBT}")]);
        Ok(None)
    }

    /// The scheduler allows one attempt little more than one timeout.
    pub(crate) fn has_time_to_rerun(&self, spent: Duration) -> bool {
        spent < self.prepared.timeout() / 2
    }
}

impl PreparedAction {
    /// The paths of the inputs that another program may have deleted.
    async fn missing_inputs(&self) -> Result<BTreeSet<String>, Error> {
        if !self.damage_check.may_have_been_searched() {
            return Ok(BTreeSet::new());
        }
        let inputs = Arc::clone(&self.inputs);
        blocking("look for missing inputs", move || Ok(inputs.missing())).await
    }
}
