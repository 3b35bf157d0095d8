//! The init's end of the socket behind [`crate::Control`]. At the node's request it suspends or
//! resumes a spawned command, such as a persistent worker, or reads its resource usage from
//! `/proc`.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::open_folders;
use crate::message::ControlCall;
use crate::{OpenFolders, UsageSample};
use crate::{sys, wire};

/// The unit of times in `/proc/PID/stat` (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);
pub(super) const INIT_PID: u32 = 1;

/// The next call. `None` if the node has closed the socket.
pub(super) fn read_call(socket: &mut UnixStream) -> Option<ControlCall> {
    wire::from_body(&wire::read_body(socket).ok()??).ok()
}

/// Answers one call. Returns false if the node has closed the socket. `has_lost_process` tells
/// whether the OOM killer may have hit the command.
pub(super) fn answer(
    socket: &mut UnixStream,
    call: &ControlCall,
    has_lost_process: impl FnOnce() -> bool,
) -> bool {
    let reply = match call {
        // `session` handles these.
        ControlCall::Start(_) | ControlCall::Interrupt | ControlCall::EndProcessesExcept(_) => {
            return false;
        }
        ControlCall::Suspend => {
            sys::signal_all_processes(libc::SIGSTOP);
            let mut open = OpenFolders::default();
            command_processes().for_each(|process| open_folders::add(&mut open, &process));
            wire::to_frame(&open)
        }
        ControlCall::Resume => {
            sys::signal_all_processes(libc::SIGCONT);
            wire::to_frame(&())
        }
        ControlCall::Measure => {
            wire::to_frame(&UsageSample { has_lost_process: has_lost_process(), ..measure() })
        }
        ControlCall::IdleContextSwitches => wire::to_frame(&idle_context_switches()),
    };
    reply.is_ok_and(|frame| socket.write_all(&frame).is_ok())
}

/// Sums up the processes of this pid namespace, without the init. One that exits meanwhile is left
/// out.
fn measure() -> UsageSample {
    let mut sum = UsageSample::default();
    for (pid, process) in pid_entries(Path::new("/proc")) {
        let [user, system, childrens_user, childrens_system] = cpu_times(&read(&process, "stat"));
        sum.user += childrens_user;
        sum.system += childrens_system;
        if pid != INIT_PID {
            sum.user += user;
            sum.system += system;
            sum.resident_bytes += size_bytes(&read(&process, "status"), "VmRSS:").unwrap_or(0);
        }
    }
    sum
}

/// The anonymous memory of the command's processes. A page that several share counts once.
pub(super) fn anonymous_bytes() -> u64 {
    let of = |process: PathBuf| size_bytes(&read(&process, "smaps_rollup"), "Pss_Anon:");
    command_processes().filter_map(of).sum()
}

/// The context switches of all the command's threads, or `None` if one is active. The node takes
/// two equal sums as proof that the command is idle.
fn idle_context_switches() -> Option<u64> {
    let threads = command_processes().flat_map(|process| pid_entries(&process.join("task")));
    threads.map(|(_, thread)| context_switches_if_idle(&read(&thread, "status"))).sum()
}

/// The context switches in a thread's `status`. `None` unless that shows a thread that sleeps, is
/// stopped or has exited.
fn context_switches_if_idle(status: &str) -> Option<u64> {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    field("State:").filter(|state| state.starts_with(['S', 'T', 'Z']))?;
    let counts = ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"];
    counts.into_iter().map(|name| field(name)?.parse::<u64>().ok()).sum()
}

fn command_processes() -> impl Iterator<Item = PathBuf> {
    pid_entries(Path::new("/proc")).filter(|(pid, _)| *pid != INIT_PID).map(|(_, process)| process)
}

/// The processes or threads in a folder of `/proc`.
pub(super) fn pid_entries(folder: &Path) -> impl Iterator<Item = (u32, PathBuf)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

pub(super) fn read(process: &Path, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(process.join(name)).unwrap_or_default()).into_owned()
}

/// The fields 14 to 17 of `/proc/PID/stat`. The second field is a name in parentheses, and may
/// contain anything.
fn cpu_times(stat: &str) -> [Duration; 4] {
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().skip(11);
    [(); 4].map(|()| TICK * fields.next().and_then(|ticks| ticks.parse().ok()).unwrap_or(0))
}

fn size_bytes(fields: &str, name: &str) -> Option<u64> {
    let size = fields.lines().find_map(|line| line.strip_prefix(name))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_does_not_shift_the_fields() {
        let stat = "7 (a) 1 (b) S 1 7 1 0 -1 4194304 90 0 0 0 11 12 13 14 20 0 1 0";
        assert_eq!(cpu_times(stat), [110, 120, 130, 140].map(Duration::from_millis));
        assert_eq!(cpu_times(""), [Duration::ZERO; 4]);
        assert_eq!(size_bytes("Name:\tVmRSS: 1 kB\nVmRSS:\t    12 kB\n", "VmRSS:"), Some(12 << 10));
    }

    #[test]
    fn only_a_thread_that_is_seen_to_sleep_rests() {
        let counts = "voluntary_ctxt_switches:\t3\nnonvoluntary_ctxt_switches:\t4\n";
        let of = |state| {
            context_switches_if_idle(&format!("Name:\tState: S\nState:\t{state}\n{counts}"))
        };
        assert_eq!(["S (sleeping)", "T (stopped)", "Z (zombie)"].map(of), [Some(7); 3]);
        assert_eq!(["R (running)", "D (disk sleep)", "I (idle)"].map(of), [None; 3]);
        assert_eq!(context_switches_if_idle(""), None);
    }
}
