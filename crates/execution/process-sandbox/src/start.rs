//! Spawns an action's command, and the watchdog that kills it if the worker dies. A program that
//! cannot be run fails its action as in a shell (exit code 126 or 127), unless the machine is at
//! fault.

use std::{
    ffi::{CStr, CString, OsStr},
    io::{self, PipeReader, PipeWriter},
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    path::Path,
    process::{self, Child, Command},
    sync::{Mutex, MutexGuard},
};

use bbb_sandbox_api::{
    Request,
    program::{NOT_FOUND, NOT_RUN, candidates, is_text},
    streams::Stdio,
};
use bbb_sync::lock;
use rustix::{io::Errno, process::Pid};

const SHELL: &str = "/bin/sh";

/// Errors that say nothing about the program, and so must not become the action's exit code.
const MACHINE_FAULTS: [Errno; 6] =
    [Errno::IO, Errno::NOMEM, Errno::NFILE, Errno::MFILE, Errno::AGAIN, Errno::TXTBSY];

/// The outcome of spawning a command.
pub(crate) enum SpawnOutcome {
    /// The command leads a new process group.
    Running(Child),
    /// The action fails with this exit code and this line on its stderr.
    CannotRun(i32, String),
}

/// Held while a process is started or a pipe is created. Until it executes its program, a child has
/// all descriptors of the worker. If one is an input that was open for writing, another command
/// that executes that input meanwhile fails with `ETXTBSY`. Also, macOS marks a new pipe as
/// close-on-exec in a second step, before which a child would inherit it.
pub(crate) fn spawn_lock() -> MutexGuard<'static, ()> {
    static STARTING: Mutex<()> = Mutex::new(());
    lock(&STARTING)
}

/// A pipe that no command inherits.
pub(crate) fn pipe() -> io::Result<(PipeReader, PipeWriter)> {
    let _lock = spawn_lock();
    io::pipe()
}

/// Starts the command of `request` in `folder`.
pub(crate) fn command(request: &Request, folder: &Path, stdio: &Stdio) -> io::Result<SpawnOutcome> {
    if let Err(error) = folder.join(".").metadata() {
        return cannot_run(error, "cannot enter the working directory");
    }
    let name = request.arguments.first().cloned().unwrap_or_default();
    let what = format!("cannot run {}", name.display());
    let mut denied = None;
    for candidate in candidates(&name, &request.environment)? {
        match execute(&candidate, request, folder, stdio) {
            Ok(child) => return Ok(SpawnOutcome::Running(child)),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::NOENT | Errno::NOTDIR) => {}
                Some(Errno::ACCESS) => denied = Some(error),
                _ => return cannot_run(error, &what),
            },
        }
    }
    match denied {
        Some(error) => cannot_run(error, &what),
        None => Ok(SpawnOutcome::CannotRun(
            NOT_FOUND,
            format!("{what}: no such program, or no interpreter for it"),
        )),
    }
}

/// Starts a shell that kills `group` once its stdin is closed, as it is when the worker dies. macOS
/// has no signal for the death of a parent. The shell has a group of its own, so that a signal to
/// the worker's does not end it first.
pub(crate) fn watchdog(group: Pid) -> io::Result<Child> {
    let mut command = Command::new(SHELL);
    command.args(["-c", "read line; kill -s KILL -- -$0", &group.as_raw_nonzero().to_string()]);
    command
        .stdin(process::Stdio::piped())
        .stdout(process::Stdio::null())
        .stderr(process::Stdio::null());
    let _lock = spawn_lock();
    command.env_clear().process_group(0).spawn()
}

/// Executes `program`, through the shell if it is text without `#!`. The path stays relative,
/// because a script sees it.
fn execute(program: &CStr, request: &Request, folder: &Path, stdio: &Stdio) -> io::Result<Child> {
    let program = OsStr::from_bytes(program.to_bytes());
    let spawn = |command: &mut Command| {
        command.args(request.arguments.iter().skip(1)).current_dir(folder).process_group(0);
        command.env_clear().envs(request.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(process::Stdio::null());
        command.stdout(stdio.stdout.try_clone()?).stderr(stdio.stderr.try_clone()?);
        let _lock = spawn_lock();
        command.spawn()
    };
    let path = folder.join(program);
    // Saves starting a process for each entry of `PATH`.
    path.metadata()?;
    match spawn(Command::new(program).arg0(request.arguments.first().map_or(program, |it| it))) {
        Err(error)
            if Errno::from_io_error(&error) == Some(Errno::NOEXEC)
                && is_text(&CString::new(path.as_os_str().as_bytes())?) =>
        {
            spawn(Command::new(SHELL).arg("--").arg(program))
        }
        spawned => spawned,
    }
}

fn cannot_run(error: io::Error, what: &str) -> io::Result<SpawnOutcome> {
    match Errno::from_io_error(&error) {
        Some(errno) if !MACHINE_FAULTS.contains(&errno) => {
            Ok(SpawnOutcome::CannotRun(NOT_RUN, format!("{what}: {error}")))
        }
        _ => Err(error),
    }
}
