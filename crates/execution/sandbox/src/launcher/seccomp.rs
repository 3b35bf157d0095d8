//! Builds the seccomp filter, once per launcher. It blocks system calls that actions do not need
//! and that have enabled sandbox escapes.
//!
//! The filter is a denylist because actions run arbitrary programs, and namespaces without
//! capabilities already confine them. Blocked calls fail with EPERM. `clone3` fails with ENOSYS: a
//! filter cannot read its flags, and C libraries then fall back to `clone`, whose flags it can
//! read.

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W,
    SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, sock_filter,
};

use super::syscalls::{ABIS, Profile, Verdict, Watched};

/// The bit that marks x32 call numbers, an unused second entry to every system call.
const X32: u32 = 0x4000_0000;

/// Nested namespaces are refused by default: they expose the largest kernel attack surface to an
/// unprivileged process.
const NAMESPACES: u32 = (libc::CLONE_NEWUSER
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWCGROUP) as u32;

// These ioctls exchange the blocks of two files and set no ctime, by which the worker finds changed
// inputs. They are compared without the size of their argument, which depends on the ABI.
const EXT4_IOC_MOVE_EXT: u32 = 0xc000_660f;
const XFS_IOC_SWAPEXT: u32 = 0xc000_586d;
const WITHOUT_SIZE: u32 = 0xc000_ffff;

// Offsets in the kernel's `seccomp_data`; all supported ABIs are little-endian.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;
const SECOND_ARGUMENT: u32 = 24;
const THIRD_ARGUMENT: u32 = 32;

/// Calls from one number on, up to the next segment, that share a verdict.
#[derive(Clone, Copy, Debug)]
struct Segment {
    from: u32,
    verdict: Verdict,
}

/// The filter as a BPF program: a binary search by call number for each ABI, then the verdicts that
/// they share.
///
/// For every action the kernel compiles the program and evaluates it for all numbers, to cache
/// those that are always allowed. The binary search keeps that short.
pub(super) fn filter(profile: Profile) -> Vec<sock_filter> {
    let tables = ABIS.map(|abi| (abi.arch, segments(abi.restricted(profile))));
    // Each ABI takes a comparison, a load and its search. One instruction precedes them all, and
    // one follows.
    let end = tables.iter().map(|(_, segments)| segments.len() + 1).sum::<usize>() + 2;
    let mut program = vec![load(ARCH)];
    for (arch, segments) in &tables {
        program.extend([jump(BPF_JEQ, *arch, 0, segments.len() as u8), load(NUMBER)]);
        search(&mut program, segments, end);
    }
    // The call numbers of any other ABI are unknown.
    program.push(return_value(SECCOMP_RET_KILL_PROCESS));
    // This list starts at `end`. The values of `Verdict` are offsets into it, and must change with
    // it.
    program.extend([
        return_value(SECCOMP_RET_ALLOW),
        refuse(libc::EPERM),
        refuse(libc::ENOSYS),
        // The flags of clone and unshare.
        load(FIRST_ARGUMENT),
        statement(BPF_ALU | BPF_AND | BPF_K, NAMESPACES),
        jump(BPF_JEQ, 0, 1, 0),
        refuse(libc::EPERM),
        return_value(SECCOMP_RET_ALLOW),
        // TIOCSTI types into a terminal, TIOCLINUX into the console.
        load(SECOND_ARGUMENT),
        jump(BPF_JEQ, libc::TIOCSTI as u32, 4, 0),
        jump(BPF_JEQ, libc::TIOCLINUX as u32, 3, 0),
        statement(BPF_ALU | BPF_AND | BPF_K, WITHOUT_SIZE),
        jump(BPF_JEQ, EXT4_IOC_MOVE_EXT, 1, 0),
        jump(BPF_JEQ, XFS_IOC_SWAPEXT, 0, 1),
        refuse(libc::EPERM),
        return_value(SECCOMP_RET_ALLOW),
        // Allow prlimit64 on all but pid 1 (the init), or as a query: both halves of the new-limit
        // pointer are 0.
        load(FIRST_ARGUMENT),
        jump(BPF_JEQ, 1, 0, 5),
        load(THIRD_ARGUMENT),
        jump(BPF_JEQ, 0, 0, 2),
        load(THIRD_ARGUMENT + 4),
        jump(BPF_JEQ, 0, 1, 0),
        refuse(libc::EPERM),
        return_value(SECCOMP_RET_ALLOW),
    ]);
    program
}

/// A further filter, which pauses the wanted calls until its listener has seen them.
pub(super) fn watching_filter(is_wanted: impl Fn(Watched) -> bool) -> Vec<sock_filter> {
    let mut program = Vec::new();
    for abi in ABIS {
        let calls = abi.watched().filter(|(_, call)| is_wanted(*call));
        let mut checks = Vec::new();
        for (number, call) in calls {
            let verdict = pause_if_watched(call);
            checks.push(jump(BPF_JEQ, number, 0, verdict.len() as u8));
            checks.extend(verdict);
        }
        program.extend([
            load(ARCH),
            jump(BPF_JEQ, abi.arch, 0, checks.len() as u8 + 1),
            load(NUMBER),
        ]);
        program.extend(checks);
    }
    program.push(return_value(SECCOMP_RET_ALLOW));
    program
}

/// Of `ioctl` and `fcntl`, only a call that makes stdout or stderr non-blocking is paused.
fn pause_if_watched(call: Watched) -> Vec<sock_filter> {
    let pause = return_value(libc::SECCOMP_RET_USER_NOTIF);
    let (command, flags) = match call {
        // Its flag is behind a pointer.
        Watched::Ioctl => (libc::FIONBIO as u32, jump(BPF_JGE, 0, 0, 1)),
        Watched::Fcntl => (libc::F_SETFL as u32, jump(BPF_JSET, libc::O_NONBLOCK as u32, 0, 1)),
        _ => return vec![pause],
    };
    vec![
        load(FIRST_ARGUMENT),
        jump(BPF_JEQ, libc::STDOUT_FILENO as u32, 1, 0),
        jump(BPF_JEQ, libc::STDERR_FILENO as u32, 0, 5),
        load(SECOND_ARGUMENT),
        jump(BPF_JEQ, command, 0, 3),
        load(THIRD_ARGUMENT),
        flags,
        pause,
        return_value(SECCOMP_RET_ALLOW),
    ]
}

/// Segments that cover all call numbers of an ABI, in order.
fn segments(restricted: impl Iterator<Item = (u32, Verdict)>) -> Vec<Segment> {
    let mut calls: Vec<_> = restricted.collect();
    calls.sort_unstable_by_key(|(call, _)| *call);
    let mut segments = Vec::new();
    let mut next = 0;
    for (from, verdict) in calls {
        if from > next {
            segments.push(Segment { from: next, verdict: Verdict::Allow });
        }
        segments.push(Segment { from, verdict });
        next = from + 1;
    }
    segments.push(Segment { from: next, verdict: Verdict::Allow });
    if cfg!(target_arch = "x86_64") {
        segments.push(Segment { from: X32, verdict: Verdict::Enosys });
    }
    segments.dedup_by_key(|segment| segment.verdict);
    segments
}

/// Appends a binary search over `segments`: one jump fewer than there are segments. `end` is the
/// index of the first verdict. Jump offsets fit a byte because the program has under 256
/// instructions.
fn search(program: &mut Vec<sock_filter>, segments: &[Segment], end: usize) {
    if segments.len() < 2 {
        return;
    }
    let (below, above) = segments.split_at(segments.len() / 2);
    let next = program.len() + 1;
    // A single segment is a jump to its verdict; several are a jump to their own search, at
    // `index`.
    let distance = |part: &[Segment], index: usize| match part {
        [only] => (end + only.verdict as usize - next) as u8,
        _ => (index - next) as u8,
    };
    let yes = distance(above, next + below.len() - 1);
    let no = distance(below, next);
    program.push(jump(BPF_JGE, above[0].from, yes, no));
    search(program, below, end);
    search(program, above, end);
}

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

fn load(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

/// Compares the loaded value with `k`, then skips `yes` instructions if `test` holds, and `no`
/// otherwise.
fn jump(test: u32, k: u32, yes: u8, no: u8) -> sock_filter {
    sock_filter { code: (BPF_JMP | test | BPF_K) as u16, jt: yes, jf: no, k }
}

fn return_value(result: u32) -> sock_filter {
    statement(BPF_RET | BPF_K, result)
}

fn refuse(errno: i32) -> sock_filter {
    return_value(SECCOMP_RET_ERRNO | errno as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets a BPF program as the kernel would.
    fn run(program: &[sock_filter], arch: u32, call: u32, arguments: [u64; 3]) -> u32 {
        let mut at = 0;
        let mut value = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            at += 1;
            let code = u32::from(code);
            let is_met = match code {
                _ if code == BPF_JMP | BPF_JEQ | BPF_K => value == k,
                _ if code == BPF_JMP | BPF_JGE | BPF_K => value >= k,
                _ if code == BPF_LD | BPF_W | BPF_ABS => {
                    value = match k {
                        NUMBER => call,
                        ARCH => arch,
                        FIRST_ARGUMENT.. if k % 4 == 0 => {
                            let index = (k - FIRST_ARGUMENT) / 8;
                            let half = (k - FIRST_ARGUMENT) % 8;
                            (arguments[index as usize] >> (half * 8)) as u32
                        }
                        _ => panic!("loads from {k}"),
                    };
                    continue;
                }
                _ if code == BPF_ALU | BPF_AND | BPF_K => {
                    value &= k;
                    continue;
                }
                _ if code == BPF_RET | BPF_K => return k,
                _ => panic!("code {code}"),
            };
            at += usize::from(if is_met { jt } else { jf });
        }
    }

    #[test]
    fn every_call_gets_its_verdict() {
        check_verdicts(Profile::Strict);
        check_verdicts(Profile::NestedNamespaces);
        check_verdicts(Profile::Containers);
    }

    fn check_verdicts(profile: Profile) {
        let program = filter(profile);
        assert!(program.len() < 256, "{} instructions", program.len());
        let refused = SECCOMP_RET_ERRNO | libc::EPERM as u32;
        let unknown = SECCOMP_RET_ERRNO | libc::ENOSYS as u32;
        for abi in ABIS {
            let plain = |call| run(&program, abi.arch, call, [0; 3]);
            for call in 0..2000 {
                let expected = match abi.restricted(profile).find(|(number, _)| *number == call) {
                    Some((_, Verdict::Refuse)) => refused,
                    Some((_, Verdict::Enosys)) => unknown,
                    _ => SECCOMP_RET_ALLOW,
                };
                assert_eq!(plain(call), expected, "{call} of {abi:?}");
            }
            if cfg!(target_arch = "x86_64") {
                for call in [X32, X32 + 1, X32 + 512, u32::MAX] {
                    assert_eq!(plain(call), unknown, "{call:#x}");
                }
            }
        }
        assert_eq!(run(&program, ABIS[0].arch ^ 1, 0, [0; 3]), SECCOMP_RET_KILL_PROCESS);
    }

    #[test]
    fn filters_clone_ioctl_and_prlimit_by_argument() {
        let program = filter(Profile::Strict);
        let refused = SECCOMP_RET_ERRNO | libc::EPERM as u32;
        let with =
            |call: libc::c_long, arguments| run(&program, ABIS[0].arch, call as u32, arguments);
        for call in [libc::SYS_clone, libc::SYS_unshare] {
            assert_eq!(with(call, [libc::CLONE_NEWUSER as u64, 0, 0]), refused);
            let harmless = (libc::CLONE_VM | libc::SIGCHLD) as u64;
            assert_eq!(with(call, [harmless, 0, 0]), SECCOMP_RET_ALLOW);
        }
        for request in [libc::TIOCSTI, 0x541c, 0xc028_660f, 0xc0c0_586d] {
            assert_eq!(with(libc::SYS_ioctl, [0, request, 0]), refused);
        }
        assert_eq!(with(libc::SYS_ioctl, [0, libc::TCGETS, 0]), SECCOMP_RET_ALLOW);
        for (process, limit, verdict) in [
            (0, 0x7fff_0000_1000, SECCOMP_RET_ALLOW),
            (1, 0, SECCOMP_RET_ALLOW),
            (1, 0x1000, refused),
            (1, 0x1_0000_0000, refused),
            (0x1_0000_0001, 0x1000, refused),
            (7, 0x7fff_0000_1000, SECCOMP_RET_ALLOW),
        ] {
            assert_eq!(
                with(libc::SYS_prlimit64, [process, 0, limit]),
                verdict,
                "{process} {limit:x}"
            );
        }
    }
}
