//! Helpers for mount flags, tmpfs and paths below a new root, shared by the modules that build a
//! sandbox's file system.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags};

use super::remount;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys;

/// Where `path` is while the new root is at `base`.
pub(super) fn inside(base: &Path, path: &Path) -> PathBuf {
    base.join(path.strip_prefix("/").unwrap_or(path))
}

/// Adds `MOUNT_ATTR_*` flags to the mount at `path`.
pub(super) fn set_attributes(path: &Path, attributes: u64) -> Result<(), SetupError> {
    add_attributes(path, /* recursive */ false, attributes)
}

/// Adds `MOUNT_ATTR_*` flags to the mount at `path` and to all mounts below it.
pub(super) fn set_attributes_recursively(path: &Path, attributes: u64) -> Result<(), SetupError> {
    add_attributes(path, /* recursive */ true, attributes)
}

fn add_attributes(path: &Path, recursive: bool, attributes: u64) -> Result<(), SetupError> {
    let fd = open_path(path, SetupStep::MountAttributes)?;
    let outcome = match sys::set_mount_attributes(fd.as_fd(), recursive, attributes, None) {
        Err(error) if error.errno() == Some(libc::ENOSYS) => {
            remount::add_attributes(path, recursive, attributes).during(SetupStep::MountAttributes)
        }
        outcome => outcome,
    };
    outcome.map_err(|error| error.about(path.display()))
}

/// Opens `path` with `O_PATH`, as part of `step`.
pub(super) fn open_path(path: &Path, step: SetupStep) -> Result<OwnedFd, SetupError> {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .during(step)
        .map_err(|error| error.about(path.display()))
}

/// The `/proc/self/fd` path of `fd`, for calls that take only paths.
pub(super) fn descriptor_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// Mounts an empty file system in memory at `folder`.
pub(super) fn mount_tmpfs(folder: &Path) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    Ok(rustix::mount::mount("tmpfs", folder, "tmpfs", flags, c"mode=0755")?)
}

/// Makes the mount at `root` this process's `/`, and detaches the old one.
pub(super) fn change_root(root: &Path) -> Result<(), SetupError> {
    rustix::process::chdir(root).during(SetupStep::PivotRoot)?;
    rustix::process::pivot_root(".", ".").during(SetupStep::PivotRoot)?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).during(SetupStep::PivotRoot)?;
    rustix::process::chdir("/").during(SetupStep::PivotRoot)
}

/// Whether `point` is in the action's private `/tmp`. `/var/tmp` is a symlink to it.
pub(super) fn is_temporary(point: &Path) -> bool {
    ["/tmp", "/var/tmp"].iter().any(|folder| point.starts_with(folder))
}
