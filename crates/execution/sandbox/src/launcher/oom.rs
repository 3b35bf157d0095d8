//! Reads the node's own memory control group, and detects out-of-memory kills where actions cannot have groups.
//!
//! Only a process's parent learns that it was killed, and a shell script may carry on and exit 0. The kernel counts
//! each kill before it sends the signal, so an unchanged counter proves that the action lost no process. A changed
//! counter does not name the victim: every action that was running is suspect.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::cgroupfs::{self, CGROUP_ROOT};

/// The narrowest readable counter of kills that covers all actions: that of the node's group, else the machine's.
pub(crate) struct SharedKillCounter(File);

impl SharedKillCounter {
    /// Opens the counter. The host's `/proc` and `/sys` must still be visible.
    pub(crate) fn open() -> Option<Self> {
        Self::of_own_group().or_else(|| Self::at(Path::new("/proc/vmstat")))
    }

    /// The number of kills so far.
    pub(crate) fn read(&self) -> Option<u64> {
        cgroupfs::read_number(&self.0, "oom_kill ")
    }

    fn of_own_group() -> Option<Self> {
        let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
        let (group, name) = match cgroupfs::v1_group(&membership, "memory") {
            Some(group) => (group, "memory.oom_control"),
            None => (cgroupfs::v2_group(&membership)?, "memory.events.local"),
        };
        // A v2 group without the memory controller is counted in the nearest ancestor that has it.
        // A v1 container has its own group mounted at the top of the hierarchy.
        for directory in
            group.ancestors().take_while(|directory| directory.starts_with(CGROUP_ROOT))
        {
            let path = directory.join(name);
            if path.try_exists().ok()? {
                return Self::at(&path);
            }
        }
        None
    }

    fn at(path: &Path) -> Option<Self> {
        File::open(path).ok().map(Self).filter(|counter| counter.read().is_some())
    }
}

/// The control file by which the kernel kills this whole process, and all actions, when its container or machine runs
/// out of memory. Kubernetes sets it since 1.28, and systemd for `OOMPolicy=kill`.
#[must_use]
pub fn killed_together() -> Option<PathBuf> {
    let group = cgroupfs::v2_group(&fs::read_to_string("/proc/self/cgroup").ok()?)?;
    numbers_above(&group, "memory.oom.group").find(|(_, value)| *value == 1).map(|(file, _)| file)
}

/// Whether this process's group, or one above it, limits memory.
pub(super) fn has_memory_limit() -> bool {
    /// v1 shows "unlimited" as a number near 2^63.
    const UNLIMITED: u64 = 1 << 62;
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let v1 = cgroupfs::v1_group(&membership, "memory").map(|it| (it, "memory.limit_in_bytes"));
    let own = v1.or_else(|| Some((cgroupfs::v2_group(&membership)?, "memory.max")));
    own.is_some_and(|(group, name)| numbers_above(&group, name).any(|(_, max)| max < UNLIMITED))
}

/// The files called `name` in `group` and its ancestors that hold a number.
fn numbers_above(group: &Path, name: &str) -> impl Iterator<Item = (PathBuf, u64)> {
    let groups = group.ancestors().take_while(|group| group.starts_with(CGROUP_ROOT));
    groups.filter_map(move |group| {
        let file = group.join(name);
        let number = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
        Some((file, number))
    })
}
