//! Runs one command in a process group, copies its output, and kills the group. All functions
//! block.

use std::{
    io::{self, PipeReader},
    os::unix::process::ExitStatusExt as _,
    process::Child,
    thread,
    time::{Duration, Instant, SystemTime},
};

use bbb_sandbox_api::{
    Error, ExecRoot, Exit, Request, Status, Usage,
    streams::{OpenStreamError, Streams, Truncation},
};
use rustix::{
    event::{PollFd, PollFlags},
    io::Errno,
    process::{Pid, Signal, WaitId, WaitIdOptions, WaitOptions},
};

use crate::{
    setup_error,
    start::{self, SpawnOutcome},
};

/// The interval at which a killed group is polled.
const KILL_INTERVAL: Duration = Duration::from_millis(2);

/// The interval at which a stopped command is polled.
const STOPPED_INTERVAL: Duration = Duration::from_millis(100);

/// How long killed processes may take to exit. Shorter than the worker's own wait for a sandbox, so
/// that this more specific error is reported.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest single wait. On macOS, `poll` takes no more than 24 days.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// How much of an error message goes to stderr. It must fit into the smallest pipe, which nothing
/// reads meanwhile.
const MAX_MESSAGE_BYTES: usize = 500;

/// Why a wait has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitOutcome {
    Exited,
    TimedOut,
    /// The caller has gone, or output was lost.
    Aborted,
}

/// Runs the command with exactly the environment of `request`. Kills it once `cancelled` is
/// readable.
pub(crate) fn run(request: &Request, cancelled: &PipeReader) -> Result<Exit, Error> {
    let ExecRoot::Plain(root) = &request.root else {
        return Err(Error::Invalid("overlays require namespaces".into()));
    };
    let lock = start::spawn_lock();
    let opened = Streams::open(&request.stdout, &request.stderr, request.limits.stream_bytes);
    drop(lock);
    let (mut streams, stdio) = opened.map_err(|OpenStreamError { path, source }| {
        setup_error(format!("open {}", path.display()))(source)
    })?;
    streams.mask(&request.secrets);
    let started = SystemTime::now();
    let began = Instant::now();
    let command = start::command(request, &root.join(&request.working_directory), &stdio);
    let (mut status, timed_out) = match command.map_err(setup_error("spawn the command"))? {
        SpawnOutcome::Running(child) => supervise(child, request, &mut streams, cancelled)
            .map_err(setup_error("supervise the command"))?,
        SpawnOutcome::CannotRun(code, why) => {
            let why = &why[..why.floor_char_boundary(MAX_MESSAGE_BYTES)];
            let _ = rustix::io::write(&stdio.stderr, format!("bbb: {why}\n").as_bytes());
            (Status::Exited(code), false)
        }
    };
    let usage = Usage { wall: began.elapsed(), ..Usage::default() };
    streams.finish();
    match streams.truncation() {
        Some(Truncation::Failed(errno)) => {
            return Err(Error::Stream(io::Error::from_raw_os_error(errno)));
        }
        Some(Truncation::TooLarge) => status = Status::Signaled(Signal::XFSZ.as_raw()),
        None => {}
    }
    Ok(Exit { status, timed_out, out_of_memory: false, overlay_effect: None, started, usage })
}

/// Returns the status of `leader` and whether it timed out. Its group is gone afterwards, also
/// after an error.
fn supervise(
    mut leader: Child,
    request: &Request,
    streams: &mut Streams,
    cancelled: &PipeReader,
) -> io::Result<(Status, bool)> {
    let group = Pid::from_child(&leader);
    let mut watchdog = None;
    let timed_out = thread::scope(|scope| {
        let mut watch = || {
            // The watchdog is a process that kills the group if the worker dies.
            watchdog = Some(start::watchdog(group)?);
            let (exited, running) = start::pipe()?;
            thread::Builder::new().name("action-exit".into()).spawn_scoped(scope, move || {
                wait_for_exit(group);
                drop(running);
            })?;
            let timed_out =
                wait(streams, &exited, cancelled, request.timeout)? == WaitOutcome::TimedOut;
            if timed_out {
                let _ = rustix::process::kill_process_group(group, Signal::TERM);
                wait(streams, &exited, cancelled, Some(request.grace))?;
            }
            io::Result::Ok(timed_out)
        };
        let timed_out = watch();
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
        // The leader may have joined another group.
        let _ = leader.kill();
        timed_out
    });
    if let Some(mut watchdog) = watchdog {
        let _ = watchdog.kill();
        let _ = watchdog.wait();
    }
    let status = leader.wait();
    wait_until_gone(group)?;
    let status = status?;
    let exited = || Status::Exited(status.code().unwrap_or(1));
    Ok((status.signal().map_or_else(exited, Status::Signaled), timed_out?))
}

/// Waits until the group's `leader` has exited. Does not reap it, so that no other process can get
/// the id of its group.
fn wait_for_exit(leader: Pid) {
    loop {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        match rustix::process::waitid(WaitId::Pid(leader), options) {
            Err(Errno::INTR) => {}
            // macOS also reports a process that was stopped.
            Ok(Some(status)) if status.stopped() => thread::sleep(STOPPED_INTERVAL),
            _ => return,
        }
    }
}

/// Copies `streams` until one of the two pipes is closed or `limit` has passed.
fn wait(
    streams: &mut Streams,
    exited: &PipeReader,
    cancelled: &PipeReader,
    limit: Option<Duration>,
) -> io::Result<WaitOutcome> {
    let began = Instant::now();
    loop {
        let remaining = limit.map_or(MAX_WAIT, |limit| limit.saturating_sub(began.elapsed()));
        let mut events =
            vec![PollFd::new(exited, PollFlags::IN), PollFd::new(cancelled, PollFlags::IN)];
        events.extend(streams.events());
        let timeout = remaining.min(MAX_WAIT).try_into().ok();
        match rustix::event::poll(&mut events, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let [has_exited, is_cancelled] = [0, 1].map(|index| !events[index].revents().is_empty());
        streams.copy();
        if has_exited {
            return Ok(WaitOutcome::Exited);
        } else if is_cancelled || streams.truncation().is_some() {
            return Ok(WaitOutcome::Aborted);
        } else if remaining.is_zero() {
            return Ok(WaitOutcome::TimedOut);
        }
    }
}

/// Repeats the kill, for processes that were forked meanwhile, until the group is empty.
fn wait_until_gone(group: Pid) -> io::Result<()> {
    let began = Instant::now();
    // For a group that has only zombies, macOS answers `EPERM`.
    while rustix::process::kill_process_group(group, Signal::KILL).is_ok() {
        // As the first process of a container, the worker inherits the orphans.
        while let Ok(Some(_)) = rustix::process::waitpgid(group, WaitOptions::NOHANG) {}
        if began.elapsed() > KILL_TIMEOUT {
            return Err(io::Error::other(format!(
                "its processes remain {KILL_TIMEOUT:?} after SIGKILL; a container needs an init that reaps them"
            )));
        }
        thread::sleep(KILL_INTERVAL);
    }
    Ok(())
}
