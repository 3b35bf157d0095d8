//! The third stage: runs the command of a staged action. [`CommandRunner`] is its interface.

pub(crate) mod devices;
pub(crate) mod idle_memory;
pub(crate) mod input_layer;
pub(crate) mod persistent;
mod root_mount;
pub(crate) mod sandbox_cache;
pub(crate) mod sandbox_config;
pub(crate) mod shortage;
mod staging_limits;
pub(crate) mod tools;

use std::{
    any::Any,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_reads::Recording;
use bbb_reapi::Invalid;
use bbb_sandbox_api::{
    Error::{OutOfMemory, PossiblyOutOfMemory, Stream},
    Exit, Limits, Network, Request, Sandbox, Status, Usage,
};
use bbb_staging::StagedInputs;
use bbb_store::MadeWith;
use rustix::process::Signal;
use tokio::sync::oneshot;

use self::{
    devices::DeviceGrant, sandbox_cache::CacheGuard, sandbox_config::SandboxConfig,
    shortage::Shortage,
};
use crate::{
    coordinator::PersistentExecution,
    error::Error,
    folder::{
        parts::FolderPart,
        reclaim::Reclaimer,
        scratch::{DiskExcess, DiskMonitor},
    },
    note::Note,
    settings::Settings,
    stage::prepared::PreparedAction,
};

/// Extra time for sandbox setup and teardown beyond the command's timeout.
pub const SANDBOX_GRACE: Duration = Duration::from_secs(60);

/// Stdout and stderr may each take 1/N of the store, and at most this many bytes.
const STREAM_SHARE: u64 = 4;
const MAX_STREAM_BYTES: u64 = 1 << 30;

/// Runs commands, either directly or by wrapping another runner to which it leaves some of them.
#[dyn_async]
pub trait CommandRunner: Send + Sync + 'static {
    /// Runs the command of `prepared` while the task has a slot, and enforces the action's timeout.
    ///
    /// On success the outputs are in [`PreparedAction::root`], and no process can still write
    /// there. Dropping the future stops the command.
    ///
    /// # Errors
    /// If the command could not be run, or a fault of the machine may have changed its result. A
    /// command that fails is no error.
    async fn run(&self, prepared: PreparedAction) -> Result<FinishedCommand, Error>;
}

/// A finished command.
pub struct FinishedCommand {
    pub(crate) prepared: PreparedAction,
    /// The path at which the command saw the exec root.
    pub(crate) mount_point: PathBuf,
    pub(crate) exit: Exit,
    /// Whether the command has failed because it wrote more than the available space.
    pub(crate) wrote_too_much: bool,
    /// Whether one of its writes may have failed for lack of space.
    pub(crate) met_full_disk: bool,
    /// Why its exit code is no verdict, although its output is delivered. Only a call has this.
    pub own_failure: Option<String>,
    /// Set if a persistent worker ran the command.
    pub(crate) warm: Option<PersistentExecution>,
    /// The read set, if the command has passed with an input layer.
    pub(crate) recording: Option<Arc<Recording>>,
    /// The tools and the image that it ran with. A call has none.
    pub(crate) made_with: Option<MadeWith>,
    /// Set if the command did not get what it needs, such as memory or an image.
    /// It may have passed only for that reason, so its result is not cached.
    pub lacked_dependency: bool,
}

impl FinishedCommand {
    /// The result of a command that saw its exec root at `mount_point`, and that the worker did not
    /// have to kill.
    pub fn new(prepared: PreparedAction, mount_point: PathBuf, exit: Exit) -> Self {
        Self {
            prepared,
            mount_point,
            exit,
            wrote_too_much: false,
            met_full_disk: false,
            own_failure: None,
            warm: None,
            recording: None,
            made_with: None,
            lacked_dependency: false,
        }
    }

    /// Adds to what the worker says about this execution.
    pub fn add_notes(&mut self, notes: impl IntoIterator<Item = Note>) {
        self.prepared.notes.extend(notes);
    }

    /// Whether its exec root is to be kept. That of an action that was killed for writing too much
    /// is not.
    pub(crate) fn is_kept(&self, settings: &Settings) -> bool {
        settings.keep.keeps(self.exit.has_passed()) && !self.wrote_too_much
    }
}

/// The innermost runner: runs each command in a new sandbox, and kills it if it writes too much.
pub struct SandboxRunner {
    pub(crate) sandbox: Arc<dyn Sandbox>,
    pub(crate) disk_monitor: DiskMonitor,
    pub(crate) settings: Settings,
}

impl SandboxRunner {
    /// Creates a runner whose disk monitoring runs in `tasks`.
    pub(crate) fn start(
        settings: &Settings,
        sandbox: Arc<dyn Sandbox>,
        reclaimer: Arc<Reclaimer>,
        tasks: &TaskGroup,
    ) -> Self {
        Self {
            sandbox,
            disk_monitor: DiskMonitor::start(settings.folder.clone(), reclaimer, tasks),
            settings: settings.clone(),
        }
    }

    /// Keeps a command that prints in a loop from evicting much of a store of `store_bytes`.
    pub(crate) fn limit_streams(&mut self, store_bytes: u64) {
        let limit_bytes = (store_bytes / STREAM_SHARE).min(MAX_STREAM_BYTES);
        self.settings.limits.stream_bytes.get_or_insert(limit_bytes);
    }
}

#[dyn_async]
impl CommandRunner for SandboxRunner {
    async fn run(&self, mut prepared: PreparedAction) -> Result<FinishedCommand, Error> {
        let own_sandbox = prepared.sandbox.take();
        let sandbox = own_sandbox.as_ref().unwrap_or(&self.sandbox);
        let sandbox_config = self.sandbox_config(&prepared)?;
        let mount_point = sandbox_config.mount_point.clone();
        // Through a Unix socket on the host's network or in a shared cache, the action could pass
        // open files to other processes. They could then reach the next action in its folder.
        let may_reuse_folder = sandbox_config.network != Network::Host
            && sandbox_config.caches.is_empty()
            && own_sandbox.is_none();
        let (alive, all_exited) = oneshot::channel();
        let request = prepared.request(sandbox_config, &self.settings, alive)?;
        let timeout = prepared.timeout();
        let limit = timeout.saturating_add(request.grace).saturating_add(SANDBOX_GRACE);
        let mut monitored = self.disk_monitor.begin(&prepared.folder, Some(&prepared.inputs));
        let started = SystemTime::now();
        // If the launcher dies, the processes of the action can briefly outlive this call.
        prepared.folder.set_reusable(false);
        let ended = tokio::select! {
            biased;
            ended = tokio::time::timeout(limit, sandbox.run(request)) => ended,
            // Dropping the sandbox's future kills the command.
            excess = monitored.exceeded() => {
                let killed = prepared.await_kill(excess, all_exited, started, mount_point).await?;
                return killed.after(Shortage::Disk(excess), &self.settings);
            }
        };
        match ended {
            Err(_) => Err(Error::Late { phase: "running the command", limit }),
            Ok(Ok(exit)) => {
                prepared.folder.set_reusable(may_reuse_folder);
                // The exit code proves nothing, because scripts often ignore a failed write.
                let excess = monitored.excess_if_disk_was_full(exit.has_passed()).await;
                let excess = excess.inspect_err(|_| prepared.folder.report_command_ended())?;
                let excess = prepared.log_excess(&exit, self.settings.limits).or(excess);
                let finished = FinishedCommand::new(prepared, mount_point, exit);
                let Some(excess) = excess else { return Ok(finished) };
                finished.after(Shortage::Disk(excess), &self.settings)
            }
            Ok(Err(ref fault @ (OutOfMemory(ref exit) | PossiblyOutOfMemory(ref exit)))) => {
                FinishedCommand::new(prepared, mount_point, Exit::clone(exit))
                    .after(Shortage::Memory(fault.to_string()), &self.settings)
            }
            Ok(Err(bbb_sandbox_api::Error::Invalid(reason))) => {
                Err(Invalid::new("command", reason).into())
            }
            Ok(Err(error)) => {
                // A command that fills the disk leaves no room for its own complaint.
                if matches!(error, Stream(_))
                    && let Some(excess) = monitored.excess_if_disk_was_full(false).await?
                {
                    let killed =
                        prepared.await_kill(excess, all_exited, started, mount_point).await?;
                    return killed.after(Shortage::Disk(excess), &self.settings);
                }
                Err(Error::fault("run the command", error))
            }
        }
    }
}

impl PreparedAction {
    fn request(
        &self,
        SandboxConfig { mount_point, limits, network, caches }: SandboxConfig,
        settings: &Settings,
        alive: oneshot::Sender<()>,
    ) -> Result<Request, Error> {
        let command = &self.loaded.command;
        let mut request = Request {
            watches_links_and_renames: !self.loaded.tolerates_overlay(settings),
            environment: self
                .environment()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            secrets: self.secret_values(),
            top_layer: self.input_layer.clone().map(|layer| layer as _),
            image: self.image_root(&self.folder),
            user: self.user,
            devices: self.device_paths(),
            caches,
            mount_point,
            working_directory: command.working_directory.as_str().into(),
            network,
            timeout: Some(self.timeout()),
            limits,
            guard: Some(Arc::new(ExecutionGuard {
                _inputs: Arc::clone(&self.inputs),
                _image: self.image.as_ref().map(|image| Arc::clone(&image.guard)),
                _devices: self.devices.clone(),
                _cache: self.cache.clone(),
                _alive: alive,
            })),
            ..Request::new(
                self.arguments().map(Into::into).collect(),
                self.root.clone(),
                self.folder.part(FolderPart::Temporary),
                self.stdout(),
                self.stderr(),
            )
        };
        request.grace = self.loaded.options.termination_grace.unwrap_or(request.grace);
        if request.mount_point == Path::new("/") {
            request.skipped_mounts = root_mount::plan(&self.loaded.inputs, command)?;
        }
        Ok(request)
    }

    /// Set if the sandbox has killed the command for what it printed.
    pub fn log_excess(&self, exit: &Exit, limits: Limits) -> Option<DiskExcess> {
        let limit_bytes = limits.stream_bytes?;
        let is_full = |stream: PathBuf| stream.metadata().is_ok_and(|it| it.len() >= limit_bytes);
        (exit.status == Status::Signaled(Signal::XFSZ.as_raw())
            && (is_full(self.stdout()) || is_full(self.stderr())))
        .then(|| DiskExcess::of_log(limit_bytes))
    }

    /// Waits for the end of a command that is being killed for what it wrote.
    async fn await_kill(
        self,
        excess: DiskExcess,
        all_exited: oneshot::Receiver<()>,
        started: SystemTime,
        mount_point: PathBuf,
    ) -> Result<FinishedCommand, Error> {
        let action = self.action_digest();
        tracing::warn!(
            id = "action_writes_too_much", %action, %excess,
            "Killing an action that writes too much; unless it writes without end, raise --cache_size or free the disk"
        );
        // The sender is dropped once all processes of the action have exited.
        if tokio::time::timeout(SANDBOX_GRACE, all_exited).await.is_err() {
            return Err(Error::Late { phase: "killing the command", limit: SANDBOX_GRACE });
        }
        Ok(FinishedCommand::new(self, mount_point, killed(started)))
    }
}

/// The exit of a command that the worker has killed.
pub fn killed(started: SystemTime) -> Exit {
    Exit {
        status: Status::Signaled(Signal::KILL.as_raw()),
        timed_out: false,
        out_of_memory: false,
        overlay_effect: None,
        started,
        usage: Usage { wall: started.elapsed().unwrap_or_default(), ..Usage::default() },
    }
}

/// Held by the sandbox until all processes of the action have exited.
struct ExecutionGuard {
    /// The inputs hold the action's folder too.
    _inputs: Arc<StagedInputs>,
    _image: Option<Arc<dyn Any + Send + Sync>>,
    _devices: Option<Arc<DeviceGrant>>,
    _cache: Option<Arc<CacheGuard>>,
    _alive: oneshot::Sender<()>,
}
