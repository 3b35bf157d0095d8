//! Limits an action's process count cheaply, through the `pid_max` of its pid namespace. Used by
//! the launcher and `mounts`.
//!
//! `pid_max` is per namespace since Linux 6.14. After pids wrap around, the lowest ones are not
//! reused, so the limit is only accurate to a few hundred. Limits below [`EXACT_BELOW`] use a
//! cgroup or `RLIMIT_NPROC`, which cost up to a millisecond per action.

use std::path::Path;

use crate::setup_error::{SetupError, SetupStep, StepContext};

/// Low pids that the kernel skips after wrapping around (`RESERVED_PIDS`).
const RESERVED: u32 = 300;

/// Limits below this value are enforced exactly.
const EXACT_BELOW: u32 = 1000;

/// The kernel's support for a per-namespace `pid_max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PidLimit {
    /// The machine's `pid_max`, which no namespace can exceed.
    machine: u32,
}

impl PidLimit {
    /// Returns `None` if `pid_max` is global, in which case it must not be written.
    pub(crate) fn find() -> Option<Self> {
        let release = rustix::system::uname();
        if !has_namespaced_pid_max(release.release().to_str().ok()?) {
            return None;
        }
        let machine = std::fs::read_to_string("/proc/sys/kernel/pid_max").ok()?;
        Some(Self { machine: machine.trim().parse().ok()? })
    }

    /// The `pid_max` for a limit of `processes`, or `None` if the limit needs exact enforcement.
    pub(crate) fn pid_max_for(self, processes: u32) -> Option<u32> {
        (processes >= EXACT_BELOW).then(|| processes.saturating_add(RESERVED).min(self.machine))
    }
}

/// Sets `pid_max` of the current pid namespace, through the procfs mounted at `proc`.
pub(crate) fn set_pid_max(pid_max: u32, proc: &Path) -> Result<(), SetupError> {
    std::fs::write(proc.join("sys/kernel/pid_max"), pid_max.to_string())
        .during(SetupStep::Processes)
}

/// Whether this release of the kernel has a `pid_max` for each namespace.
fn has_namespaced_pid_max(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= (6, 14),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_kernels_with_per_namespace_pid_max() {
        for (release, has) in [
            ("6.14.0", true),
            ("6.18.44-fc-v509", true),
            ("7.0-rc1", true),
            ("6.13.12", false),
            ("5.15.0-1084-aws", false),
            ("linux", false),
            ("6", false),
        ] {
            assert_eq!(has_namespaced_pid_max(release), has, "{release}");
        }
    }

    #[test]
    fn pid_max_skips_low_limits_and_is_capped_by_the_machine() {
        let pid_limit = PidLimit { machine: 32768 };
        assert_eq!(pid_limit.pid_max_for(4096), Some(4396));
        assert_eq!(pid_limit.pid_max_for(u32::MAX), Some(32768));
        assert_eq!(pid_limit.pid_max_for(999), None);
    }
}
