//! Explains why this machine refuses the sandbox's namespaces, and how to allow them.
//!
//! The kernel answers most refusals with the same error number, so the cause is read from the
//! settings in `/proc`. A container usually has several obstacles, and the remedy names all of
//! them.

mod apparmor;

use std::{fs, io::ErrorKind, path::PathBuf};

use bbb_sandbox::StartError;
use bbb_sync::with_causes;
use rustix::io::Errno;

const MANUAL: &str = "docs/how-to/enable-the-sandbox.md";
/// The bit of this capability in `CapEff`.
const CAP_SYS_ADMIN: u64 = 1 << 21;
/// Folders that the kernel keeps empty for mounts, which therefore mask nothing.
const PROC_MOUNT_POINTS: [&str; 3] = ["/proc/sys/fs/binfmt_misc", "/proc/fs/nfsd", "/proc/xen"];

/// Why namespaces do not work here.
#[derive(Clone, Debug)]
pub(crate) struct NamespaceRefusal {
    /// The step that failed, and the kernel's answer.
    pub(crate) cause: String,
    /// What to change on this machine. It may end in a shell command, so nothing follows it.
    pub(crate) remedy: String,
}

impl NamespaceRefusal {
    /// Examines this machine for the cause of `error`.
    pub(crate) fn diagnose(error: &StartError) -> Self {
        let read_proc =
            |path: &str| fs::read_to_string(format!("/proc/{path}")).unwrap_or_default();
        Self { cause: with_causes(error), remedy: remedy(&obstacles(error, &read_proc)) }
    }
}

/// A setting of the machine that can refuse a step of the sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    MissingSystemCall,
    NamespaceLimit,
    UnprivilegedCloneOff,
    SeccompFilter,
    MaskedProc,
    AppArmorConfinement,
    AppArmorRestriction,
}

impl Obstacle {
    fn remedy(self) -> String {
        match self {
            Self::MissingSystemCall => {
                "A system call is missing: a worker needs Linux 5.10 or later, and a container \
                 runtime that passes its calls on."
            }
            Self::NamespaceLimit => {
                "A limit on namespaces is zero or used up: raise the sysctl \
                 user.max_user_namespaces, or the other user.max_*_namespaces."
            }
            Self::UnprivilegedCloneOff => {
                "Only root may create user namespaces: set the sysctl \
                 kernel.unprivileged_userns_clone to 1."
            }
            Self::SeccompFilter => {
                "The node runs under a seccomp filter, which may refuse namespaces: give Docker or \
                 Podman --security-opt=seccomp=unconfined, or remove RestrictNamespaces= and \
                 SystemCallFilter= from the systemd unit."
            }
            Self::MaskedProc => {
                "Parts of /proc are masked: give Docker --security-opt=systempaths=unconfined or \
                 Podman --security-opt=unmask=ALL, or remove ProtectKernelTunables= and \
                 ProtectKernelLogs= from the systemd unit."
            }
            Self::AppArmorConfinement => {
                "An AppArmor profile confines the node, and may refuse mounts: give Docker or \
                 Podman --security-opt=apparmor=unconfined."
            }
            Self::AppArmorRestriction => {
                let binary = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/BINARY"));
                return format!(
                    "AppArmor allows user namespaces only to programs with a profile. Load one for \
                     this binary, and start it again: {}",
                    apparmor::command_to_allow(&binary)
                );
            }
        }
        .to_owned()
    }
}

fn remedy(obstacles: &[Obstacle]) -> String {
    if obstacles.is_empty() {
        return format!(
            "No setting that the node can see explains this. {MANUAL} lists what the sandbox needs."
        );
    }
    obstacles.iter().map(|obstacle| obstacle.remedy()).collect::<Vec<_>>().join(" ")
}

/// The settings that fit `error`. `read_proc` returns an empty text for a missing file.
fn obstacles(error: &StartError, read_proc: &dyn Fn(&str) -> String) -> Vec<Obstacle> {
    match error {
        StartError::Setup { source, .. } if Errno::from_io_error(source) == Some(Errno::NOSYS) => {
            vec![Obstacle::MissingSystemCall]
        }
        // unshare(2) answers ENOSPC at a limit, which may be that of an outer namespace.
        StartError::Setup { source, .. } if source.kind() == ErrorKind::StorageFull => {
            vec![Obstacle::NamespaceLimit]
        }
        StartError::Setup { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
            restrictions(read_proc)
        }
        // Restrictions can cause these errors too: a masked `/proc` first fails the sandbox's test
        // command (`Trial`), and a seccomp filter can kill the launcher (`Ended`).
        StartError::Trial(_) | StartError::Ended => restrictions(read_proc),
        _ => Vec::new(),
    }
}

/// The restrictions that apply to this process.
fn restrictions(read_proc: &dyn Fn(&str) -> String) -> Vec<Obstacle> {
    let sysctl_is = |name: &str, value: &str| read_proc(&format!("sys/{name}")).trim() == value;
    let status = read_proc("self/status");
    let status_field =
        |name: &str| status.lines().find_map(|it| Some(it.strip_prefix(name)?.trim()));
    let capabilities = status_field("CapEff:").and_then(|bits| u64::from_str_radix(bits, 16).ok());
    let is_unprivileged = capabilities.unwrap_or(0) & CAP_SYS_ADMIN == 0;
    // AppArmor's label is `unconfined`, or `PROFILE (MODE)`.
    let label = read_proc("self/attr/apparmor/current");
    let has_profile = label.contains('(');
    let is_restricted = sysctl_is("kernel/apparmor_restrict_unprivileged_userns", "1");
    let candidates = [
        (Obstacle::NamespaceLimit, sysctl_is("user/max_user_namespaces", "0")),
        (
            Obstacle::UnprivilegedCloneOff,
            is_unprivileged && sysctl_is("kernel/unprivileged_userns_clone", "0"),
        ),
        (Obstacle::SeccompFilter, status_field("Seccomp:") == Some("2")),
        (Obstacle::MaskedProc, masks_proc(&read_proc("self/mountinfo"))),
        (Obstacle::AppArmorConfinement, label.contains("(enforce)")),
        // This one is last, because its remedy ends in a command.
        (Obstacle::AppArmorRestriction, is_unprivileged && is_restricted && !has_profile),
    ];
    candidates.into_iter().filter_map(|(obstacle, applies)| applies.then_some(obstacle)).collect()
}

fn masks_proc(mountinfo: &str) -> bool {
    let mut mount_points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    mount_points.any(|path| path.starts_with("/proc/") && !PROC_MOUNT_POINTS.contains(&path))
}

#[cfg(test)]
mod tests {
    use super::{Obstacle::*, *};

    const UBUNTU: [(&str, &str); 6] = [
        ("sys/user/max_user_namespaces", "63000\n"),
        ("sys/kernel/unprivileged_userns_clone", "1\n"),
        ("sys/kernel/apparmor_restrict_unprivileged_userns", "1\n"),
        ("self/status", "CapEff:\t0000000000000000\nSeccomp:\t0\nSeccomp_filters:\t0\n"),
        ("self/attr/apparmor/current", "unconfined\n"),
        ("self/mountinfo", "25 30 0:23 / /proc rw\n36 25 0:32 / /proc/sys/fs/binfmt_misc rw\n"),
    ];

    fn on_ubuntu(errno: Errno, changed: &[(&str, &str)]) -> Vec<Obstacle> {
        let error = StartError::Setup { what: "map ids".into(), source: errno.into() };
        obstacles(&error, &|path| {
            changed.iter().chain(&UBUNTU).find(|(name, _)| *name == path).unwrap().1.to_owned()
        })
    }

    #[test]
    fn blames_apparmor_only_for_an_unprivileged_program_without_a_profile() {
        assert_eq!(on_ubuntu(Errno::ACCESS, &[]), [AppArmorRestriction]);
        assert_eq!(on_ubuntu(Errno::PERM, &[]), [AppArmorRestriction]);
        for exemption in [
            ("self/status", "CapEff:\t000001ffffffffff\n"),
            ("self/attr/apparmor/current", "buildbuildbuild (unconfined)\n"),
            ("sys/kernel/apparmor_restrict_unprivileged_userns", "0\n"),
        ] {
            assert_eq!(on_ubuntu(Errno::PERM, &[exemption]), []);
        }
    }

    #[test]
    fn names_all_obstacles_of_a_container() {
        let docker = [
            ("self/status", "CapEff:\t00000000a80425fb\nSeccomp:\t2\n"),
            ("self/attr/apparmor/current", "docker-default (enforce)\n"),
            ("self/mountinfo", "25 30 0:23 / /proc rw\n40 25 0:5 /null /proc/kcore rw\n"),
        ];
        assert_eq!(
            on_ubuntu(Errno::PERM, &docker),
            [SeccompFilter, MaskedProc, AppArmorConfinement]
        );
    }

    #[test]
    fn names_the_sysctl_that_refuses() {
        assert_eq!(on_ubuntu(Errno::NOSPC, &[]), [NamespaceLimit]);
        let off = ("sys/kernel/unprivileged_userns_clone", "0\n");
        assert_eq!(on_ubuntu(Errno::PERM, &[off]), [UnprivilegedCloneOff, AppArmorRestriction]);
    }

    #[test]
    fn blames_no_setting_for_a_missing_system_call_or_another_error() {
        assert_eq!(on_ubuntu(Errno::NOSYS, &[]), [MissingSystemCall]);
        assert!(remedy(&on_ubuntu(Errno::INVAL, &[])).starts_with("No setting "));
    }
}
