//! Copies outputs from a persistent worker's exec root to the action's own, where they are
//! collected like those of a plain execution.
//!
//! The copies wait beside the action's exec root until they are accepted, so that the action can
//! still fall back to a plain execution.

use std::{
    collections::BTreeSet,
    ffi::{CStr, OsStr},
    fs::{self, File},
    io::{self, Read as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _, symlink},
    },
    path::{Path, PathBuf},
};

use bbb_reapi::OutputPath;
use bbb_sandbox_api::{ExecRoot, remove_tree};
use rustix::{
    fs::{AtFlags, OFlags},
    io::Errno,
};

use super::{deeper, names, open_at, open_parent};
use crate::{
    folder::{cleanup::SharedFolder, scratch::BLOCK_BYTES},
    load::LoadedAction,
};

/// Copies of the outputs of one request.
pub(in crate::run) struct CopiedOutputs {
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

    /// Like [`Self::of`], but follows the symlinks in each output's path, as if `top` were `/`. The
    /// exec root is `root` in there.
    pub(super) fn through_links(
        (top, root): (&File, &Path),
        loaded: &LoadedAction,
        folder: SharedFolder,
        mut left_bytes: u64,
    ) -> io::Result<Self> {
        let to = folder.blobs().join("outputs");
        fs::create_dir_all(&to)?;
        let mut copied = Self { copies: Vec::new(), missing: None, _folder: folder };
        for path in BTreeSet::from_iter(loaded.command.outputs.iter().map(|it| &it.path)) {
            let mut parents = std::iter::successors(path.parent(), OutputPath::parent);
            // An output inside another output is copied with that one.
            if parents.any(|parent| copied.copies.iter().any(|(outer, _)| *outer == parent)) {
                continue;
            }
            let source = match crate::os::open_in_root(top, &root.join(path.as_str())) {
                Err(Errno::NOENT | Errno::NOTDIR) => continue,
                source => source?,
            };
            let to = to.join(copied.copies.len().to_string());
            copy_opened(source.into(), &to, &mut left_bytes, 0)?;
            copied.copies.push((path.clone(), to));
        }
        Ok(copied)
    }

    /// Moves the copies into `root`, in which no command has run.
    pub(in crate::run) fn accept(self, root: &ExecRoot) -> io::Result<()> {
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

/// Copies an entry with all below it, and with modes and times.
fn copy(at: &File, name: &CStr, to: &Path, left_bytes: &mut u64, depth: usize) -> io::Result<()> {
    spend(left_bytes, BLOCK_BYTES)?;
    let source = match open_at(at, name, OFlags::RDONLY) {
        Err(Errno::LOOP) => {
            let target = rustix::fs::readlinkat(at, name, Vec::new())?;
            return symlink(OsStr::from_bytes(target.as_bytes()), to);
        }
        source => source?,
    };
    copy_opened(source, to, left_bytes, depth)
}

fn copy_opened(source: File, to: &Path, left_bytes: &mut u64, depth: usize) -> io::Result<()> {
    let metadata = source.metadata()?;
    let created = if metadata.is_dir() {
        fs::create_dir(to)?;
        for name in names(&source)? {
            let name = name?;
            let to = to.join(OsStr::from_bytes(name.as_bytes()));
            copy(&source, &name, &to, left_bytes, deeper(depth)?)?;
        }
        File::open(to)?
    } else if metadata.is_file() {
        spend(left_bytes, metadata.len())?;
        let mut file = File::create_new(to)?;
        io::copy(&mut source.take(metadata.len()), &mut file)?;
        file
    } else {
        return Err(io::Error::other("an output is a special file"));
    };
    created.set_modified(metadata.modified()?)?;
    created.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o777))
}

/// Deducts `bytes` from the budget. Copies of sparse files and of hard links can take far more
/// space than the tool was seen to use.
fn spend(left_bytes: &mut u64, bytes: u64) -> io::Result<()> {
    *left_bytes = left_bytes.checked_sub(bytes).ok_or(io::ErrorKind::FileTooLarge)?;
    Ok(())
}
