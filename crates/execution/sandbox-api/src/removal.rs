//! Removes directory trees that actions leave, including unreadable directories and nesting too
//! deep for paths or recursion. Used by the worker and the startup trials.
//!
//! Never touches anything outside the tree: each step is relative to an open directory, and
//! symlinks are not followed. A [`Budget`] bounds the work of one call for latency-sensitive
//! callers.

use std::{
    ffi::{CStr, CString},
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::{
    fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags},
    io::Errno,
};

use crate::os::clear_immutable_fd;

/// The maximum number of nested open directories. Deeper ones are first moved to the top.
const MAX_DEPTH: usize = 64;

/// The number of directory entries that may still be removed.
#[derive(Debug)]
pub struct Budget {
    names: u64,
    is_withdrawn: Option<Arc<AtomicBool>>,
}

/// Why a removal is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum Incomplete {
    /// The budget ran out.
    #[error("the folder has too many entries to remove in one step")]
    OverBudget,
    /// An entry could not be removed, and the removal stopped there.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl Budget {
    /// A budget without a limit.
    #[must_use]
    pub const fn unlimited() -> Self {
        Self::of(u64::MAX)
    }

    /// A budget of `names` entries.
    #[must_use]
    pub const fn of(names: u64) -> Self {
        Self { names, is_withdrawn: None }
    }

    /// A budget that has no limit until another thread sets the flag.
    #[must_use]
    pub const fn until(is_withdrawn: Arc<AtomicBool>) -> Self {
        Self { names: u64::MAX, is_withdrawn: Some(is_withdrawn) }
    }

    fn spend(&mut self) -> Result<(), Incomplete> {
        if self.is_withdrawn.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            return Err(Incomplete::OverBudget);
        }
        self.names = self.names.checked_sub(1).ok_or(Incomplete::OverBudget)?;
        Ok(())
    }
}

impl From<Errno> for Incomplete {
    fn from(error: Errno) -> Self {
        Self::Failed(error.into())
    }
}

impl From<Incomplete> for io::Error {
    fn from(incomplete: Incomplete) -> Self {
        match incomplete {
            Incomplete::OverBudget => io::Error::other(incomplete),
            Incomplete::Failed(error) => error,
        }
    }
}

/// Removes `path` recursively, including unreadable and deeply nested directories. A missing `path`
/// is not an error. Blocks.
///
/// # Errors
/// Stops at the first entry that cannot be removed.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    Ok(remove_tree_within(path, &mut Budget::unlimited())?)
}

/// Like [`remove_tree`], but limited by `budget`.
///
/// # Errors
/// If the removal is incomplete.
pub fn remove_tree_within(path: &Path, budget: &mut Budget) -> Result<(), Incomplete> {
    let name = CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)?;
    match rustix::fs::unlinkat(CWD, &name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(()),
        Err(Errno::ISDIR | Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }
    remove_directory(CWD, &name, budget)
}

/// Removes a directory and all below it; blocks.
///
/// # Errors
/// If the removal is incomplete.
pub fn remove_directory(
    at: BorrowedFd<'_>,
    name: &CStr,
    budget: &mut Budget,
) -> Result<(), Incomplete> {
    let top = open_directory(at, name)?;
    clear(&top, budget)?;
    drop(top);
    Ok(unlink(at, name, AtFlags::REMOVEDIR)?)
}

/// Removes all below an open directory; blocks.
///
/// # Errors
/// If the removal is incomplete.
pub fn clear(top: &OwnedFd, budget: &mut Budget) -> Result<(), Incomplete> {
    // Counts the names tried for moved directories, and supplies the next one.
    let mut moved = 0;
    // Each pass moves directories that are too deep to the top, for the next pass.
    loop {
        let before = moved;
        empty_to_max_depth(top, &mut moved, budget)?;
        if moved == before {
            return Ok(());
        }
    }
}

/// Clears the immutable and append-only flags (`chattr`) of `path` and its parent, so that it can
/// be moved. Only actions of a root node without namespaces can set them. Does nothing unless root.
/// Blocks.
pub fn clear_immutable_flags(path: &Path) {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return };
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let (Ok(parent), Ok(name)) =
        (rustix::fs::open(parent, flags, Mode::empty()), CString::new(name.as_bytes()))
    {
        clear_immutable(parent.as_fd(), &name);
    }
}

/// A directory that is being emptied.
struct OpenDirectory {
    directory: OwnedFd,
    /// Its name in the level above.
    name: CString,
    /// Subdirectories not yet removed.
    subdirectories: Vec<CString>,
}

/// Empties `top` down to [`MAX_DEPTH`], and moves deeper directories to `top` under new names.
fn empty_to_max_depth(
    top: &OwnedFd,
    moved: &mut u64,
    budget: &mut Budget,
) -> Result<(), Incomplete> {
    let mut levels: Vec<OpenDirectory> = Vec::new();
    let mut subdirectories = remove_files(top.as_fd(), budget)?;
    loop {
        let depth = levels.len();
        let (directory, subdirectories) = match levels.last_mut() {
            None => (top.as_fd(), &mut subdirectories),
            Some(level) => (level.directory.as_fd(), &mut level.subdirectories),
        };
        match subdirectories.pop() {
            // Fast path: most directories are empty. Any other error recurs in the arms below.
            Some(name) if rustix::fs::unlinkat(directory, &name, AtFlags::REMOVEDIR).is_ok() => {}
            Some(name) if depth >= MAX_DEPTH => move_up(directory, top, &name, moved)?,
            Some(name) => {
                let directory = open_directory(directory, &name)?;
                let subdirectories = remove_files(directory.as_fd(), budget)?;
                levels.push(OpenDirectory { directory, name, subdirectories });
            }
            None => {
                let Some(done) = levels.pop() else { return Ok(()) };
                let parent = levels.last().map_or(top.as_fd(), |level| level.directory.as_fd());
                match unlink(parent, &done.name, AtFlags::REMOVEDIR) {
                    // Something was moved into `top` meanwhile, or is left for the next pass.
                    Ok(()) | Err(Errno::NOTEMPTY) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }
}

/// Moves the directory `name` up to `top`.
fn move_up(
    directory: BorrowedFd<'_>,
    top: &OwnedFd,
    name: &CStr,
    moved: &mut u64,
) -> io::Result<()> {
    loop {
        let to = format!(".removed-{moved}");
        *moved += 1;
        let no_replace = rustix::fs::RenameFlags::NOREPLACE;
        match rustix::fs::renameat_with(directory, name, top, to.as_str(), no_replace) {
            Ok(()) => return Ok(()),
            Err(Errno::EXIST) => {}
            Err(Errno::PERM) if clear_immutable(directory, name) => {}
            // Moving a directory rewrites its `..` entry, which needs write permission.
            Err(Errno::ACCESS) => {
                rustix::fs::chmodat(directory, name, Mode::RWXU, AtFlags::empty())?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Removes one entry, even an immutable one. A root action without namespaces can run `chattr +i`.
fn unlink(directory: BorrowedFd<'_>, name: &CStr, flags: AtFlags) -> rustix::io::Result<()> {
    match rustix::fs::unlinkat(directory, name, flags) {
        Err(Errno::PERM) if clear_immutable(directory, name) => {
            rustix::fs::unlinkat(directory, name, flags)
        }
        outcome => outcome,
    }
}

/// Clears the immutable and append-only flags of an entry and its directory. Returns whether any
/// were cleared.
fn clear_immutable(directory: BorrowedFd<'_>, name: &CStr) -> bool {
    let mut has_cleared = clear_immutable_fd(directory);
    let kind = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .map(|found| FileType::from_raw_mode(found.st_mode));
    // Other file types have no such flags, and opening a device has side effects.
    if matches!(kind, Ok(FileType::RegularFile | FileType::Directory)) {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if let Ok(entry) = rustix::fs::openat(directory, name, flags, Mode::empty()) {
            has_cleared |= clear_immutable_fd(entry.as_fd());
        }
    }
    has_cleared
}

/// Removes all entries except subdirectories, and returns the names of those.
fn remove_files(
    directory: BorrowedFd<'_>,
    budget: &mut Budget,
) -> Result<Vec<CString>, Incomplete> {
    let mut subdirectories = Vec::new();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        budget.spend()?;
        if entry.file_type() == FileType::Directory {
            subdirectories.push(name.to_owned());
            continue;
        }
        match unlink(directory, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            // The file system did not report the entry's type.
            Err(Errno::ISDIR) => subdirectories.push(name.to_owned()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(subdirectories)
}

/// Opens a directory, granting its owner `rwx` if needed.
///
/// # Errors
/// If `name` is not a directory or cannot be opened.
pub fn open_directory(at: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Without the right to write to or search a directory its entries cannot be removed either.
    let lacks_permissions = |directory: &OwnedFd| {
        rustix::fs::fstat(directory).map(|stat| stat.st_mode & 0o700 != 0o700)
    };
    match rustix::fs::openat(at, name, flags, Mode::empty()) {
        Ok(directory) => {
            if lacks_permissions(&directory)? {
                match rustix::fs::fchmod(&directory, Mode::RWXU) {
                    Err(Errno::PERM) if clear_immutable_fd(directory.as_fd()) => {
                        rustix::fs::fchmod(&directory, Mode::RWXU)?;
                    }
                    outcome => outcome?,
                }
            }
            Ok(directory)
        }
        // Opening a symlink fails with another error, so this `chmodat` follows none.
        Err(Errno::ACCESS) => {
            rustix::fs::chmodat(at, name, Mode::RWXU, AtFlags::empty())?;
            Ok(rustix::fs::openat(at, name, flags, Mode::empty())?)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    #[test]
    fn removes_trees_deeper_than_path_max() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().join("top");
        fs::create_dir(&top).unwrap();
        let name = "a-name-of-some-length";
        let mut at = open_directory(CWD, &CString::new(top.to_str().unwrap()).unwrap()).unwrap();
        for _ in 0..1000 {
            rustix::fs::mkdirat(&at, name, Mode::RWXU).unwrap();
            at = open_directory(at.as_fd(), &CString::new(name).unwrap()).unwrap();
        }
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }

    #[test]
    fn stops_when_budget_runs_out_and_resumes() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().join("top");
        for at in ["a/b", "c", "d"] {
            fs::create_dir_all(top.join(at)).unwrap();
            for file in 0..10 {
                fs::write(top.join(at).join(file.to_string()), "").unwrap();
            }
        }
        let files =
            || ["a/b", "c", "d"].map(|at| fs::read_dir(top.join(at)).map_or(0, Iterator::count));
        let name = CString::new(top.to_str().unwrap()).unwrap();
        let open = open_directory(CWD, &name).unwrap();
        assert_matches!(clear(&open, &mut Budget::of(12)), Err(Incomplete::OverBudget));
        let left: usize = files().into_iter().sum();
        assert!(left > 15 && left < 30, "{left}");
        // Thirty files and four directories.
        assert_matches!(
            remove_directory(CWD, &name, &mut Budget::of(3)),
            Err(Incomplete::OverBudget)
        );
        remove_directory(CWD, &name, &mut Budget::of(34)).unwrap();
        assert!(!top.exists());
    }

    #[test]
    fn removes_unreadable_directories_without_following_symlinks() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().join("top");
        let outside = folder.path().join("outside");
        fs::create_dir_all(top.join("a/b")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "x").unwrap();
        fs::write(top.join("a/b/file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, top.join("a/link")).unwrap();
        for path in ["a/b", "a"] {
            fs::set_permissions(top.join(path), fs::Permissions::from_mode(0o000)).unwrap();
        }
        remove_tree(&top).unwrap();
        assert!(!top.exists());
        assert!(outside.join("file").exists());
        remove_tree(&top).unwrap();
    }
}
