//! The init of a [`Session`](crate::Session): starts each command that the node sends, copies its
//! output and reports its end. Processes that a command leaves behind stay children of this init.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, Signal};

use super::call_watch::CallWatch;
use super::command::Command;
use super::process_tree::ProcessTree;
use super::{control, survivors};
use crate::message::{CommandEnd, ControlCall, SessionCommand};
use crate::setup_error::{SetupError, SetupStep, StepContext as _};
use crate::streams::{Stdio, Streams, Truncation};
use crate::{descriptors, sys, wire};

/// The state of a session's init.
struct SessionInit {
    /// The latest command. The next one takes over its sandbox policy.
    command: Command,
    /// Its `main` is the init itself between commands.
    tree: ProcessTree,
    streams: Streams,
    /// Set while a command runs: the socket for its [`CommandEnd`].
    end: Option<File>,
    is_interrupted: bool,
}

/// Serves `socket` until the node closes it. `has_lost_process` is as for [`control::answer`].
pub(super) fn serve(
    command: Command,
    mut socket: UnixStream,
    call_watch: Option<CallWatch>,
    has_lost_process: impl Fn(&Command) -> bool,
) -> Result<(), SetupError> {
    let tree = ProcessTree {
        has_pid_namespace: true,
        main: Pid::INIT,
        main_status: None,
        signals: sys::signal_descriptor()?,
        call_watch,
    };
    let streams = Streams::default();
    let mut init = SessionInit { command, tree, streams, end: None, is_interrupted: false };
    loop {
        let (_, has_call) = init.tree.next_event(&init.streams, Some(socket.as_fd()), None);
        init.follow_command();
        if !has_call {
            continue;
        }
        match control::read_call(&mut socket) {
            Some(ControlCall::Start(next)) => {
                let ([stdout, stderr, end], stdin) =
                    receive_files(&socket, next.has_stdin).during(SetupStep::ReadSocket)?;
                init.end = Some(end);
                if let Err(error) = init.start(*next, [stdout, stderr], stdin) {
                    init.report(&CommandEnd::NotStarted(error.code()));
                }
            }
            Some(ControlCall::Interrupt) => {
                init.is_interrupted = true;
                init.signal_group(Signal::INT);
            }
            Some(ControlCall::EndProcessesExcept(prefix)) => {
                let answer = wire::to_frame(&survivors::end_others(&mut init.tree, &prefix));
                if !answer.is_ok_and(|frame| socket.write_all(&frame).is_ok()) {
                    return Ok(());
                }
            }
            Some(call)
                if control::answer(&mut socket, &call, || has_lost_process(&init.command)) => {}
            _ => return Ok(()),
        }
    }
}

impl SessionInit {
    fn start(
        &mut self,
        next: SessionCommand,
        files: [File; 2],
        stdin: Option<OwnedFd>,
    ) -> Result<(), SetupError> {
        let (streams, stdio) =
            Streams::of_files(files, next.stream_bytes).during(SetupStep::Spawn)?;
        self.replace_streams(streams);
        self.streams.mask(&next.secrets);
        self.is_interrupted = false;
        let stdio = Stdio { stdin, ..stdio };
        self.command.replace(next.arguments, next.environment, next.working_directory, stdio)?;
        self.tree.main = self.command.spawn()?;
        Ok(())
    }

    /// Copies the output, and reports the command's end once it has come.
    fn follow_command(&mut self) {
        self.streams.copy();
        if self.streams.truncation().is_some() {
            self.signal_group(Signal::KILL);
        }
        self.tree.reap();
        let Some(wait_status) = self.tree.main_status.take() else { return };
        if self.is_interrupted {
            // A compiler that went on would write an output of old sources after the next edit.
            self.signal_group(Signal::KILL);
        }
        self.streams.finish();
        self.report(&match self.streams.truncation() {
            None => CommandEnd::Exited(wait_status),
            Some(Truncation::TooLarge) => CommandEnd::Exited(Signal::XFSZ.as_raw()),
            Some(Truncation::Failed(errno)) => CommandEnd::LostOutput(errno),
        });
    }

    fn report(&mut self, ended: &CommandEnd) {
        self.tree.main = Pid::INIT;
        self.replace_streams(Streams::default());
        if let (Some(mut end), Ok(frame)) = (self.end.take(), wire::to_frame(ended)) {
            // Fails only if the node no longer waits.
            let _ = end.write_all(&frame);
        }
    }

    fn replace_streams(&mut self, next: Streams) {
        let earlier = std::mem::replace(&mut self.streams, next);
        self.streams.discard(earlier);
    }

    fn signal_group(&self, signal: Signal) {
        if self.tree.main != Pid::INIT {
            // The group may be empty.
            let _ = rustix::process::kill_process_group(self.tree.main, signal);
        }
    }
}

/// Waits for the descriptors that follow a [`ControlCall::Start`].
fn receive_files(socket: &UnixStream, has_stdin: bool) -> io::Result<([File; 3], Option<OwnedFd>)> {
    let mut readable = [PollFd::new(socket, PollFlags::IN)];
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut readable, None))?;
    let (_, received) = descriptors::receive(socket, &mut [0])?;
    let mut received = received.unwrap_or_default();
    let stdin = received.pop_if(|_| has_stdin);
    let files: [OwnedFd; 3] = received.try_into().map_err(|_| rustix::io::Errno::MFILE)?;
    Ok((files.map(File::from), stdin))
}
