//! Lets the hostile commands make system calls by name, and fail if they cannot make their attempt.

macro_rules! numbers {
    ($($name:ident)*) => { [$((stringify!($name), libc::$name)),*] };
}

/// Shell code for the start of each command. It defines:
/// - `need PROGRAM...`, which ends the command if one is absent;
/// - `attempt PERL`, which prints `done` once the code has run to its end;
/// - `linger PERL`, which does the same, and leaves its process behind.
///
/// That code has `call(NAME, ARGUMENT...)`, and `%number` with the calls of this architecture.
pub(super) fn prelude() -> String {
    let everywhere = numbers!(
        SYS_acct SYS_add_key SYS_bpf SYS_clock_settime SYS_clone SYS_clone3 SYS_delete_module
        SYS_finit_module SYS_fsmount SYS_fsopen SYS_fspick SYS_init_module SYS_inotify_init1
        SYS_io_uring_enter SYS_io_uring_register SYS_io_uring_setup SYS_kcmp SYS_kexec_load
        SYS_keyctl SYS_memfd_create SYS_mount SYS_mount_setattr SYS_move_mount
        SYS_open_by_handle_at SYS_open_tree SYS_perf_event_open SYS_pidfd_getfd SYS_pidfd_open
        SYS_pipe2 SYS_pivot_root SYS_prctl SYS_prlimit64 SYS_process_vm_readv
        SYS_process_vm_writev SYS_ptrace SYS_quotactl SYS_quotactl_fd SYS_reboot SYS_request_key
        SYS_setns SYS_settimeofday SYS_setxattr SYS_swapoff SYS_swapon SYS_syslog SYS_umount2
        SYS_unshare SYS_userfaultfd SYS_vhangup
    );
    let numbers = everywhere.into_iter().chain([("SYS_open_tree_attr", 467)]);
    #[cfg(target_arch = "x86_64")]
    let numbers = numbers.chain(numbers!(SYS_iopl SYS_ioperm SYS_modify_ldt SYS_uselib));
    let numbers: Vec<_> = numbers.map(|(name, it)| format!("{} => {it}", &name[4..])).collect();
    format!("numbers='{}'\n{FUNCTIONS}", numbers.join(", "))
}

/// `call` copies its arguments, because Perl's `syscall` dies if a string is a literal.
const FUNCTIONS: &str = r#"PATH=$PATH:/usr/sbin:/sbin
need() { for program; do command -v "$program" >/dev/null || { echo "no $program"; exit 127; }; done; }
attempt() {
    perl -e "%number = ($numbers);" -e '$| = 1;
        sub call { my ($name, @rest) = @_; syscall($number{$name} // die("no call $name"), @rest) }' \
        -e "$1" -e '; print "done\n";' -e "${2-};"
}
linger() { mkfifo ready; attempt "$1" 'sleep 1000' >ready & head -n 1 ready; }
"#;
