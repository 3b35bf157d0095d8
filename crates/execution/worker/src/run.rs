//! The third stage: runs the command in the sandbox.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_platform::{Options, names::INPUT_ROOT};
use bbb_reapi::Invalid;
use bbb_sandbox::{
    DEFAULT_MOUNT_POINT, Enforced, Enforcement,
    Error::{OutOfMemory, PossiblyOutOfMemory},
    Exit, Limits, Mode, Probe, Request, Sandbox, Status, Usage,
};
use bbb_scheduler::core::MAX_ATTEMPTS;
use rustix::process::Signal;
use tokio::sync::oneshot;

use crate::{
    cleanup::SharedFolder,
    error::Error,
    renewal::Part,
    scratch::{Excess, Watch, Watched},
    stage::Prepared,
    whole_root,
};

/// Extra time for sandbox setup and teardown beyond the command's timeout.
const SLACK: Duration = Duration::from_secs(60);

/// A finished command.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) prepared: Prepared,
    /// The path at which the command saw the exec root.
    pub(crate) mount_point: PathBuf,
    pub(crate) exit: Exit,
    /// Set if the command wrote more than the available space.
    pub(crate) excess: Option<Excess>,
    /// Set if the machine ran out of memory on the last attempt. The client then gets this error together with the
    /// command's output, which shows what was killed.
    pub(crate) memory_fault: Option<String>,
}

/// The sandbox settings for all commands of a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SandboxPolicy<'a> {
    /// Resource limits per command.
    pub(crate) limits: Limits,
    /// Whether commands get the host's network by default.
    pub(crate) network: bool,
    /// The default mount point of the input root.
    pub(crate) input_root: Option<&'a Path>,
}

impl Prepared {
    /// Runs the command until it exits or writes too much.
    pub(crate) async fn run(
        self,
        sandbox: &dyn Sandbox,
        policy: SandboxPolicy<'_>,
        watch: &Watch,
    ) -> Result<Ran, Error> {
        let probe = sandbox.probe();
        let options = &self.loaded.options;
        let mount_point = mount_point(options, policy.input_root, probe.mode)?;
        let limits = bounded(policy.limits, options, probe.limits);
        let (alive, gone) = oneshot::channel();
        let network = network(options, policy.network, probe)?;
        let mut request = self.request(network, limits, mount_point.clone(), alive);
        if mount_point == Path::new("/") {
            request.uncovered = whole_root::plan(&self.loaded.inputs, &self.loaded.command)?;
        }
        let limit =
            self.loaded.task.submission.timeout.saturating_add(request.grace).saturating_add(SLACK);
        let mut watched = watch.begin(self.folder.path(), Arc::clone(self.folder.claim()));
        let started = SystemTime::now();
        // If the launcher dies, the processes of the action can briefly outlive the run.
        self.folder.set_reusable(false);
        let ran = tokio::select! {
            biased;
            ran = tokio::time::timeout(limit, sandbox.run(request)) => ran,
            // Dropping the sandbox's future kills the command.
            excess = watched.exceeded() => return self.ended(excess, gone, started, mount_point).await,
        };
        match ran {
            Err(_) => Err(Error::Late { phase: "running the command", limit }),
            Ok(Ok(exit)) => {
                // On the host network, the action could have passed open files to other processes.
                self.folder.set_reusable(!network);
                let excess = blame(&exit, &watched).await?;
                Ok(Ran { prepared: self, mount_point, exit, excess, memory_fault: None })
            }
            Ok(Err(ref fault @ (OutOfMemory(ref exit) | PossiblyOutOfMemory(ref exit))))
                if self.loaded.task.attempt as usize >= MAX_ATTEMPTS =>
            {
                let memory_fault = Some(format!("{fault}, on the last of {MAX_ATTEMPTS} attempts"));
                let exit = Exit::clone(exit);
                Ok(Ran { prepared: self, mount_point, exit, excess: None, memory_fault })
            }
            Ok(Err(ref fault @ (OutOfMemory(ref exit) | PossiblyOutOfMemory(ref exit)))) => {
                let peak_bytes =
                    exit.usage.max_rss_bytes.max(exit.usage.peak_memory_bytes.unwrap_or(0));
                Err(Error::OutOfMemory { reason: fault.to_string(), peak_bytes })
            }
            Ok(Err(bbb_sandbox::Error::Invalid(reason))) => {
                Err(Invalid::new("command", reason).into())
            }
            Ok(Err(error)) => Err(Error::fault("run the command", error)),
        }
    }

    fn request(
        &self,
        network: bool,
        limits: Limits,
        mount_point: PathBuf,
        alive: oneshot::Sender<()>,
    ) -> Request {
        let command = &self.loaded.command;
        Request {
            environment: (command.environment.iter())
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            mount_point,
            working_directory: command.working_directory.as_str().into(),
            network,
            timeout: Some(self.loaded.task.submission.timeout),
            limits,
            hold: Some(Arc::new(Hold { _folder: Arc::clone(&self.folder), _alive: alive })),
            ..Request::new(
                command.arguments.iter().map(Into::into).collect(),
                self.root.clone(),
                self.folder.part(Part::Temporary),
                self.folder.part(Part::Stdout),
                self.folder.part(Part::Stderr),
            )
        }
    }

    /// Waits for the end of a command that is being killed for what it wrote.
    async fn ended(
        self,
        excess: Excess,
        gone: oneshot::Receiver<()>,
        started: SystemTime,
        mount_point: PathBuf,
    ) -> Result<Ran, Error> {
        let action = self.loaded.task.submission.key.action;
        tracing::warn!(%action, %excess, "Killing an action that writes too much; if it needs the space, raise --cache_size or free the disk");
        if !excess.is_actions_fault() {
            return Err(match excess.full {
                Some(_) => Error::RanOutOfSpace(excess.to_string()),
                None => Error::Unable(excess.to_string()),
            });
        }
        // The sender is dropped once all processes of the action have exited.
        if tokio::time::timeout(SLACK, gone).await.is_err() {
            return Err(Error::Late { phase: "killing the command", limit: SLACK });
        }
        let wall = started.elapsed().unwrap_or_default();
        let exit = Exit {
            status: Status::Signaled(Signal::KILL.as_raw()),
            timed_out: false,
            out_of_memory: false,
            started,
            usage: Usage { wall, ..Usage::default() },
        };
        Ok(Ran { prepared: self, mount_point, exit, excess: Some(excess), memory_fault: None })
    }
}

/// Held by the sandbox until all processes of the action have exited.
struct Hold {
    _folder: SharedFolder,
    _alive: oneshot::Sender<()>,
}

/// Lowers the worker's `limits` to what the action asks for.
fn bounded(limits: Limits, options: &Options, kept: Enforcement) -> Limits {
    let lower = |limit: Option<u64>, asked: u64| match asked {
        0 => limit,
        _ => Some(limit.map_or(asked, |limit| limit.min(asked))),
    };
    // A per-process memory limit would hit programs that reserve more than they use.
    let memory_bytes = if kept.memory == Enforced::Action { options.limit.memory_bytes } else { 0 };
    let thousandths = lower(limits.cpu_thousandths.map(u64::from), options.limit.millicpus);
    Limits {
        memory_bytes: lower(limits.memory_bytes, memory_bytes),
        cpu_thousandths: thousandths.map(|share| u32::try_from(share).unwrap_or(u32::MAX)),
        shared_memory_bytes: options.shared_memory_bytes,
        ..limits
    }
}

/// Returns what a command wrote if its own writing made it fail.
///
/// # Errors
/// If the disk was full while the command ran. The exit code does not matter: scripts often ignore a failed write.
async fn blame(exit: &Exit, watched: &Watched) -> Result<Option<Excess>, Error> {
    let has_failed = exit.status.code() != 0 && !exit.timed_out;
    match watched.found_full().await? {
        Some(excess) if has_failed && excess.is_actions_fault() => Ok(Some(excess)),
        Some(excess) => Err(Error::RanOutOfSpace(excess.to_string())),
        // A sparse file can be too large without taking any space.
        None if has_failed && is_too_large(exit.status) => {
            Ok(Some(watched.excess().await?).filter(Excess::is_actions_fault))
        }
        None => Ok(None),
    }
}

/// Whether the command was killed for exceeding the file size limit.
pub(crate) fn is_too_large(status: Status) -> bool {
    const XFSZ: i32 = Signal::XFSZ.as_raw();
    // A shell reports a child's fatal signal as 128 plus its number.
    matches!(status, Status::Signaled(XFSZ)) || status == Status::Exited(128 + XFSZ)
}

/// Whether the command gets the host's network: the action's choice, or else the worker's default.
fn network(options: &Options, default: bool, probe: &Probe) -> Result<bool, Error> {
    let unable = |why: &str| Err(Error::Unable(why.to_owned()));
    match options.network {
        Some(true) if probe.forbids_network => unable(
            "worker forbids the network (--platform=network=off), and the action asks for it",
        ),
        Some(false) if probe.mode == Mode::None => unable(
            "worker runs actions without namespaces, so it cannot turn the network off; \
             use --sandbox=namespaces, or remove the action's network property",
        ),
        asked => Ok(asked.unwrap_or(default)),
    }
}

/// The exec root's mount point: the action's choice, or else the worker's default.
fn mount_point(options: &Options, default: Option<&Path>, mode: Mode) -> Result<PathBuf, Error> {
    match options.input_root.as_deref().map(Path::new).or(default) {
        None => Ok(DEFAULT_MOUNT_POINT.into()),
        Some(_) if mode == Mode::None => Err(Error::Unable(format!(
            "worker runs actions without namespaces, so it cannot honour {INPUT_ROOT}"
        ))),
        Some(path) => Ok(path.into()),
    }
}
