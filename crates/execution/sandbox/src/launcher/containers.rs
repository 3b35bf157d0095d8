//! What a sandbox adds so that its commands can run containers (ADR 110).
//!
//! The command is root of an inner user namespace with 65,536 ids. That namespace owns the
//! command's network, so a container engine can create bridges. It does not own the init's mounts,
//! so the command can neither remove them nor make them writable.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use rustix::mount::MountFlags;

use super::cgroupfs::{CGROUP_ROOT, enable_controllers};
use super::identity::{self, ACTION_ID, SUBORDINATE_IDS};
use super::mount_paths::inside;
use crate::fault::{During, Fault, Step};
use crate::sys;

/// Where the template has the host's `/sys`. The kernel allows a new sysfs only in a mount
/// namespace that has a whole one. Actions do not see this mount.
pub(super) const HOST_SYSFS: &str = "/.folders/sys";

const RESTRICTED: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// The inner user namespace of one command, and the network namespace that it owns. The command
/// can change anything in that network, so it is never reused.
pub(crate) struct InnerNamespaces {
    user: OwnedFd,
    pub(super) network: OwnedFd,
}

impl InnerNamespaces {
    /// Runs in the launcher, because an init cannot find its children in the template's `/proc`.
    pub(super) fn create() -> Result<Self, Fault> {
        let map = format!("0 {ACTION_ID} 1\n1 {} {}", SUBORDINATE_IDS.start, SUBORDINATE_IDS.len());
        let kinds = [identity::USER, (libc::CLONE_NEWNET, "net")];
        let [user, network] = identity::create_namespaces(kinds, &map, Step::UserNamespace)?;
        Ok(Self { user, network })
    }

    /// Makes this process root of the user namespace, with its current cgroup as the top one.
    pub(super) fn enter_as_root(&self) -> Result<(), Fault> {
        sys::enter(self.user.as_fd(), libc::CLONE_NEWUSER, Step::UserNamespace)?;
        let kinds =
            libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS | libc::CLONE_NEWCGROUP;
        sys::unshare(kinds, Step::Namespaces)?;
        mount_cgroups().during(Step::Group)
    }
}

/// The fault of a machine that lacks `what`.
pub(super) fn unsupported(what: &str) -> Fault {
    Fault::new(Step::Containers, io::ErrorKind::Unsupported.into())
        .about(format_args!("they need {what}"))
}

/// Adds [`HOST_SYSFS`] to the template at `base`.
pub(super) fn mount_host_sysfs(base: &Path) -> Result<(), Fault> {
    let point = inside(base, Path::new(HOST_SYSFS));
    fs::create_dir(&point).during(Step::MountSysfs)?;
    rustix::mount::mount_bind_recursive("/sys", point).during(Step::MountSysfs)
}

/// Mounts the sysfs of this init's network namespace. Privileged containers need it writable, but
/// only the files of the action's own network devices have an owner that it can be.
pub(super) fn mount_sysfs(root: &Path) -> Result<(), Fault> {
    rustix::mount::mount("sysfs", root.join("sys"), "sysfs", RESTRICTED, None)
        .during(Step::MountSysfs)
}

/// A cgroup with processes cannot give controllers to its children, so this process moves down.
fn mount_cgroups() -> io::Result<()> {
    let top = Path::new(CGROUP_ROOT);
    rustix::mount::mount("cgroup", top, "cgroup2", RESTRICTED, None)?;
    fs::create_dir(top.join("command"))?;
    fs::write(top.join("command/cgroup.procs"), "0")?;
    enable_controllers(top);
    Ok(())
}
