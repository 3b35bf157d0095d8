//! Hides the node's own folders and secrets in the `template` (the root file system of all actions), as `crate::hidden` has planned.
//!
//! A hidden folder gets an empty file system. The folder of a hidden file gets one with a mount for each of its other
//! entries, so the file stays hidden from running actions when it is replaced.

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

use super::mount_paths::{inside, mount_tmpfs, set_attributes};
use crate::fault::{During, Fault, Step};
use crate::hidden::HiddenPaths;

/// The most entries of a folder with a hidden file. Each is a mount that every action copies.
const MAX_ENTRIES: usize = 2000;

/// What editors, package managers and rotation scripts append to the name of a file's copy.
const COPY_SUFFIXES: [&str; 11] =
    ["", "~", ".bak", ".old", ".orig", ".save", ".new", ".tmp", ".swp", ".dpkg-old", ".dpkg-dist"];

/// Hides `hidden_paths` in the new root at `base`.
pub(super) fn mount(base: &Path, hidden_paths: &HiddenPaths) -> Result<(), Fault> {
    let fault = |path: &Path, error| Fault::new(Step::Hide, error).about(path.display());
    // Sorted, so parents come first.
    let mut by_folder = BTreeMap::<&Path, Vec<&OsStr>>::new();
    for file in &hidden_paths.files {
        if let Some((folder, name)) = file.parent().zip(file.file_name()) {
            by_folder.entry(folder).or_default().push(name);
        }
    }
    for (folder, names) in by_folder {
        leave_out(&inside(base, folder), &names)
            .map_err(|error| fault(&folder.join(names[0]), error))?;
    }
    for folder in &hidden_paths.folders {
        empty(&inside(base, folder)).map_err(|error| fault(folder, error))?;
    }
    Ok(())
}

/// Makes `folder` appear empty. If this user cannot reach it, does so with the ancestor that it cannot enter,
/// whose mode could change later.
fn empty(folder: &Path) -> io::Result<()> {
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
fn leave_out(folder: &Path, hidden: &[&OsStr]) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // Opening "." needs the rights to list the folder and to enter it.
    let original = match rustix::fs::open(folder.join("."), flags, Mode::empty()) {
        Err(Errno::ACCESS | Errno::NOENT) => return empty(folder),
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
        match show(&original, name, &folder.join(name)) {
            // The entry was removed after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            shown => shown?,
        }
    }
    make_read_only(folder)
}

/// Makes the entry `name` of `original` appear at `target`. A new mount is read-only like the one that it comes from.
fn show(original: &OwnedFd, name: &OsStr, target: &Path) -> io::Result<()> {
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
    set_attributes(folder, false, libc::MOUNT_ATTR_RDONLY)
        .map_err(|fault| io::Error::from_raw_os_error(fault.code()))
}

/// Fails unless an action can read `path`, and enter it if it is a folder.
pub(super) fn check_shown(path: &Path) -> Result<(), Fault> {
    let mut access = rustix::fs::Access::READ_OK;
    access.set(rustix::fs::Access::EXEC_OK, path.is_dir());
    // Unlike open(2), access(2) ignores the launcher's capabilities.
    rustix::fs::access(path, access).during(Step::Show).map_err(|fault| fault.about(path.display()))
}
