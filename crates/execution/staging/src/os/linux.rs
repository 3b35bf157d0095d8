//! The Linux-only calls of staging: `openat2`, reflinks and overlayfs whiteouts. `portable.rs` has
//! the fallbacks.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags},
    io::Errno,
    path::Arg,
};

/// Whether files are cloned by [`clone_at`], and not by [`reflink`].
pub(crate) const CLONES_BY_NAME: bool = false;

/// Keeps reads from changing the time of last access.
pub const NOATIME: OFlags = OFlags::NOATIME;

/// Opens the relative `path` without following any symlink or leaving `at`.
///
/// # Errors
/// As `open(2)`.
pub fn open_beneath(at: impl AsFd, path: impl Arg, flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    rustix::fs::openat2(at, path, flags, Mode::empty(), resolve)
}

/// Makes the empty file `to` share the blocks of `from`.
pub(crate) fn reflink(from: &File, to: &File) -> io::Result<()> {
    Ok(rustix::fs::ioctl_ficlone(to, from)?)
}

/// Unsupported: only macOS clones a file to a new name.
pub(crate) fn clone_at(_from: &File, _at: BorrowedFd<'_>, _name: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Creates an overlayfs whiteout, the character device 0:0, which needs no privileges since Linux
/// 5.8.
pub(crate) fn make_whiteout(at: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    Ok(rustix::fs::mknodat(at, name, FileType::CharacterDevice, Mode::empty(), 0)?)
}

/// Whether every write through `mmap` has changed a file's ctime when the writer exits. That is not
/// so on tmpfs and ZFS.
pub(crate) fn ctime_shows_all_writes(folder: BorrowedFd<'_>) -> bool {
    const EXT4: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683e;
    rustix::fs::fstatfs(folder).is_ok_and(|it| matches!(it.f_type as u32, EXT4 | XFS | BTRFS))
}
