//! Detects a command that has made a hard link to an input in an overlay.
//!
//! Without privileges, overlayfs shows the two names with different inode numbers, and reports no
//! error. `tar`, `du` and `cp -a` then take them for two files, so the command runs again in a
//! plain folder.

use std::{collections::HashSet, fs, os::unix::fs::MetadataExt as _, path::PathBuf, sync::Arc};

use bbb_sandbox_api::ExecRoot;
use bbb_store::Subtree;

use crate::{
    error::{Error, blocking},
    run::FinishedCommand,
    settings::Settings,
};

pub(crate) const REPEATED_NOTE: &str = "ran again in a plain folder, because it made a hard link \
    to an input; the platform property staging=plain saves the first run";
const NOT_REPEATED_NOTE: &str = "made a hard link to an input, which has another inode number \
    in an overlay; if that matters, give it the platform property staging=plain";

impl FinishedCommand {
    /// Whether the execution must be repeated in a plain folder. One that cannot be gets a note.
    pub(crate) async fn needs_rerun_without_overlay(
        &mut self,
        settings: &Settings,
    ) -> Result<bool, Error> {
        let ExecRoot::Overlay { upper, .. } = self.prepared.root.clone() else { return Ok(false) };
        let loaded = &self.prepared.loaded;
        let tree = Arc::clone(loaded.tree());
        let folder = Arc::clone(&self.prepared.folder);
        let search = move || {
            let _folder = folder;
            Ok(has_linked_input(upper, &tree))
        };
        if self.wrote_too_much() || !blocking("look for links to inputs", search).await? {
            return Ok(false);
        }
        // The scheduler allows both executions together little more than one timeout. A command
        // with the network or a device may have side effects, which must not happen twice.
        let may_repeat = self.exit.usage.wall < loaded.task.submission.timeout / 2
            && !loaded.gets_network(settings.network)
            && !loaded.options.uses_devices_or_resources();
        if !may_repeat {
            self.prepared.notes.push(NOT_REPEATED_NOTE.to_owned());
        }
        Ok(may_repeat)
    }
}

/// Whether an input has a second hard link. overlayfs copies a file up before linking it, so this
/// searches `upper`, and only in directories that `inputs` has too. Blocks.
fn has_linked_input(upper: PathBuf, inputs: &Subtree) -> bool {
    let mut pending = vec![(upper, inputs)];
    while let Some((folder, tree)) = pending.pop() {
        let files = &tree.directory().files;
        let mut linked = HashSet::new();
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let (Ok(kind), Ok(name)) = (entry.file_type(), entry.file_name().into_string()) else {
                continue;
            };
            if kind.is_dir() {
                pending.extend(tree.child(&name).map(|child| (entry.path(), &**child)));
            } else if kind.is_file()
                && !files.is_empty()
                && entry.metadata().is_ok_and(|it| it.nlink() > 1)
            {
                linked.insert(name);
            }
        }
        if !linked.is_empty() && files.iter().any(|file| linked.contains(file.name.as_str())) {
            return true;
        }
    }
    false
}
