//! Detects out-of-memory kills when actions have no memory cgroups of their own, and reads the
//! memory settings of the node's cgroup.
//!
//! Only a process's parent learns that it was killed, and a shell script may carry on and exit 0.
//! The kernel counts each kill before it sends the signal, so an unchanged counter proves that the
//! action lost no process. A changed counter does not name the victim: every action that was
//! running is suspect.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::cgroupfs::{self, CGROUP_ROOT};
use super::cgroups::Cgroup;
use super::control;
use crate::message::OomKill;

/// How soon after a kill a command's memory is measured.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// The narrowest readable counter of kills that covers all actions: that of the node's cgroup, else
/// the machine's.
pub(crate) struct NodeOomKillCounter(File);

impl NodeOomKillCounter {
    /// Opens the counter. The host's `/proc` and `/sys` must still be visible.
    pub(crate) fn open() -> Option<Self> {
        Self::of_own_cgroup().or_else(|| Self::at(Path::new("/proc/vmstat")))
    }

    /// The number of kills so far.
    pub(crate) fn read(&self) -> Option<u64> {
        cgroupfs::read_number(&self.0, "oom_kill ")
    }

    fn of_own_cgroup() -> Option<Self> {
        let proc_cgroup = fs::read_to_string("/proc/self/cgroup").ok()?;
        let (cgroup, name) = match cgroupfs::v1_cgroup(&proc_cgroup, "memory") {
            Some(cgroup) => (cgroup, "memory.oom_control"),
            None => (cgroupfs::v2_cgroup(&proc_cgroup)?, "memory.events.local"),
        };
        // A v2 cgroup without the memory controller is counted in the nearest ancestor that has it.
        // A v1 container has its own cgroup mounted at the top of the hierarchy.
        for directory in
            cgroup.ancestors().take_while(|directory| directory.starts_with(CGROUP_ROOT))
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

/// Follows the node's counter while one command runs. After each kill it measures all of the
/// command's processes, since the kernel keeps only the peak of the largest.
pub(super) struct KillWatch<'a> {
    /// `None` where actions have memory cgroups.
    counter: Option<&'a NodeOomKillCounter>,
    /// Without one, the command's processes cannot be told from others.
    has_pid_namespace: bool,
    at_start: Option<u64>,
    at_last_look: Option<u64>,
    pub(super) most_bytes: Option<u64>,
}

impl<'a> KillWatch<'a> {
    pub(super) fn start(counter: Option<&'a NodeOomKillCounter>, has_pid_namespace: bool) -> Self {
        let at_start = counter.and_then(NodeOomKillCounter::read);
        Self { counter, has_pid_namespace, at_start, at_last_look: at_start, most_bytes: None }
    }

    /// Without a memory cgroup, any kill in the node's counter may have hit the command.
    pub(super) fn oom_kill(&self, cgroup: Option<&Cgroup>) -> Option<OomKill> {
        let has_changed = self.counter.and_then(NodeOomKillCounter::read) != self.at_start;
        cgroup.and_then(Cgroup::oom_kill).or(has_changed.then_some(OomKill::Unattributed))
    }

    /// Measures if there has been a kill since the last look. Returns when to look again, if ever.
    pub(super) fn look(&mut self) -> Option<Instant> {
        let kills = self.counter.filter(|_| self.has_pid_namespace)?.read();
        if std::mem::replace(&mut self.at_last_look, kills) != kills {
            self.most_bytes = self.most_bytes.max(Some(control::anonymous_bytes()));
        }
        Some(Instant::now() + LOOK_INTERVAL)
    }
}

/// The `memory.oom.group` file, if any, that makes the kernel kill the node and all its actions
/// together when the container or machine runs out of memory. Kubernetes sets it since 1.28, and
/// systemd for `OOMPolicy=kill`.
#[must_use]
pub fn oom_group_file() -> Option<PathBuf> {
    let cgroup = cgroupfs::v2_cgroup(&fs::read_to_string("/proc/self/cgroup").ok()?)?;
    values_in_ancestors(&cgroup, "memory.oom.group")
        .find(|(_, value)| *value == 1)
        .map(|(file, _)| file)
}

/// Whether this process's cgroup, or one above it, limits memory.
pub(super) fn has_memory_limit() -> bool {
    /// v1 shows "unlimited" as a number near 2^63.
    const UNLIMITED: u64 = 1 << 62;
    let proc_cgroup = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let v1 = cgroupfs::v1_cgroup(&proc_cgroup, "memory").map(|it| (it, "memory.limit_in_bytes"));
    let own = v1.or_else(|| Some((cgroupfs::v2_cgroup(&proc_cgroup)?, "memory.max")));
    own.is_some_and(|(cgroup, name)| {
        values_in_ancestors(&cgroup, name).any(|(_, max)| max < UNLIMITED)
    })
}

/// The files called `name` in `cgroup` and its ancestors that hold a number.
fn values_in_ancestors(cgroup: &Path, name: &str) -> impl Iterator<Item = (PathBuf, u64)> {
    let cgroups = cgroup.ancestors().take_while(|cgroup| cgroup.starts_with(CGROUP_ROOT));
    cgroups.filter_map(move |cgroup| {
        let file = cgroup.join(name);
        let number = fs::read_to_string(&file).ok()?.trim().parse().ok()?;
        Some((file, number))
    })
}
