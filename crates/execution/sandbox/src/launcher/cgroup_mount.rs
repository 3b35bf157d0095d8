//! Shows an action its own cgroups in `/sys/fs/cgroup`, read-only, as a container runtime does.
//!
//! The JVM, Node.js, .NET and Go size their heaps and thread pools by the limits that they find
//! there.

use std::ffi::CString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::mount::MountFlags;

use super::cgroupfs::{self, CGROUP_ROOT};
use super::mount_paths::set_attributes;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::sys;

/// The JVM ignores all v1 limits unless each of these controllers is mounted.
const V1_CONTROLLERS: [&str; 4] = ["memory", "cpu", "cpuacct", "cpuset"];

/// The hierarchies that hold this machine's limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CgroupMount {
    /// The controllers of each hierarchy, separated by commas.
    V1(Vec<String>),
    V2,
}

impl CgroupMount {
    /// The hierarchies of a process, given the content of its `/proc/self/cgroup`.
    pub(super) fn of(proc_cgroup: &str) -> Self {
        if cgroupfs::v1_cgroup(proc_cgroup, "memory").is_none() {
            return Self::V2;
        }
        let hierarchies = proc_cgroup.lines().filter_map(|line| line.split(':').nth(1));
        let wanted =
            hierarchies.filter(|names| names.split(',').any(|name| V1_CONTROLLERS.contains(&name)));
        Self::V1(wanted.map(str::to_owned).collect())
    }

    /// Makes this process's current cgroups the top of its hierarchies, and mounts them.
    pub(super) fn mount(&self) -> Result<(), SetupError> {
        sys::unshare(libc::CLONE_NEWCGROUP, SetupStep::Namespaces)?;
        let top = Path::new(CGROUP_ROOT);
        let restricted = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        let read_only = restricted | MountFlags::RDONLY;
        let Self::V1(hierarchies) = self else {
            return rustix::mount::mount("cgroup", top, "cgroup2", read_only, None)
                .during(SetupStep::Cgroup);
        };
        rustix::mount::mount("tmpfs", top, "tmpfs", restricted, c"mode=0755,size=64k")
            .during(SetupStep::Cgroup)?;
        let mounted = hierarchies.iter().try_for_each(|names| {
            let folder = top.join(names);
            fs::create_dir(&folder)?;
            let options = CString::new(names.as_str())?;
            rustix::mount::mount("cgroup", &folder, "cgroup", read_only, options.as_c_str())?;
            let mut aliases = names.split(',').filter(|name| name != names);
            aliases.try_for_each(|name| symlink(names, top.join(name)))
        });
        set_attributes(top, libc::MOUNT_ATTR_RDONLY)?;
        mounted.during(SetupStep::Cgroup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_memory_controller() {
        let hybrid =
            "9:name=systemd:/\n5:cpuset:/\n4:memory:/a:b\n3:pids:/\n2:cpu,cpuacct:/\n0::/e\n";
        let names = ["cpuset", "memory", "cpu,cpuacct"].map(str::to_owned);
        assert_eq!(CgroupMount::of(hybrid), CgroupMount::V1(names.into()));
        assert_eq!(CgroupMount::of("1:net_cls:/\n0::/e\n"), CgroupMount::V2);
    }
}
