//! Signals, reaps and waits for the descendants of an init, an action's first process. Used by
//! `init` and the launcher.

use std::fs;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions};

use super::call_watch::CallWatch;
use crate::streams::Streams;
use crate::sys;

/// The interval at which the kill is repeated, to catch processes forked meanwhile.
const KILL_INTERVAL: Duration = Duration::from_millis(5);

/// All descendants of this process, which is the reaper of their orphans.
pub(crate) struct ProcessTree {
    /// Whether this process is pid 1 of a namespace, so that `kill(-1)` reaches exactly its
    /// descendants.
    pub(crate) has_pid_namespace: bool,
    /// The command's own process and, once it has ended, its wait status.
    pub(crate) main: Pid,
    pub(crate) main_status: Option<i32>,
    /// Readable while one of [`sys::WATCHED_SIGNALS`] is pending.
    pub(crate) signals: OwnedFd,
    /// Its paused calls are handled during every wait.
    pub(crate) call_watch: Option<CallWatch>,
}

impl ProcessTree {
    /// Reaps exited children. Returns whether any child is left.
    pub(crate) fn reap(&mut self) -> bool {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    if pid == self.main {
                        self.main_status = Some(status.as_raw());
                    }
                }
                Ok(None) => return true,
                Err(Errno::INTR) => {}
                Err(_) => return false,
            }
        }
    }

    /// Whether the command has ended, or will have to run again anyway.
    pub(crate) fn is_decided(&self) -> bool {
        self.main_status.is_some()
            || self.call_watch.as_ref().is_some_and(CallWatch::has_seen_overlay_effect)
    }

    /// Sends `signal` to every process of the tree.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.has_pid_namespace {
            sys::signal_all_processes(signal.as_raw());
        } else {
            signal_descendants(rustix::process::getpid(), signal);
        }
    }

    /// Kills every process of the tree and returns when all are gone.
    pub(crate) fn kill(&mut self) {
        while self.reap() {
            self.signal(Signal::KILL);
            if self.reap() {
                sys::wait_signal(Some(KILL_INTERVAL));
            }
        }
    }

    /// Copies `streams` until `done` holds, the tree is empty, `control` is readable or the
    /// deadline `until` has passed.
    pub(crate) fn wait(
        &mut self,
        streams: &mut Streams,
        control: Option<BorrowedFd<'_>>,
        until: Option<Instant>,
        done: impl Fn(&Self) -> bool,
    ) -> WaitOutcome {
        loop {
            if !self.reap() || done(self) {
                return WaitOutcome::Done;
            }
            let remaining = until.map(|until| until.saturating_duration_since(Instant::now()));
            if remaining == Some(Duration::ZERO) {
                return WaitOutcome::TimedOut;
            }
            let (signal, has_control_call) = self.next_event(streams, control, remaining);
            // Inside a pid namespace the action itself can send SIGTERM, so the launcher cancels
            // with SIGKILL there.
            if signal == Some(libc::SIGTERM) && !self.has_pid_namespace {
                return WaitOutcome::Cancelled;
            }
            streams.copy();
            if streams.truncation().is_some() {
                return WaitOutcome::Truncated;
            }
            if has_control_call {
                return WaitOutcome::ControlCall;
            }
        }
    }

    /// Sleeps until there is output, a signal or a call, for at most `timeout`. Returns the signal,
    /// and whether there is a call.
    pub(super) fn next_event(
        &mut self,
        streams: &Streams,
        control: Option<BorrowedFd<'_>>,
        timeout: Option<Duration>,
    ) -> (Option<i32>, bool) {
        let mut events = vec![PollFd::new(&self.signals, PollFlags::IN)];
        events.extend(control.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)));
        events.extend(streams.events());
        events.extend(self.call_watch.iter().map(|watch| PollFd::new(watch, PollFlags::IN)));
        let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
        // After an error no event is set.
        let _ = rustix::event::poll(&mut events, timeout.as_ref());
        let is_ready = |index: usize| !events[index].revents().is_empty();
        let signal = is_ready(0).then(|| sys::wait_signal(Some(Duration::ZERO))).flatten();
        let has_control_call = control.is_some() && is_ready(1);
        if is_ready(events.len() - 1)
            && let Some(watch) = &mut self.call_watch
        {
            watch.handle_call(streams);
        }
        (signal, has_control_call)
    }
}

/// Why [`ProcessTree::wait`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    /// The condition holds, or no process is left.
    Done,
    /// The deadline has passed.
    TimedOut,
    /// The launcher cancelled the action.
    Cancelled,
    /// Output was lost, so running on is pointless.
    Truncated,
    /// The node has sent a call on the control socket, for example to suspend a persistent worker.
    ControlCall,
}

/// Sends `signal` to all descendants of `ancestor`, parents first. Before a SIGKILL, stops each
/// process so that it cannot fork.
pub(crate) fn signal_descendants(ancestor: Pid, signal: Signal) {
    let mut pending = children(ancestor);
    while let Some(pid) = pending.pop() {
        if signal == Signal::KILL {
            let _ = rustix::process::kill_process(pid, Signal::STOP);
        }
        pending.extend(children(pid));
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// The children of a process, of all its threads.
pub(crate) fn children(parent: Pid) -> Vec<Pid> {
    let tasks = format!("/proc/{}/task", parent.as_raw_nonzero());
    let Ok(tasks) = fs::read_dir(tasks) else { return Vec::new() };
    tasks
        .filter_map(|task| fs::read_to_string(task.ok()?.path().join("children")).ok())
        .flat_map(|list| {
            list.split_ascii_whitespace()
                .filter_map(|pid| pid.parse().ok().and_then(Pid::from_raw))
                .collect::<Vec<_>>()
        })
        .collect()
}
