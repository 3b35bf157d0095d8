//! The init's end of the socket behind [`crate::Control`]: answers the node's calls about a spawned command.

use std::fs;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::exchange::Frame;
use super::template::Template;
use crate::control::Sample;
use crate::fault::Fault;
use crate::message::{ControlCall, ControlReply};
use crate::{sys, wire};

/// The unit of times in `/proc/PID/stat` (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

/// The socket, and the frame that the calls change.
pub(super) struct Control<'a> {
    pub(super) socket: UnixStream,
    pub(super) frame: Frame,
    pub(super) template: &'a Template,
}

impl Control<'_> {
    /// Answers one call. Returns false if the node has closed the socket.
    pub(super) fn answer(&mut self, has_lost_process: impl FnOnce() -> bool) -> bool {
        let Ok(Some(body)) = wire::read_body(&mut self.socket) else { return false };
        let Ok(call) = wire::from_body(&body) else { return false };
        let reply = match self.obey(call) {
            Ok(()) => {
                ControlReply::Done(Sample { has_lost_process: has_lost_process(), ..measure() })
            }
            Err(fault) => ControlReply::Failed { what: fault.what(), code: fault.code() },
        };
        wire::to_frame(&reply).is_ok_and(|frame| self.socket.write_all(&frame).is_ok())
    }

    fn obey(&mut self, call: ControlCall) -> Result<(), Fault> {
        match call {
            ControlCall::Measure => {}
            ControlCall::Attach(root) => {
                self.frame.attach(&root, self.template)?;
                sys::kill_everyone(libc::SIGCONT);
            }
            ControlCall::Detach => {
                sys::kill_everyone(libc::SIGSTOP);
                self.frame.detach()?;
            }
        }
        Ok(())
    }
}

impl AsFd for Control<'_> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Sums up the processes of this pid namespace, without the init. One that exits meanwhile is left out.
fn measure() -> Sample {
    let mut sum = Sample::default();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok())
        else {
            continue;
        };
        let read = |name| {
            String::from_utf8_lossy(&fs::read(process.path().join(name)).unwrap_or_default())
                .into_owned()
        };
        let [user, system, childrens_user, childrens_system] = times(&read("stat"));
        sum.user += childrens_user;
        sum.system += childrens_system;
        if pid != 1 {
            sum.user += user;
            sum.system += system;
            sum.resident_bytes += resident_bytes(&read("status")).unwrap_or(0);
        }
    }
    sum
}

/// The fields 14 to 17 of `/proc/PID/stat`. The second field is a name in parentheses, and may contain anything.
fn times(stat: &str) -> [Duration; 4] {
    let mut fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().skip(11);
    [(); 4].map(|()| TICK * fields.next().and_then(|ticks| ticks.parse().ok()).unwrap_or(0))
}

fn resident_bytes(status: &str) -> Option<u64> {
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(size.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_does_not_shift_the_fields() {
        let stat = "7 (a) 1 (b) S 1 7 1 0 -1 4194304 90 0 0 0 11 12 13 14 20 0 1 0";
        assert_eq!(times(stat), [110, 120, 130, 140].map(Duration::from_millis));
        assert_eq!(times(""), [Duration::ZERO; 4]);
        assert_eq!(resident_bytes("Name:\tVmRSS: 1 kB\nVmRSS:\t    12 kB\n"), Some(12 << 10));
    }
}
