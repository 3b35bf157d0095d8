//! The node's handle to a command that has been sent to the launcher.
//!
//! [`crate::Sandbox::run`] waits on the handle itself; [`crate::Sandbox::spawn`] returns it, with pipes to the command.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use rustix::fs::Mode;
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::Error;
use crate::Process;
use crate::control::ControlSocket;
use crate::link::{Link, RunOutcome};
use crate::message::{Ending, OomKill, Pipes};
use crate::{Exit, Status, Usage};

/// A command that a launcher has, and its descendants.
pub(crate) struct Submitted {
    /// Keeps the launcher alive, even after a newer one has replaced it.
    link: Arc<Link>,
    id: u64,
    receiver: oneshot::Receiver<RunOutcome>,
    /// The value from `receiver`, once it has arrived.
    outcome: Option<RunOutcome>,
}

impl Submitted {
    pub(crate) fn new(link: Arc<Link>, id: u64, receiver: oneshot::Receiver<RunOutcome>) -> Self {
        Self { link, id, receiver, outcome: None }
    }

    /// Like [`Process::wait`], but ignores faults of the machine while the command ran.
    pub(crate) async fn wait_unchecked(&mut self) -> Result<Exit, Error> {
        self.ending().await.map(|ending| exit(&ending))
    }

    async fn ending(&mut self) -> Result<Ending, Error> {
        let outcome = match self.outcome.take() {
            Some(outcome) => outcome,
            None => (&mut self.receiver).await.unwrap_or(RunOutcome::Lost),
        };
        match self.outcome.insert(outcome).clone() {
            RunOutcome::Ended(ending) => Ok(ending),
            RunOutcome::Failed { what, code } => {
                Err(Error::Setup { what, source: io::Error::from_raw_os_error(code) })
            }
            RunOutcome::Lost => Err(Error::Lost),
        }
    }
}

#[async_trait]
impl Process for Submitted {
    async fn wait(&mut self) -> Result<Exit, Error> {
        let ending = self.ending().await?;
        check_machine(&ending)?;
        Ok(exit(&ending))
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if self.outcome.is_none() {
            self.link.cancel(self.id);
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
    // The command may run as another host user, and opening `/dev/stdin` or `/dev/stdout` checks the pipe's mode.
    for pipe in [&pipes.stdin, &pipes.stdout] {
        rustix::fs::fchmod(pipe, Mode::from_raw_mode(0o666))?;
    }
    let to_stdin = pipe::Sender::from_owned_fd(OwnedFd::from(to_stdin))?;
    let from_stdout = pipe::Receiver::from_owned_fd(OwnedFd::from(from_stdout))?;
    Ok((to_stdin, from_stdout, to_init, pipes))
}

/// Fails if a fault of the machine may have changed the result, whatever the exit code is.
fn check_machine(ending: &Ending) -> Result<(), Error> {
    if let Some(errno) = ending.stream_error {
        return Err(Error::Stream(io::Error::from_raw_os_error(errno)));
    }
    if let Some(errno) = ending.top_layer_error {
        return Err(Error::TopLayer(io::Error::from_raw_os_error(errno)));
    }
    if ending.has_lost_bridge {
        return Err(Error::BridgeLost);
    }
    match ending.oom_kill {
        Some(OomKill::Machine) => Err(Error::OutOfMemory(Box::new(exit(ending)))),
        Some(OomKill::Unattributed) => Err(Error::PossiblyOutOfMemory(Box::new(exit(ending)))),
        Some(OomKill::OwnLimit) | None => Ok(()),
    }
}

fn exit(ending: &Ending) -> Exit {
    let status = match ending.wait_status {
        status if libc::WIFSIGNALED(status) => Status::Signaled(libc::WTERMSIG(status)),
        status => Status::Exited(libc::WEXITSTATUS(status)),
    };
    Exit {
        status,
        timed_out: ending.timed_out,
        out_of_memory: ending.oom_kill == Some(OomKill::OwnLimit),
        started: SystemTime::UNIX_EPOCH + ending.started,
        usage: Usage {
            wall: ending.wall,
            user: ending.user,
            system: ending.system,
            max_rss_bytes: ending.max_rss_bytes,
            peak_memory_bytes: ending.peak_memory_bytes,
            read_bytes: ending.read_bytes,
            written_bytes: ending.written_bytes,
            minor_faults: ending.minor_faults,
            major_faults: ending.major_faults,
            voluntary_switches: ending.voluntary_switches,
            involuntary_switches: ending.involuntary_switches,
        },
    }
}
