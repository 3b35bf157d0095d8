//! Tells the inputs that a command has deleted from those that a clean-up job has.
//!
//! The kernel does not say who has deleted a file. But a job has to search the worker's folder, and
//! it also deletes from a *decoy*: a likeness of the inputs that the command does not see. So after
//! a search, a run that has lost an input counts only if it had a decoy that is still whole.

use std::{sync::Arc, time::Duration};

use bbb_staging::{DELETED_BY_ANOTHER_PROGRAM, StagedInputs};

use super::FinishedCommand;
use crate::{
    error::{Error, blocking},
    settings::Settings,
    stage::prepared::PreparedAction,
};

const DOUBT: &str = "an input was deleted, replaced or out of reach, and another program may have searched the worker's --cache_dir";

impl PreparedAction {
    async fn with_inputs<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StagedInputs) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let inputs = Arc::clone(&self.inputs);
        blocking("look at the inputs", move || Ok(work(&inputs))).await
    }
}

impl FinishedCommand {
    /// Returns a note if the execution must be repeated beside a decoy.
    ///
    /// # Errors
    /// If another program has deleted inputs, if the command must not run twice, or if the attempt
    /// has `spent` too much time for that.
    pub(crate) async fn reason_to_run_with_decoy(
        &self,
        spent: Duration,
        settings: &Settings,
    ) -> Result<Option<String>, Error> {
        let prepared @ &PreparedAction { staged_at, .. } = &self.prepared;
        if !prepared.damage_check.may_have_been_searched() {
            return Ok(None);
        }
        self.check_untouchable_files().await?;
        let was_killed = self.exit.timed_out || self.wrote_too_much();
        if prepared.inputs.has_decoy()
            || was_killed
            || !prepared.with_inputs(move |inputs| inputs.has_lost_own_entry(staged_at)).await?
        {
            return Ok(None);
        }
        if prepared.loaded.may_have_side_effects(settings) || !self.has_time_to_rerun(spent) {
            self.report_ended_without_result();
            return Err(Error::Unable(DOUBT.into()));
        }
        Ok(Some(format!("ran again: {DOUBT}")))
    }

    /// Fails if a file is gone that the command cannot delete: a shared input, or one of the decoy.
    pub(crate) async fn check_untouchable_files(&self) -> Result<(), Error> {
        let has_lost_entry =
            |inputs: &StagedInputs| inputs.has_lost_shared_entry() || inputs.has_decoy_lost_entry();
        if self.prepared.with_inputs(has_lost_entry).await? {
            self.prepared.damage_check.report_deletion();
            self.report_ended_without_result();
            return Err(Error::Unable(DELETED_BY_ANOTHER_PROGRAM.into()));
        }
        Ok(())
    }
}
