//! Hides the node's own folders and secrets in the `template` (the root file system of all
//! actions), as `crate::hidden` has planned.
//!
//! A hidden folder is covered by an empty tmpfs. The folder of a hidden file is covered by a tmpfs
//! with a bind mount for each other entry, so the file stays hidden from running actions when it is
//! replaced.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use super::mount_paths::{inside, mount_tmpfs, set_attributes_recursively};
use crate::hidden::HiddenPaths;
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// The most entries of a folder with a hidden file. Each is a mount that every action copies.
const MAX_ENTRIES: usize = 2000;

/// What editors, package managers and rotation scripts append to the name of a file's copy.
const COPY_SUFFIXES: [&str; 11] =
    ["", "~", ".bak", ".old", ".orig", ".save", ".new", ".tmp", ".swp", ".dpkg-old", ".dpkg-dist"];

/// Hides `hidden_paths` in the new root at `base`.
pub(super) fn mount(base: &Path, hidden_paths: &HiddenPaths) -> Result<(), SetupError> {
    let hide_error =
        |path: &Path, error| SetupError::new(SetupStep::Hide, error).about(path.display());
    // Sorted, so parents come first.
    let mut by_folder = BTreeMap::<&Path, Vec<&OsStr>>::new();
    for file in &hidden_paths.files {
        if let Some((folder, name)) = file.parent().zip(file.file_name()) {
            by_folder.entry(folder).or_default().push(name);
        }
    }
    for (folder, names) in by_folder {
        rebuild_without(&inside(base, folder), &names)
            .map_err(|error| hide_error(&folder.join(names[0]), error))?;
    }
    for folder in &hidden_paths.folders {
        cover_with_tmpfs(&inside(base, folder)).map_err(|error| hide_error(folder, error))?;
    }
    Ok(())
}

/// Makes `folder` appear empty. If this user cannot reach it, covers the ancestor that blocks the
/// way instead, because a later `chmod` of that ancestor would expose the folder.
fn cover_with_tmpfs(folder: &Path) -> io::Result<()> {
    for path in folder.ancestors() {
        match rustix::fs::stat(path) {
            Ok(_) => return mount_tmpfs(path).and_then(|()| make_read_only(path)),
            Err(Errno::ACCESS) => {}
            // It lies in a folder that is already hidden.
            Err(Errno::NOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Replaces `folder` by one with the same entries, except `hidden` and their copies.
fn rebuild_without(folder: &Path, hidden: &[&OsStr]) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // Opening "." needs the rights to list the folder and to enter it.
    let original = match rustix::fs::open(folder.join("."), flags, Mode::empty()) {
        Err(Errno::ACCESS | Errno::NOENT) => return cover_with_tmpfs(folder),
        opened => opened?,
    };
    let entries: Vec<_> = Dir::read_from(&original)?.take(MAX_ENTRIES + 1).collect();
    if entries.len() > MAX_ENTRIES {
        return Err(Errno::TOOBIG.into());
    }
    mount_tmpfs(folder)?;
    for entry in entries {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." || hidden.iter().any(|hidden| is_copy_of(name, hidden)) {
            continue;
        }
        match bind_entry(&original, name, &folder.join(name)) {
            // The entry was removed after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            shown => shown?,
        }
    }
    make_read_only(folder)
}

/// Makes the entry `name` of `original` appear at `target`.
fn bind_entry(original: &OwnedFd, name: &OsStr, target: &Path) -> io::Result<()> {
    let found = rustix::fs::statat(original, name, AtFlags::SYMLINK_NOFOLLOW)?;
    match FileType::from_raw_mode(found.st_mode) {
        FileType::Symlink => {
            let to = rustix::fs::readlinkat(original, name, Vec::new())?;
            return symlink(OsStr::from_bytes(to.as_bytes()), target);
        }
        FileType::Directory => fs::create_dir(target)?,
        _ => fs::write(target, b"")?,
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    let tree = rustix::mount::open_tree(original, name, flags)?;
    Ok(rustix::mount::move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Whether `name` is `file`, or the usual name of a backup or a temporary copy of it.
fn is_copy_of(name: &OsStr, file: &OsStr) -> bool {
    let name = name.as_bytes();
    let mut forms = [Some(name), name.strip_prefix(b".")].into_iter().flatten();
    forms.any(|name| {
        let suffix = name.strip_prefix(file.as_bytes());
        COPY_SUFFIXES.iter().any(|known| suffix == Some(known.as_bytes()))
    })
}

fn make_read_only(folder: &Path) -> io::Result<()> {
    set_attributes_recursively(folder, libc::MOUNT_ATTR_RDONLY)
        .map_err(|error| io::Error::from_raw_os_error(error.code()))
}

/// Fails unless an action can read `path`, and enter it if it is a folder.
pub(super) fn check_shown(path: &Path) -> Result<(), SetupError> {
    let mut access = rustix::fs::Access::READ_OK;
    access.set(rustix::fs::Access::EXEC_OK, path.is_dir());
    // Unlike open(2), access(2) ignores the launcher's capabilities, so it answers as it would for
    // an action.
    rustix::fs::access(path, access)
        .during(SetupStep::Show)
        .map_err(|error| error.about(path.display()))
}
