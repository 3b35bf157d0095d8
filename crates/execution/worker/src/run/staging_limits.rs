//! Handles a command whose inputs were not all in a plain folder.
//!
//! Without privileges, overlayfs refuses to rename an input directory, and shows a hard link to an
//! input with another inode number. Compilers do not mind. Other commands meet an overlay only for
//! a large toolchain, or below the FUSE layer.

use bbb_reapi::CommandKind;
use bbb_sandbox_api::{ExecRoot, OverlayEffect, Status};
use rustix::process::Signal;

use crate::{
    error::{Error, RetryCause},
    note::Note,
    run::FinishedCommand,
};

const OVERLAY_HINT: &str =
    "inputs were in an overlay; the platform property staging=plain avoids that";
const LINK_HINT: &str =
    "inputs were read-only hard links; the platform property staging=plain avoids that";

impl FinishedCommand {
    /// Returns a note if the execution must be repeated in a plain folder.
    ///
    /// # Errors
    /// If that takes another attempt, which gets such a folder.
    pub(crate) fn reason_to_rerun(&self) -> Result<Option<String>, Error> {
        let cause = match self.exit.overlay_effect {
            None => return Ok(None),
            Some(OverlayEffect::Rename) => "tried to rename an input directory",
            Some(OverlayEffect::Link) => "linked an input",
            Some(OverlayEffect::WideInodes) => "started a 32-bit program",
            Some(OverlayEffect::Unknown) => "may have linked or renamed an input",
        };
        let why = format!(
            "its first run {cause} in an overlay; the platform property staging=plain saves that run"
        );
        // The scheduler allows one attempt little more than one timeout.
        if self.exit.usage.wall >= self.prepared.task().submission.timeout / 2 {
            return Err(Error::Retry(RetryCause::Action, why));
        }
        Ok(Some(format!("ran again in a plain folder: {why}")))
    }

    /// Notes that a command has failed without a plain folder.
    pub(crate) fn note_staging_of_failure(&mut self) {
        let code = self.exit.status.code();
        let inputs = &self.prepared.inputs;
        if code == Status::Signaled(Signal::BUS.as_raw()).code() {
            // The staged files may be damaged, so later actions must not get them.
            inputs.retire();
        }
        let is_compiler = self.prepared.loaded.command.kind() == CommandKind::Compiler;
        let hint = (matches!(inputs.exec_root(), ExecRoot::Overlay { .. }) && !is_compiler)
            .then_some(OVERLAY_HINT)
            .or(inputs.are_hard_links().then_some(LINK_HINT));
        self.add_notes(hint.filter(|_| code != 0).map(|it| Note::Circumstance(it.into())));
    }
}
