//! Starts the `git` processes of one fetch with resource limits, and kills their process group when
//! the fetch is cancelled.

use std::{
    io,
    os::unix::process::CommandExt as _,
    process::{Child, Command, ExitStatus},
    sync::{Arc, Mutex, MutexGuard},
};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitId, WaitIdOptions, kill_process_group, prlimit, waitid,
};

/// How much address space each process may have.
const MEMORY_BYTES: u64 = 2 << 30;

/// Runs children one at a time, each in its own process group. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Supervisor(Arc<Mutex<ChildState>>);

#[derive(Default)]
enum ChildState {
    #[default]
    Idle,
    Running(Pid),
    /// No further child may start.
    Cancelled,
}

/// On drop, kills the running child and prevents new ones.
pub(super) struct CancelGuard(Supervisor);

/// A running child. Dropping it kills its process group.
pub(super) struct ChildGuard {
    pub(super) child: Child,
    pid: Pid,
    supervisor: Supervisor,
    is_reaped: bool,
}

impl Supervisor {
    pub(super) fn cancel_on_drop(&self) -> CancelGuard {
        CancelGuard(self.clone())
    }

    /// Starts a child that may write files of up to `file_bytes`. Its descendants inherit the
    /// limits.
    pub(super) fn start(&self, command: &mut Command, file_bytes: u64) -> io::Result<ChildGuard> {
        let mut state = self.lock();
        if matches!(*state, ChildState::Cancelled) {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the fetch was cancelled"));
        }
        let child = command.process_group(0).spawn()?;
        let pid = Pid::from_child(&child);
        *state = ChildState::Running(pid);
        drop(state);
        let guard = ChildGuard { child, pid, supervisor: self.clone(), is_reaped: false };
        for (resource, limit) in [(Resource::Fsize, file_bytes), (Resource::As, MEMORY_BYTES)] {
            prlimit(Some(pid), resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
        }
        Ok(guard)
    }

    fn lock(&self) -> MutexGuard<'_, ChildState> {
        bbb_sync::lock(&self.0)
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        if let ChildState::Running(pid) = *state {
            let _ = kill_process_group(pid, Signal::KILL);
        }
        *state = ChildState::Cancelled;
    }
}

impl ChildGuard {
    /// Waits for the child to exit, then kills the rest of its process group.
    pub(super) fn wait(mut self) -> io::Result<ExitStatus> {
        self.reap()
    }

    fn reap(&mut self) -> io::Result<ExitStatus> {
        // Wait without reaping. The zombie keeps its PID reserved, so the kill below cannot hit an
        // unrelated process group.
        while let Err(error) =
            waitid(WaitId::Pid(self.pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)
        {
            if error != rustix::io::Errno::INTR {
                return Err(error.into());
            }
        }
        let mut state = self.supervisor.lock();
        let _ = kill_process_group(self.pid, Signal::KILL);
        if matches!(*state, ChildState::Running(_)) {
            *state = ChildState::Idle;
        }
        self.is_reaped = true;
        self.child.wait()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if !self.is_reaped {
            let _ = kill_process_group(self.pid, Signal::KILL);
            let _ = self.reap();
        }
    }
}
