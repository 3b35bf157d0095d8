//! Helpers for `/sys/fs/cgroup` in cgroup v1 and v2: finds this process's cgroup, names the control
//! files, enables controllers and reads counters.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Where the hierarchies are mounted on every distribution.
pub(super) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The maximum number of open control files per cgroup, across all three v1 hierarchies.
pub(super) const MAX_FILES: usize = 12;

/// The purpose of a control file, independent of its name in v1 and v2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum ControlFile {
    /// Enters the v2 cgroup, or the v1 memory cgroup.
    Enter,
    /// Enters the v1 pids cgroup.
    EnterProcesses,
    /// Enters the v1 cpu cgroup.
    EnterCpu,
    Memory,
    Swap,
    Peak,
    /// Has the counters of out-of-memory events.
    Events,
    Processes,
    Cpu,
    Kill,
    /// Has the number of removed cgroups that the kernel has not freed yet.
    Dying,
}

pub(super) const CONTROL_FILES: [ControlFile; 11] = [
    ControlFile::Enter,
    ControlFile::EnterProcesses,
    ControlFile::EnterCpu,
    ControlFile::Memory,
    ControlFile::Swap,
    ControlFile::Peak,
    ControlFile::Events,
    ControlFile::Processes,
    ControlFile::Cpu,
    ControlFile::Kill,
    ControlFile::Dying,
];

/// Controllers with their files; version 1 has a hierarchy for each.
///
/// The command enters through `tasks` while it has one thread. Unlike `cgroup.procs`, this does not
/// take a machine-wide lock that can cost milliseconds.
pub(super) const V1_FILES: [(&str, &[(ControlFile, &str)]); 3] = [
    (
        "memory",
        &[
            (ControlFile::Enter, "tasks"),
            (ControlFile::Memory, "memory.limit_in_bytes"),
            (ControlFile::Swap, "memory.memsw.limit_in_bytes"),
            (ControlFile::Peak, "memory.max_usage_in_bytes"),
            (ControlFile::Events, "memory.oom_control"),
        ],
    ),
    ("pids", &[(ControlFile::EnterProcesses, "tasks"), (ControlFile::Processes, "pids.max")]),
    ("cpu", &[(ControlFile::EnterCpu, "tasks"), (ControlFile::Cpu, "cpu.cfs_quota_us")]),
];

pub(super) const V2_FILES: [(ControlFile, &str); 9] = [
    (ControlFile::Enter, "cgroup.procs"),
    (ControlFile::Memory, "memory.max"),
    (ControlFile::Swap, "memory.swap.max"),
    (ControlFile::Peak, "memory.peak"),
    (ControlFile::Events, "memory.events"),
    (ControlFile::Processes, "pids.max"),
    (ControlFile::Cpu, "cpu.max"),
    (ControlFile::Kill, "cgroup.kill"),
    // Belongs to the parent of all cgroups of this launcher.
    (ControlFile::Dying, "../cgroup.stat"),
];

/// The directory of the v1 cgroup for `controller`, given the content of `/proc/self/cgroup`.
pub(super) fn v1_cgroup(proc_cgroup: &str, controller: &str) -> Option<PathBuf> {
    proc_cgroup.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let matches = controllers.split(',').any(|name| name == controller);
        matches.then(|| Path::new(CGROUP_ROOT).join(controller).join(path))
    })
}

/// The directory of the v2 cgroup, given the content of `/proc/self/cgroup`.
pub(super) fn v2_cgroup(proc_cgroup: &str) -> Option<PathBuf> {
    let path = proc_cgroup.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(Path::new(CGROUP_ROOT).join(path))
}

/// The v2 controllers to enable.
const CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];

/// Those of [`CONTROLLERS`] that a v2 cgroup can give to its children.
pub(super) fn available_controllers(folder: &Path) -> Vec<&'static str> {
    let listed = fs::read_to_string(folder.join("cgroup.controllers")).unwrap_or_default();
    CONTROLLERS.into_iter().filter(|name| listed.split_whitespace().any(|it| it == *name)).collect()
}

/// Enables the available controllers for the children of a v2 cgroup, and returns for how many that
/// worked.
pub(super) fn enable_controllers(folder: &Path) -> usize {
    let file = folder.join("cgroup.subtree_control");
    let enable = |name: &&str| fs::write(&file, format!("+{name}")).is_ok();
    available_controllers(folder).into_iter().filter(enable).count()
}

/// The number on the first line that consists of `prefix` and a number.
///
/// Does not use the file offset, which all inits share.
pub(super) fn read_number(file: &File, prefix: &str) -> Option<u64> {
    let mut text = String::new();
    let mut chunk = [0; 4096];
    loop {
        let read = file.read_at(&mut chunk, text.len() as u64).ok().filter(|read| *read > 0)?;
        text.push_str(str::from_utf8(&chunk[..read]).ok()?);
        let number = text
            .split_inclusive('\n')
            .find_map(|line| line.strip_prefix(prefix)?.strip_suffix('\n')?.parse().ok());
        if number.is_some() {
            return number;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn finds_the_groups_of_both_versions() {
        let proc_cgroup = "5:cpuset:/\n4:memory:/a:b/c\n2:cpuacct,cpu:/d\n0::/e\n";
        let below = |path| Some(Path::new(CGROUP_ROOT).join(path));
        assert_eq!(v1_cgroup(proc_cgroup, "memory"), below("memory/a:b/c"));
        assert_eq!(v1_cgroup(proc_cgroup, "cpu"), below("cpu/d"));
        assert_eq!(v1_cgroup(proc_cgroup, "pids"), None);
        assert_eq!(v2_cgroup(proc_cgroup), below("e"));
    }

    #[test]
    fn reads_a_counter_wherever_a_chunk_ends() {
        for padding in 4050..4100 {
            let mut file = tempfile::tempfile().unwrap();
            writeln!(file, "{}\noom_kill_disable 1\noom_kill 12345", "x".repeat(padding)).unwrap();
            assert_eq!(read_number(&file, "oom_kill "), Some(12345), "{padding}");
            assert_eq!(read_number(&file, "oom "), None);
        }
    }
}
