//! Provides a variant of the shared root in which `/build` is a symlink to the exec root at
//! [`UNIQUE_MOUNT_POINT`], so that commands can use either path.
//!
//! Mounting the exec root twice would break `rename` between the two paths. Actions whose exec root
//! is `/build` need a directory there, so the launcher keeps the variant in a second mount
//! namespace.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::mount_paths::{inside, mount_tmpfs, set_attributes};
use super::mounts::{NEW_ROOT, change_root};
use crate::message::LaunchRequest;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::{DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT, sys};

/// The mount namespace whose root has the `/build` symlink.
pub(crate) struct LinkedRoot(fs::File);

impl LinkedRoot {
    /// Builds the namespace from this process's root, and then returns to the original namespace.
    pub(super) fn derive() -> Result<Self, SetupError> {
        let current = || fs::File::open("/proc/self/ns/mnt").during(SetupStep::Namespaces);
        let template = current()?;
        sys::unshare(libc::CLONE_NEWNS, SetupStep::Namespaces)?;
        let root = Path::new(NEW_ROOT);
        mount_tmpfs(root).and_then(|()| copy_entries(root)).during(SetupStep::MountRoot)?;
        add_link(root)?;
        set_attributes(root, libc::MOUNT_ATTR_RDONLY)?;
        change_root(root)?;
        let linked = Self(current()?);
        sys::setns(template.as_fd(), libc::CLONE_NEWNS, SetupStep::Namespaces)?;
        Ok(linked)
    }

    /// Moves this process into the namespace.
    pub(super) fn enter(&self) -> Result<(), SetupError> {
        sys::setns(self.0.as_fd(), libc::CLONE_NEWNS, SetupStep::Namespaces)
    }
}

/// Whether the exec root of `launch` is at the path to which `/build` must then link.
pub(super) fn needs_build_symlink(launch: &LaunchRequest) -> bool {
    launch.mount_point == Path::new(UNIQUE_MOUNT_POINT)
}

/// Creates the mount point and the symlink in `root`, which has neither.
pub(super) fn add_link(root: &Path) -> Result<(), SetupError> {
    fs::create_dir(inside(root, Path::new(UNIQUE_MOUNT_POINT))).during(SetupStep::MountPoint)?;
    symlink(UNIQUE_MOUNT_POINT, inside(root, Path::new(DEFAULT_MOUNT_POINT)))
        .during(SetupStep::MountPoint)
}

/// Bind-mounts the entries of `/` into `root`, except `root` itself.
fn copy_entries(root: &Path) -> io::Result<()> {
    for entry in fs::read_dir("/")? {
        let source = entry?.path();
        let target = inside(root, &source);
        if source.is_symlink() {
            symlink(fs::read_link(source)?, target)?;
        } else if source != root {
            if source.is_dir() { fs::create_dir(&target) } else { fs::write(&target, b"") }?;
            rustix::mount::mount_bind_recursive(source, target)?;
        }
    }
    Ok(())
}
