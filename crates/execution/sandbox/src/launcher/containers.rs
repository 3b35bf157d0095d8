//! The extra namespaces and mounts that let a sandboxed command run a container engine such as
//! Docker (ADR 110).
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
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys;

/// Where the template (the root file system that all actions share) has the host's `/sys`. The
/// kernel allows a new sysfs only in a mount namespace that has a whole one. Actions do not see
/// this mount.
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
    pub(super) fn create() -> Result<Self, SetupError> {
        let map = format!("0 {ACTION_ID} 1\n1 {} {}", SUBORDINATE_IDS.start, SUBORDINATE_IDS.len());
        let kinds = [identity::USER, (libc::CLONE_NEWNET, "net")];
        let [user, network] = identity::create_namespaces(kinds, &map, SetupStep::UserNamespace)?;
        Ok(Self { user, network })
    }

    /// Makes this process root of the user namespace, with its current cgroup as the top one.
    pub(super) fn enter_as_root(&self) -> Result<(), SetupError> {
        sys::setns(self.user.as_fd(), libc::CLONE_NEWUSER, SetupStep::UserNamespace)?;
        let kinds =
            libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS | libc::CLONE_NEWCGROUP;
        sys::unshare(kinds, SetupStep::Namespaces)?;
        mount_cgroups().during(SetupStep::Cgroup)
    }
}

/// The error for a machine that lacks `what`.
pub(super) fn unsupported(what: &str) -> SetupError {
    SetupError::new(SetupStep::Containers, io::ErrorKind::Unsupported.into())
        .about(format_args!("they need {what}"))
}

/// Adds [`HOST_SYSFS`] to the template at `base`.
pub(super) fn mount_host_sysfs(base: &Path) -> Result<(), SetupError> {
    let point = inside(base, Path::new(HOST_SYSFS));
    fs::create_dir(&point).during(SetupStep::MountSysfs)?;
    rustix::mount::mount_bind_recursive("/sys", point).during(SetupStep::MountSysfs)
}

/// Mounts the sysfs of this init's network namespace. Privileged containers need it writable, but
/// the action owns only the files of its own network devices.
pub(super) fn mount_sysfs(root: &Path) -> Result<(), SetupError> {
    rustix::mount::mount("sysfs", root.join("sys"), "sysfs", RESTRICTED, None)
        .during(SetupStep::MountSysfs)
}

/// Mounts a writable cgroup hierarchy. A cgroup with processes cannot give controllers to its
/// children, so this process moves into a child.
fn mount_cgroups() -> io::Result<()> {
    let top = Path::new(CGROUP_ROOT);
    rustix::mount::mount("cgroup", top, "cgroup2", RESTRICTED, None)?;
    fs::create_dir(top.join("command"))?;
    fs::write(top.join("command/cgroup.procs"), "0")?;
    enable_controllers(top);
    Ok(())
}
