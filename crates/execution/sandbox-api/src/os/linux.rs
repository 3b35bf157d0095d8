//! The Linux file operations for reading and removing exec roots. `O_PATH` descriptors give
//! race-free access to files that an action has made unreadable.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use rustix::fs::{IFlags, Mode, OFlags, Stat};

const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens an entry of an overlay's layer whatever its mode is, but not for reading.
pub(crate) fn open_path_only(parent: &OwnedFd, name: &OsStr) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat(parent, name, PATH_ONLY, Mode::empty())
}

/// Adds `bits` to the mode of `name`, never through a symlink. Returns the metadata from before.
pub(crate) fn add_mode(parent: &OwnedFd, name: &OsStr, bits: Mode) -> io::Result<Stat> {
    let file = open_path_only(parent, name)?;
    let stat = rustix::fs::fstat(&file)?;
    // Through /proc, because fchmod does not accept an O_PATH descriptor.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::chmod(path, Mode::from_raw_mode(stat.st_mode) | bits)?;
    Ok(stat)
}

/// Clears the immutable and append-only flags. Returns whether any were set.
pub(crate) fn clear_immutable_fd(file: BorrowedFd<'_>) -> bool {
    let blocking_flags = IFlags::IMMUTABLE | IFlags::APPEND;
    rustix::fs::ioctl_getflags(file).is_ok_and(|flags| {
        flags.intersects(blocking_flags)
            && rustix::fs::ioctl_setflags(file, flags - blocking_flags).is_ok()
    })
}
