//! The system calls that the `seccomp` filters restrict or watch, with their numbers in each ABI.
//!
//! One table serves 64-bit and 32-bit programs, so a call cannot be refused for one and forgotten
//! for the other.

use Verdict::{CheckFlags, CheckIoctl, CheckPrlimit, Enosys, Refuse};

use crate::message::Settings;

/// How the filter treats a call. The value is the offset of the BPF instructions that implement it,
/// in the list that ends `seccomp::filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Allow = 0,
    /// Fails with EPERM.
    Refuse = 1,
    /// Fails with ENOSYS.
    Enosys = 2,
    /// Refused if its flags create a namespace.
    CheckFlags = 3,
    /// Refused if it injects input into a terminal, or changes a file unnoticed.
    CheckIoctl = 8,
    /// Refused if it sets a limit of the init. An action could otherwise deny the init the CPU time
    /// or files that it needs to report the result.
    CheckPrlimit = 16,
}

/// A call that can work differently in an overlay, or make a descriptor non-blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watched {
    Link,
    LinkAt,
    Rename,
    RenameAt,
    RenameAt2,
    /// The call with which a 32-bit program sets up its first thread.
    Start32Bit,
    Ioctl,
    Fcntl,
}

/// Which calls the filter restricts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Profile {
    Strict,
    NestedNamespaces,
    Containers,
}

impl Profile {
    pub(super) const fn of(settings: &Settings) -> Self {
        match settings {
            Settings { containers: true, .. } => Self::Containers,
            Settings { nested_namespaces: true, .. } => Self::NestedNamespaces,
            _ => Self::Strict,
        }
    }
}

/// A system call convention.
#[derive(Clone, Copy, Debug)]
pub(super) struct Abi {
    /// Its `AUDIT_ARCH_*` value.
    pub(super) arch: u32,
    /// Its column in a [`Syscall`].
    column: usize,
}

/// The native ABI, then the 32-bit one that the kernel may also run.
#[cfg(target_arch = "x86_64")]
pub(super) const ABIS: [Abi; 2] =
    [Abi { arch: 0xc000_003e, column: 0 }, Abi { arch: 0x4000_0003, column: 1 }];
#[cfg(target_arch = "aarch64")]
pub(super) const ABIS: [Abi; 2] =
    [Abi { arch: 0xc000_00b7, column: 2 }, Abi { arch: 0x4000_0028, column: 3 }];

impl Abi {
    /// The numbers and verdicts of the restricted calls that this ABI has.
    pub(super) fn restricted(self, profile: Profile) -> impl Iterator<Item = (u32, Verdict)> {
        let calls =
            RESTRICTED.iter().chain(if profile == Profile::Strict { NAMESPACE_CALLS } else { &[] });
        let calls = calls.map(move |(name, verdict, numbers)| {
            // runc does without a keyring only if the kernel seems to have none.
            let seems_absent = profile == Profile::Containers && KEYRING_CALLS.contains(name);
            (numbers[self.column], if seems_absent { Enosys } else { *verdict })
        });
        calls.filter(|(number, _)| *number != NONE)
    }

    /// The numbers of the watched calls that this ABI has.
    pub(super) fn watched(self) -> impl Iterator<Item = (u32, Watched)> {
        let calls = WATCHED.iter().map(move |(_, call, numbers)| (numbers[self.column], *call));
        calls.filter(|(number, _)| *number != NONE)
    }
}

const KEYRING_CALLS: [&str; 3] = ["keyctl", "add_key", "request_key"];

/// The ABI has no such call.
const NONE: u32 = u32::MAX;

/// Name, verdict, and the numbers on x86-64, i386, AArch64 and ARM EABI.
type Syscall<T = Verdict> = (&'static str, T, [u32; 4]);

#[rustfmt::skip]
const WATCHED: &[Syscall<Watched>] = &[
    ("link",            Watched::Link,       [  86,    9, NONE,    9]),
    ("linkat",          Watched::LinkAt,     [ 265,  303,   37,  330]),
    ("rename",          Watched::Rename,     [  82,   38, NONE,   38]),
    ("renameat",        Watched::RenameAt,   [ 264,  302,   38,  329]),
    ("renameat2",       Watched::RenameAt2,  [ 316,  353,  276,  382]),
    // x86-64 only reserves the number. ARM calls it set_tls.
    ("set_thread_area", Watched::Start32Bit, [ 205,  243, NONE, 0xf_0005]),
    ("ioctl",           Watched::Ioctl,      [  16,   54,   29,   54]),
    ("fcntl",           Watched::Fcntl,      [  72,   55,   25,   55]),
];

/// The calls that create and use namespaces. The operator may allow them.
#[rustfmt::skip]
const NAMESPACE_CALLS: &[Syscall] = &[
    ("clone3",            Enosys,       [ 435,  435,  435,  435]),
    ("clone",             CheckFlags,   [  56,  120,  220,  120]),
    ("unshare",           CheckFlags,   [ 272,  310,   97,  337]),
    // Mounts, both interfaces, and changes of root.
    ("mount",             Refuse,       [ 165,   21,   40,   21]),
    ("umount",            Refuse,       [NONE,   22, NONE, NONE]),
    ("umount2",           Refuse,       [ 166,   52,   39,   52]),
    ("pivot_root",        Refuse,       [ 155,  217,   41,  218]),
    ("open_tree",         Refuse,       [ 428,  428,  428,  428]),
    ("move_mount",        Refuse,       [ 429,  429,  429,  429]),
    ("fsopen",            Refuse,       [ 430,  430,  430,  430]),
    ("fsconfig",          Refuse,       [ 431,  431,  431,  431]),
    ("fsmount",           Refuse,       [ 432,  432,  432,  432]),
    ("fspick",            Refuse,       [ 433,  433,  433,  433]),
    ("mount_setattr",     Refuse,       [ 442,  442,  442,  442]),
    ("open_tree_attr",    Refuse,       [ 467,  467,  467,  467]),
    ("setns",             Refuse,       [ 308,  346,  268,  375]),
];

/// The calls that are always restricted.
#[rustfmt::skip]
const RESTRICTED: &[Syscall] = &[
    // Kernel, modules and machine.
    ("kexec_load",        Refuse,       [ 246,  283,  104,  347]),
    ("kexec_file_load",   Refuse,       [ 320, NONE,  294,  401]),
    ("init_module",       Refuse,       [ 175,  128,  105,  128]),
    ("finit_module",      Refuse,       [ 313,  350,  273,  379]),
    ("delete_module",     Refuse,       [ 176,  129,  106,  129]),
    ("reboot",            Refuse,       [ 169,   88,  142,   88]),
    ("swapon",            Refuse,       [ 167,   87,  224,   87]),
    ("swapoff",           Refuse,       [ 168,  115,  225,  115]),
    ("acct",              Refuse,       [ 163,   51,   89,   51]),
    ("quotactl",          Refuse,       [ 179,  131,   60,  131]),
    ("quotactl_fd",       Refuse,       [ 443,  443,  443,  443]),
    ("syslog",            Refuse,       [ 103,  103,  116,  103]),
    ("iopl",              Refuse,       [ 172,  110, NONE, NONE]),
    ("ioperm",            Refuse,       [ 173,  101, NONE, NONE]),
    // The clock. adjtimex and clock_adjtime also read it, and set it only with a capability.
    ("stime",             Refuse,       [NONE,   25, NONE, NONE]),
    ("settimeofday",      Refuse,       [ 164,   79,  170,   79]),
    ("clock_settime",     Refuse,       [ 227,  264,  112,  262]),
    ("clock_settime64",   Refuse,       [NONE,  404, NONE,  404]),
    // Interfaces with a history of vulnerabilities.
    ("bpf",               Refuse,       [ 321,  357,  280,  386]),
    ("perf_event_open",   Refuse,       [ 298,  336,  241,  364]),
    ("userfaultfd",       Refuse,       [ 323,  374,  282,  388]),
    ("io_uring_setup",    Refuse,       [ 425,  425,  425,  425]),
    ("io_uring_enter",    Refuse,       [ 426,  426,  426,  426]),
    ("io_uring_register", Refuse,       [ 427,  427,  427,  427]),
    ("keyctl",            Refuse,       [ 250,  288,  219,  311]),
    ("add_key",           Refuse,       [ 248,  286,  217,  309]),
    ("request_key",       Refuse,       [ 249,  287,  218,  310]),
    ("open_by_handle_at", Refuse,       [ 304,  342,  265,  371]),
    ("vhangup",           Refuse,       [ 153,  111,   58,  111]),
    ("modify_ldt",        Refuse,       [ 154,  123, NONE, NONE]),
    ("uselib",            Refuse,       [ 134,   86, NONE,   86]),
    ("vm86",              Refuse,       [NONE,  166, NONE, NONE]),
    ("vm86old",           Refuse,       [NONE,  113, NONE, NONE]),
    // Harmless with most arguments.
    ("ioctl",             CheckIoctl,   [  16,   54,   29,   54]),
    ("prlimit64",         CheckPrlimit, [ 302,  340,  261,  369]),
];

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    #[test]
    fn numbers_match_the_kernel_headers() {
        /// Calls from this number on are the same in all ABIs. The installed headers may lack the
        /// newest.
        const FIRST_UNIFIED: u32 = 424;
        for (abi, header) in ABIS.into_iter().zip(["asm/unistd_64.h", "asm/unistd_32.h"]) {
            let arguments = ["-E", "-dM", "-include", header, "-xc", "/dev/null"];
            let output = std::process::Command::new("cc").args(arguments).output().unwrap();
            let macros = String::from_utf8(output.stdout).unwrap();
            let restricted = RESTRICTED.iter().chain(NAMESPACE_CALLS).map(|it| (it.0, it.2));
            for (name, numbers) in restricted.chain(WATCHED.iter().map(|it| (it.0, it.2))) {
                let prefix = format!("#define __NR_{name} ");
                match macros.lines().find_map(|line| line.strip_prefix(&prefix)) {
                    Some(number) => assert_eq!(numbers[abi.column].to_string(), number, "{name}"),
                    None => assert!(numbers[abi.column] >= FIRST_UNIFIED, "{name} in {header}"),
                }
            }
        }
    }
}
