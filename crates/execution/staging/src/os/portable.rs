//! Fallbacks for the calls in `linux.rs`, with POSIX and macOS's `clonefile`, so that a Mac can
//! stage plain folders.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    path::Arg,
};

pub(crate) const CLONES_BY_NAME: bool = true;

/// Only Linux can read without changing the time of last access.
pub const NOATIME: OFlags = OFlags::empty();

/// Opens `path` below `at` one component at a time, without following symlinks. Refuses every `..`,
/// also one that would stay below `at`.
///
/// # Errors
/// As `open(2)`.
pub fn open_beneath(at: impl AsFd, path: impl Arg, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = path.as_cow_c_str()?;
    let mut names = path.to_bytes().split(|byte| *byte == b'/').peekable();
    let mut opened: Option<OwnedFd> = None;
    while let Some(name) = names.next() {
        if matches!(name, b"" | b"..") {
            return Err(Errno::XDEV);
        }
        let folder = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let flags = OFlags::NOFOLLOW | if names.peek().is_some() { folder } else { flags };
        let parent = opened.as_ref().map_or(at.as_fd(), AsFd::as_fd);
        opened = Some(rustix::fs::openat(parent, name, flags, Mode::empty())?);
    }
    opened.ok_or(Errno::NOENT)
}

pub(crate) fn ctime_shows_all_writes(_: BorrowedFd<'_>) -> bool {
    false
}

pub(crate) fn reflink(_: &File, _: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(target_vendor = "apple")]
pub(crate) fn clone_at(from: &File, at: BorrowedFd<'_>, name: &Path) -> io::Result<()> {
    Ok(rustix::fs::fclonefileat(from, at, name, rustix::fs::CloneFlags::NOOWNERCOPY)?)
}

#[cfg(not(target_vendor = "apple"))]
pub(crate) fn clone_at(_: &File, _: BorrowedFd<'_>, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Unsupported: only Linux has overlayfs.
pub(crate) fn make_whiteout(_: BorrowedFd<'_>, _: &[u8]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    fn tree() -> (tempfile::TempDir, OwnedFd) {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("a/b")).unwrap();
        fs::write(top.path().join("a/b/file"), "x").unwrap();
        symlink("b", top.path().join("a/link")).unwrap();
        let a = File::open(top.path().join("a")).unwrap().into();
        (top, a)
    }

    #[test]
    fn opens_only_below_the_folder_and_through_no_symlink() {
        let (top, a) = tree();
        let file = open_beneath(&a, "b/file", OFlags::RDONLY).unwrap();
        assert_eq!(io::read_to_string(File::from(file)).unwrap(), "x");
        let absolute = top.path().to_str().unwrap();
        for path in ["link", "link/file", "..", "b/../..", absolute, ""] {
            assert!(open_beneath(&a, path, OFlags::RDONLY).is_err(), "{path}");
        }
    }
}
