//! Operations on the paths of mounts, shared by the modules that build a sandbox's file system.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;

use super::remount;
use crate::fault::{During, Fault, Step};
use crate::sys;

/// Where `path` is while the new root is at `base`.
pub(super) fn inside(base: &Path, path: &Path) -> PathBuf {
    base.join(path.strip_prefix("/").unwrap_or(path))
}

/// Adds attributes to the mount at `path`, and to all below it where `recursive`.
pub(super) fn set_attributes(path: &Path, recursive: bool, attributes: u64) -> Result<(), Fault> {
    let fd = open_path(path, Step::MountAttributes)?;
    let outcome = match sys::set_mount_attributes(fd.as_fd(), recursive, attributes, None) {
        Err(fault) if fault.errno() == Some(libc::ENOSYS) => {
            remount::add_attributes(path, recursive, attributes).during(Step::MountAttributes)
        }
        outcome => outcome,
    };
    outcome.map_err(|fault| fault.about(path.display()))
}

/// Opens `path` with `O_PATH`, as part of `step`.
pub(super) fn open_path(path: &Path, step: Step) -> Result<OwnedFd, Fault> {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .during(step)
        .map_err(|fault| fault.about(path.display()))
}

/// A path that leads to what `fd` refers to.
pub(super) fn descriptor_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// Mounts an empty file system in memory at `folder`.
pub(super) fn mount_tmpfs(folder: &Path) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    Ok(rustix::mount::mount("tmpfs", folder, "tmpfs", flags, c"mode=0755")?)
}
