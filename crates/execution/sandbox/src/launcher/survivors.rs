//! Ends most processes of a session, and reports what else its commands have left in the kernel.
//! Runs in the session's init.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::control::{INIT_PID, pid_entries, read};
use super::process_tree::ProcessTree;
use crate::{Survivors, sys};

/// A process that is no child of the init ends without a signal to it.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// See [`crate::Session::end_processes_except`].
pub(super) fn end_others(tree: &mut ProcessTree, prefix: &str) -> Survivors {
    loop {
        tree.reap();
        let mut command_lines = Vec::new();
        let mut is_done = true;
        for (pid, process) in pid_entries(Path::new("/proc")).filter(|(pid, _)| *pid != INIT_PID) {
            let command_line = read(&process, "cmdline");
            if command_line.starts_with(prefix) {
                command_lines.push(command_line.split('\0').map(str::to_owned).collect());
            } else if !has_ended(&process) {
                is_done = false;
                // It may have ended meanwhile.
                let kill = |pid| rustix::process::kill_process(pid, Signal::KILL);
                let _ = Pid::from_raw(pid.cast_signed()).map(kill);
            }
        }
        if is_done {
            return Survivors { command_lines, has_shared_memory: has_shared_memory() };
        }
        sys::wait_signal(Some(LOOK_EVERY));
    }
}

/// The child of a suspended survivor stays as a zombie.
fn has_ended(process: &Path) -> bool {
    let status = read(process, "status");
    status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")
}

fn has_shared_memory() -> bool {
    // Each table begins with a line of headings.
    let has_rows = |table| read(Path::new("/proc/sysvipc"), table).lines().count() > 1;
    ["shm", "sem", "msg"].into_iter().any(has_rows)
        || fs::read_dir("/dev/shm").is_ok_and(|mut files| files.next().is_some())
}
