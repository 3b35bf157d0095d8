//! Makes `/build` a symlink to an exec root at [`UNIQUE_MOUNT_POINT`].
//!
//! A second mount would not do, because a file cannot be renamed from one mount to another. Other
//! actions need a directory there, so the launcher keeps a second mount namespace, whose root has
//! the symlink and the rest of the `template`.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::mount_paths::{inside, mount_tmpfs, set_attributes};
use super::mounts::{NEW_ROOT, change_root};
use crate::fault::{During, Fault, Step};
use crate::message::Order;
use crate::{DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT, sys};

/// The second mount namespace.
pub(crate) struct LinkedRoot(fs::File);

impl LinkedRoot {
    /// Builds it from this process's root, and returns to that.
    pub(super) fn derive() -> Result<Self, Fault> {
        let current = || fs::File::open("/proc/self/ns/mnt").during(Step::Namespaces);
        let template = current()?;
        sys::unshare(libc::CLONE_NEWNS, Step::Namespaces)?;
        let root = Path::new(NEW_ROOT);
        mount_tmpfs(root).and_then(|()| copy_entries(root)).during(Step::MountRoot)?;
        add_link(root)?;
        set_attributes(root, false, libc::MOUNT_ATTR_RDONLY)?;
        change_root(root)?;
        let linked = Self(current()?);
        sys::enter(template.as_fd(), libc::CLONE_NEWNS, Step::Namespaces)?;
        Ok(linked)
    }

    /// Moves this process there.
    pub(super) fn enter(&self) -> Result<(), Fault> {
        sys::enter(self.0.as_fd(), libc::CLONE_NEWNS, Step::Namespaces)
    }
}

/// Whether `order` gets the symlink.
pub(super) fn is_wanted(order: &Order) -> bool {
    order.mount_point == Path::new(UNIQUE_MOUNT_POINT)
}

/// Creates the mount point and the symlink in `root`, which has neither.
pub(super) fn add_link(root: &Path) -> Result<(), Fault> {
    fs::create_dir(inside(root, Path::new(UNIQUE_MOUNT_POINT))).during(Step::MountPoint)?;
    symlink(UNIQUE_MOUNT_POINT, inside(root, Path::new(DEFAULT_MOUNT_POINT)))
        .during(Step::MountPoint)
}

/// Shows the entries of `/` in `root`, except `root` itself.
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
