//! The node's handle to a command that has been sent to the launcher.
//!
//! [`crate::Sandbox::run`] waits on the handle itself; [`crate::Sandbox::spawn`] returns it, with
//! pipes to the command.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::SystemTime;

use bbb_dyn_async::dyn_async;
use rustix::fs::Mode;
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::Error;
use crate::Process;
use crate::connection::{ExecutionOutcome, LauncherConnection};
use crate::control::ControlSocket;
use crate::message::{ExitReport, OomKill, Pipes};
use crate::{Exit, Status};

/// A command that has been sent to a launcher. Dropping the handle kills the command and its
/// descendants.
pub(crate) struct Submitted {
    /// Keeps the launcher alive, even after a newer one has replaced it.
    connection: Arc<LauncherConnection>,
    id: u64,
    receiver: oneshot::Receiver<ExecutionOutcome>,
    /// The value from `receiver`, once it has arrived.
    outcome: Option<ExecutionOutcome>,
}

impl Submitted {
    pub(crate) fn new(
        connection: Arc<LauncherConnection>,
        id: u64,
        receiver: oneshot::Receiver<ExecutionOutcome>,
    ) -> Self {
        Self { connection, id, receiver, outcome: None }
    }

    /// Like [`Process::wait`], but ignores faults of the machine while the command ran.
    pub(crate) async fn wait_unchecked(&mut self) -> Result<Exit, Error> {
        self.exit_report().await.map(|exit_report| to_exit(&exit_report))
    }

    async fn exit_report(&mut self) -> Result<ExitReport, Error> {
        let outcome = match self.outcome.take() {
            Some(outcome) => outcome,
            None => (&mut self.receiver).await.unwrap_or(ExecutionOutcome::Lost),
        };
        match self.outcome.insert(outcome).clone() {
            ExecutionOutcome::Ended(exit_report) => Ok(exit_report),
            ExecutionOutcome::Failed { what, code } => {
                Err(Error::Setup { what, source: io::Error::from_raw_os_error(code) })
            }
            ExecutionOutcome::Lost => Err(Error::Lost),
        }
    }
}

#[dyn_async]
impl Process for Submitted {
    async fn wait(&mut self) -> Result<Exit, Error> {
        let exit_report = self.exit_report().await?;
        check_machine_faults(&exit_report)?;
        Ok(to_exit(&exit_report))
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if self.outcome.is_none() {
            self.connection.cancel(self.id);
        }
    }
}

impl std::fmt::Debug for Submitted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Submitted").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Creates the pipes of a spawned command: the node's ends, and the sandbox's.
pub(crate) fn open_pipes() -> io::Result<(pipe::Sender, pipe::Receiver, ControlSocket, Pipes)> {
    let (stdin, to_stdin) = io::pipe()?;
    let (from_stdout, stdout) = io::pipe()?;
    let (to_init, control) = ControlSocket::pair()?;
    let pipes = Pipes { stdin: stdin.into(), stdout: stdout.into(), control };
    // The command may run as another host user, and opening `/dev/stdin` or `/dev/stdout` checks
    // the pipe's mode.
    for pipe in [&pipes.stdin, &pipes.stdout] {
        rustix::fs::fchmod(pipe, Mode::from_raw_mode(0o666))?;
    }
    let to_stdin = pipe::Sender::from_owned_fd(OwnedFd::from(to_stdin))?;
    let from_stdout = pipe::Receiver::from_owned_fd(OwnedFd::from(from_stdout))?;
    Ok((to_stdin, from_stdout, to_init, pipes))
}

/// Fails if a fault of the machine may have changed the result, whatever the exit code is.
fn check_machine_faults(exit_report: &ExitReport) -> Result<(), Error> {
    if let Some(errno) = exit_report.stream_error {
        return Err(Error::Stream(io::Error::from_raw_os_error(errno)));
    }
    if let Some(errno) = exit_report.top_layer_error {
        return Err(Error::TopLayer(io::Error::from_raw_os_error(errno)));
    }
    if exit_report.has_lost_bridge {
        return Err(Error::BridgeLost);
    }
    match exit_report.oom_kill {
        Some(OomKill::Machine) => Err(Error::OutOfMemory(Box::new(to_exit(exit_report)))),
        Some(OomKill::Unattributed) => {
            Err(Error::PossiblyOutOfMemory(Box::new(to_exit(exit_report))))
        }
        Some(OomKill::OwnLimit) | None => Ok(()),
    }
}

pub(crate) fn to_status(wait_status: i32) -> Status {
    if libc::WIFSIGNALED(wait_status) {
        Status::Signaled(libc::WTERMSIG(wait_status))
    } else {
        Status::Exited(libc::WEXITSTATUS(wait_status))
    }
}

fn to_exit(exit_report: &ExitReport) -> Exit {
    Exit {
        status: to_status(exit_report.wait_status),
        timed_out: exit_report.timed_out,
        out_of_memory: exit_report.oom_kill == Some(OomKill::OwnLimit),
        overlay_effect: exit_report.overlay_effect,
        started: SystemTime::UNIX_EPOCH + exit_report.started,
        usage: exit_report.usage.clone(),
    }
}
