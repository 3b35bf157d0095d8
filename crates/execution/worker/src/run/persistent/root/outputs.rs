//! Copies outputs from a persistent worker's exec root to the action's own, where they are
//! collected like those of a plain execution.
//!
//! The copies wait beside the action's exec root until they are accepted, so that the action can
//! still fall back to a plain execution.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};

use bbb_reapi::OutputPath;
use bbb_sandbox_api::{ExecRoot, remove_tree};
use rustix::fs::AtFlags;

use super::open_parent;
use crate::{folder::cleanup::SharedFolder, load::LoadedAction, untrusted::copy};

/// Copies of the outputs of one request.
pub(in crate::run::persistent) struct CopiedOutputs {
    /// Each output, and where its copy is.
    copies: Vec<(OutputPath, PathBuf)>,
    /// The first declared output that the tool has not created.
    pub(in crate::run::persistent) missing: Option<OutputPath>,
    _folder: SharedFolder,
}

impl CopiedOutputs {
    /// Copies the outputs of `loaded` from `root` into the action's `folder`.
    pub(super) fn of(
        root: &File,
        loaded: &LoadedAction,
        folder: SharedFolder,
        mut left_bytes: u64,
    ) -> io::Result<Self> {
        let to = folder.blobs().join("outputs");
        // An earlier try with the other worker protocol may have left copies.
        remove_tree(&to)?;
        fs::create_dir_all(&to)?;
        let mut copied = Self { copies: Vec::new(), missing: None, _folder: folder };
        let paths: BTreeSet<_> = loaded.command.outputs.iter().map(|it| &it.path).collect();
        for &path in &paths {
            let found = open_parent(root, path)?.filter(|(parent, name)| {
                rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).is_ok()
            });
            let Some((parent, name)) = found else {
                copied.missing.get_or_insert_with(|| path.clone());
                continue;
            };
            let mut parents = std::iter::successors(path.parent(), OutputPath::parent);
            // An output inside another output is copied with that one.
            if !parents.any(|parent| paths.contains(&parent)) {
                let to = to.join(copied.copies.len().to_string());
                copy(&parent, &name, &to, &mut left_bytes, 0)?;
                copied.copies.push((path.clone(), to));
            }
        }
        Ok(copied)
    }

    /// Moves the copies into `root`, in which no command has run.
    pub(in crate::run::persistent) fn accept(self, root: &ExecRoot) -> io::Result<()> {
        let (ExecRoot::Plain(root) | ExecRoot::Overlay { upper: root, .. }) = root;
        for (path, copy) in &self.copies {
            let to = root.join(path.as_str());
            remove_tree(&to)?;
            let metadata = fs::symlink_metadata(copy)?;
            if metadata.is_dir() {
                // Only a writable folder can be moved.
                fs::set_permissions(copy, fs::Permissions::from_mode(0o700))?;
                fs::rename(copy, &to)?;
                fs::set_permissions(to, metadata.permissions())?;
            } else {
                fs::rename(copy, to)?;
            }
        }
        Ok(())
    }
}
