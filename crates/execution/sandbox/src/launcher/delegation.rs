//! Delegates a cgroup to an action that runs containers. Runs in the cgroup helper, as root.
//!
//! The action gets a child of the cgroup that has its limits, so it cannot lift them. With cgroup
//! v1, the limits are in other hierarchies, and the delegated cgroup has no controllers.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::cgroupfs::{self, CGROUP_ROOT, enable_controllers};
use super::identity::ACTION_HOST_ID;

const CHILD: &str = "delegated";

/// The file through which a command enters the child.
pub(super) const ENTER_FILE: &str = "delegated/cgroup.procs";

/// These bound the kernel's memory, and keep all paths short enough to be removed.
const MAX_DESCENDANTS: &str = "1000";
const MAX_DEPTH: &str = "12";

/// This process's cgroup in the v2 hierarchy that systemd mounts beside those of v1.
pub(super) fn own_hybrid_cgroup() -> Option<PathBuf> {
    let own = cgroupfs::v2_cgroup(&fs::read_to_string("/proc/self/cgroup").ok()?)?;
    Some(Path::new(CGROUP_ROOT).join("unified").join(own.strip_prefix(CGROUP_ROOT).ok()?))
}

/// Creates the delegated child of the v2 cgroup `limited`.
pub(super) fn add_child(limited: &Path) -> io::Result<()> {
    fs::write(limited.join("cgroup.max.descendants"), MAX_DESCENDANTS)?;
    fs::write(limited.join("cgroup.max.depth"), MAX_DEPTH)?;
    enable_controllers(limited);
    let child = limited.join(CHILD);
    fs::create_dir(&child)?;
    let owner = Some(ACTION_HOST_ID);
    let delegated = [".", "cgroup.procs", "cgroup.threads", "cgroup.subtree_control"];
    delegated.iter().try_for_each(|name| chown(child.join(name), owner, owner))
}
