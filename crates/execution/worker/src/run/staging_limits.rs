//! Handles a command whose inputs were not all in a plain folder.
//!
//! Without privileges, overlayfs refuses to rename an input directory, and shows a hard link to an
//! input with another inode number. Compilers do not mind. Other commands meet an overlay only for
//! a large toolchain, or below the FUSE layer.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::PathBuf,
    sync::Arc,
};

use bbb_disk::input_mtime;
use bbb_reads::SubtreeEntry;
use bbb_sandbox_api::{ExecRoot, Status};
use bbb_staging::InputTree;
use rustix::process::Signal;

use crate::{
    error::{Error, blocking},
    run::FinishedCommand,
    settings::Settings,
};

const OVERLAY_HINT: &str =
    "inputs were in an overlay; the platform property staging=plain avoids that";
const LINK_HINT: &str =
    "inputs were read-only hard links; the platform property staging=plain avoids that";
const LINKED: &str =
    "may have linked an input in an overlay, which the platform property staging=plain avoids";

impl FinishedCommand {
    /// Returns a note if the execution must be repeated in a plain folder. If it cannot be, its
    /// result is not cached.
    pub(crate) async fn reason_to_rerun(
        &mut self,
        settings: &Settings,
    ) -> Result<Option<String>, Error> {
        let loaded = &self.prepared.loaded;
        let ExecRoot::Overlay { upper, .. } = &self.prepared.root else { return Ok(None) };
        if loaded.tolerates_overlay(settings) || self.wrote_too_much() {
            return Ok(None);
        }
        let (upper, inputs) = (upper.clone(), Arc::clone(&self.prepared.inputs));
        let search =
            move || Ok(inputs.lower_tree().is_some_and(|tree| may_have_linked(upper, tree)));
        if !blocking("look for links to inputs", search).await? {
            return Ok(None);
        }
        // The scheduler allows both executions together little more than one timeout. A command
        // with the network or a device may have side effects, which must not happen twice.
        if self.exit.usage.wall < loaded.task.submission.timeout / 2
            && !loaded.gets_network(settings.network)
            && !loaded.options.uses_devices_or_resources()
        {
            let code = self.exit.status.code();
            return Ok(Some(format!(
                "ran again in a plain folder: its first run exited with {code}, and {LINKED}"
            )));
        }
        self.lacked_dependency = true;
        self.prepared.notes.push(format!("not cached: it {LINKED}"));
        Ok(None)
    }

    /// Names the remedy in the message of a command that has failed without a plain folder.
    pub(crate) fn note_staging_of_failure(&mut self) {
        let code = self.exit.status.code();
        let inputs = &self.prepared.inputs;
        if code == Status::Signaled(Signal::BUS.as_raw()).code() {
            // The staged files may be damaged, so later actions must not get them.
            inputs.retire();
        }
        let hint = inputs
            .lower_tree()
            .map(|_| OVERLAY_HINT)
            .or(inputs.are_hard_links().then_some(LINK_HINT));
        let has_other_cause =
            self.exit.timed_out || self.exit.out_of_memory || self.wrote_too_much();
        self.add_notes(hint.filter(|_| code != 0 && !has_other_cause).map(str::to_owned));
    }
}

/// overlayfs copies a file into `upper` before it links it. That copy stays when the link is
/// removed, and a whiteout stays when the input is. Blocks.
fn may_have_linked(upper: PathBuf, inputs: &InputTree) -> bool {
    let mut pending = vec![(upper, &**inputs)];
    while let Some((folder, tree)) = pending.pop() {
        let inputs: HashMap<_, _> = SubtreeEntry::all_of(tree).collect();
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let input = entry.file_name().to_str().and_then(|name| inputs.get(name).copied());
            let Some((input, Ok(found))) = input.map(|input| (input, entry.metadata())) else {
                continue;
            };
            let is_suspect = match input {
                SubtreeEntry::Directory(tree) if found.is_dir() => {
                    pending.push((entry.path(), tree));
                    false
                }
                SubtreeEntry::Directory(tree) => tree.totals().files > 0,
                SubtreeEntry::Symlink(_) => false,
                SubtreeEntry::File(file) => {
                    let is_unwritten = found.modified().ok()
                        == Some(file.properties.mtime.unwrap_or_else(input_mtime));
                    found.file_type().is_char_device()
                        || found.is_file() && (found.nlink() > 1 || is_unwritten)
                }
            };
            if is_suspect {
                return true;
            }
        }
    }
    false
}
