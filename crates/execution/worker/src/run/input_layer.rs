//! Runs a command with an [`InputLayer`](crate::InputLayer), and turns the read set into a
//! [`Recording`].

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use bbb_reads::{AccessMarks, ReadSet, Recording, SubtreeEntry};
use bbb_sandbox_api::ExecRoot;

use crate::{
    error::{Error, RetryCause, blocking, within},
    load::LoadedAction,
    note::Note,
    run::{CommandRunner, FinishedCommand},
    settings::Settings,
    stage::{input_layer::ObservedReads, prepared::PreparedAction},
};

/// A command that fails after waiting longer than this for lazy inputs is retried without the
/// layer. The limit is not relative to its duration, because tests set deadlines for single steps.
const NEGLIGIBLE_WAIT: Duration = Duration::from_millis(10);

impl LoadedAction {
    /// Adds the paths that the worker looks at outside the sandbox: the working directory, the
    /// outputs and their parents.
    pub fn add_own_reads(&self, reads: &mut ReadSet) {
        reads.add(self.command.working_directory.segments(), AccessMarks::NONE);
        for output in self.command.outputs.iter() {
            reads.add(output.path.segments(), AccessMarks::OUTPUT);
        }
    }

    /// Only a recording with a fingerprint can be reused. A linked output rules that out.
    fn recording(&self, reads: &ReadSet, has_linked_output: bool) -> Recording {
        let command = self.command_key();
        let is_reusable = !has_linked_output && !self.options.forbids_reuse;
        let fingerprint = is_reusable.then(|| reads.fingerprint(&self.inputs, command, ""));
        Recording {
            command,
            input_root: self.action.input_root,
            reads: reads.encode().into(),
            saw_all_sources: reads.has_all_sources(&self.inputs),
            fingerprint: fingerprint.unwrap_or_default(),
        }
    }

    /// Whether an output is a symlink, or lies below one, after an execution that has written to
    /// `upper`. Collecting it then looks at inputs that no declaration names. Blocks.
    fn has_linked_output(&self, upper: &Path) -> bool {
        let outputs = || self.command.outputs.iter().map(|output| &output.path);
        let is_input_symlink =
            |path| matches!(self.inputs.at(path), Some(SubtreeEntry::Symlink(_)));
        // Parents come first, so no symlink is followed.
        let mut parents_and_outputs = self.directories.iter().chain(outputs());
        outputs().any(is_input_symlink)
            || parents_and_outputs.any(|path| may_be_symlink(&upper.join(path.as_str())))
    }
}

fn may_be_symlink(path: &Path) -> bool {
    match fs::symlink_metadata(path) {
        Ok(found) => found.is_symlink(),
        Err(error) => {
            !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        }
    }
}

/// What the worker learns from the reads of a command that has ended.
#[derive(Default)]
struct RecordedRun {
    /// See [`LoadedAction::has_linked_output`].
    has_linked_output: bool,
    /// Set if the command has passed, and all its reads are known.
    recording: Option<Recording>,
}

/// Runs the command, and answers its reads meanwhile if it has a layer.
pub(crate) async fn run(
    runner: &impl CommandRunner,
    prepared: PreparedAction,
    settings: &Settings,
) -> Result<FinishedCommand, Error> {
    let Some(layer) = prepared.input_layer.clone() else { return runner.run(prepared).await };
    let loaded = Arc::clone(&prepared.loaded);
    let inputs = Arc::clone(&prepared.inputs);
    // A command that could not read an input may still exit with 0. Dropping its future kills it.
    let mut finished = tokio::select! {
        biased;
        failure = layer.serve_reads(&inputs) => return Err(loaded.staging_error(failure).await),
        finished = runner.run(prepared) => finished?,
    };
    let ObservedReads { reads, waited } = layer.finish();
    if finished.exit.overlay_effect.is_some() {
        return Ok(finished);
    }
    if !finished.exit.has_passed() && waited > NEGLIGIBLE_WAIT {
        let how = if finished.exit.timed_out { "timed out" } else { "failed" };
        let why = format!("the command {how} after it had waited {waited:.1?} for lazy inputs");
        finished.retry_without_layer(why, settings)?;
    }
    let RecordedRun { has_linked_output, recording } = finished.record(reads).await?;
    finished.recording = recording.map(Arc::new);
    // Collecting such outputs, or keeping the exec root, needs inputs that are not fetched yet.
    if has_linked_output || finished.is_kept(settings) {
        let fetching = async { Ok(inputs.fetch_all().await) };
        if let Err(error) = within("fetching inputs", settings.fetch_deadline, fetching).await? {
            return Err(loaded.staging_error(error).await);
        }
    }
    Ok(finished)
}

impl FinishedCommand {
    /// Turns a failed execution into a retryable error, so that the next attempt has no layer. A
    /// command that had the network must not run twice, and only gets `why` as a note.
    fn retry_without_layer(&mut self, why: String, settings: &Settings) -> Result<(), Error> {
        if !self.prepared.loaded.gets_network(settings.network) {
            return Err(Error::Retry(RetryCause::Action, why));
        }
        let note = format!("{why}; the platform property staging=plain avoids that");
        self.add_notes([Note::Circumstance(note)]);
        Ok(())
    }

    async fn record(&self, mut reads: ReadSet) -> Result<RecordedRun, Error> {
        let ExecRoot::Overlay { upper, .. } = self.prepared.root.clone() else {
            return Ok(RecordedRun::default());
        };
        let loaded = Arc::clone(&self.prepared.loaded);
        let has_passed = self.exit.has_passed();
        blocking("record the reads", move || {
            let has_linked_output = loaded.has_linked_output(&upper);
            loaded.add_own_reads(&mut reads);
            let recording = (has_passed && !reads.has_overflowed())
                .then(|| loaded.recording(&reads, has_linked_output));
            Ok(RecordedRun { has_linked_output, recording })
        })
        .await
    }
}
