//! A [`Sandbox`] of plain processes, for Linux and macOS. It isolates nothing: a command can do
//! whatever the worker can. The crate knows nothing of REAPI or storage.
//!
//! - Each command leads a process group. The group is killed when the command ends, times out or is
//!   cancelled, and when the worker dies. A process that has left the group, as a daemon does,
//!   lives on.
//! - `TMPDIR` is the action's own folder, and `DEVELOPER_DIR` and `SDKROOT` follow from Bazel's
//!   variables ([`Xcodes`]).
//! - Of the limits, only that on stdout and stderr is enforced. Of the usage, only the wall time is
//!   measured.

mod process_group;
mod start;
#[cfg(test)]
mod tests;
mod xcode;

use std::{
    ffi::OsString,
    fs::{self, Permissions},
    io::{self, PipeReader},
    os::unix::fs::PermissionsExt as _,
    sync::Arc,
    thread,
};

use bbb_dyn_async::dyn_async;
use bbb_sandbox_api::{
    Capabilities, DEFAULT_SEARCH_PATH, Enforced, Enforcement, Error, Exit, HostUser, Mode, Request,
    Sandbox, SandboxFeatures, Spawned, Staging, User,
};
use tokio::sync::oneshot;

pub use xcode::{Xcode, Xcodes};

/// Runs each command as a child of this process.
#[derive(Debug)]
pub struct ProcessSandbox {
    features: SandboxFeatures,
    xcodes: Arc<Xcodes>,
}

impl ProcessSandbox {
    /// A sandbox whose commands may choose among `xcodes`.
    pub fn new(xcodes: Xcodes) -> Self {
        let not = Enforced::Not;
        let features = SandboxFeatures {
            mode: Mode::None,
            capabilities: Capabilities::NONE,
            staging: Staging::Plain,
            overlay_refused: Some("mounting them requires namespaces".into()),
            input_owner: Err("actions run as the owner of the files".into()),
            action_user: HostUser::Node(rustix::process::geteuid().as_raw()),
            limits: Enforcement { memory: not, processes: not, cpu: not },
            cgroup_version: None,
            forbids_network: false,
            notes: Vec::new(),
        };
        Self { features, xcodes: Arc::new(xcodes) }
    }
}

#[dyn_async]
impl Sandbox for ProcessSandbox {
    async fn run(&self, request: Request) -> Result<Exit, Error> {
        request.check_command()?;
        if request.image.is_some() || request.user != User::DEFAULT {
            return Err(Error::Invalid("an image or another user requires namespaces".into()));
        }
        // Dropping this future closes the pipe, which the thread takes for a cancellation.
        let (cancelled, _cancel_on_drop) = start::pipe().map_err(setup_error("create a pipe"))?;
        let (sender, receiver) = oneshot::channel();
        let xcodes = Arc::clone(&self.xcodes);
        // Not a blocking task of the runtime: those are limited in number, and a command may run
        // for hours.
        thread::Builder::new()
            .name("action".into())
            .spawn(move || sender.send(run(request, &xcodes, &cancelled)).is_ok())
            .map_err(setup_error("start a thread"))?;
        receiver.await.unwrap_or(Err(Error::Lost))
    }

    async fn spawn(&self, _: Request) -> Result<Spawned, Error> {
        Err(Error::Invalid("a persistent worker requires namespaces".into()))
    }

    fn features(&self) -> &SandboxFeatures {
        &self.features
    }
}

/// Completes the environment and runs the command; blocks. The request's guard is dropped after the
/// command's end.
fn run(mut request: Request, xcodes: &Xcodes, cancelled: &PipeReader) -> Result<Exit, Error> {
    fs::set_permissions(&request.temporary, Permissions::from_mode(0o700))
        .map_err(setup_error("make TMPDIR private"))?;
    let derived = xcodes.variables(&request, cancelled)?;
    let has_path = variable(&request, "PATH").is_some();
    let environment = &mut request.environment;
    environment.extend(derived);
    // Of two values the later one counts. Bazel replaces the action's `TMPDIR` in local runs too.
    environment.push(("TMPDIR".into(), request.temporary.clone().into()));
    if !has_path {
        environment.push(("PATH".into(), DEFAULT_SEARCH_PATH.into()));
    }
    process_group::run(&request, cancelled)
}

fn variable<'a>(request: &'a Request, name: &str) -> Option<&'a OsString> {
    request.environment.iter().rev().find(|(known, _)| known == name).map(|(_, value)| value)
}

/// Wraps an I/O error as a setup error, which is displayed as "cannot `what`".
fn setup_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    |source| Error::Setup { what: what.into(), source }
}
