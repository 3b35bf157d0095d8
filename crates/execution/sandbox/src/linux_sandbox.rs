//! The node's side of the sandbox: probes the machine at startup, validates requests and sends them
//! to the launcher process. The worker calls it through [`Sandbox`].

mod bridges;
mod launchers;

use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bbb_dyn_async::dyn_async;
use tokio::sync::{OnceCell, watch};

use self::bridges::{bridge_failed, with_bridge_error};
use self::launchers::{CurrentLauncher, start_launcher};
use crate::bridge::Bridge;
use crate::firewall::Firewalls;
use crate::hidden::HiddenPaths;
use crate::init_socket::InitSocket;
use crate::message::{Call, Features, LaunchKind, LaunchRequest, Settings};
use crate::process::{self, Submitted};
use crate::session::LinuxSession;
use crate::trial::Trial;
use crate::validation::{is_in_read_only_folder, validate, validate_features};
use crate::wire;
use crate::{Capabilities, Config, Mode, Process as _, Sandbox, Spawned, is_normal_path};
use crate::{Control as _, Session, control::ControlSocket};
use crate::{Enforced, Enforcement, HostUser, SYSTEM_FOLDERS, SandboxFeatures, TOPOLOGY_FOLDERS};
use crate::{Error, StartError, host_view::is_tool};
use crate::{Exit, Request, Staging, Status, ToolView, TopLayer};

/// A [`Sandbox`] whose commands are run by a launcher process, which is started again when it is
/// lost or its mounts are outdated.
pub struct LinuxSandbox {
    config: Config,
    settings: Settings,
    features: SandboxFeatures,
    namespace_error: Option<StartError>,
    /// The outcome of the last bridge network trial. A success is final: a later failure is a fault
    /// of the worker.
    bridge_trial: watch::Sender<Option<Result<(), String>>>,
    firewalls: Firewalls,
    /// Set once a bridge with a firewall has worked.
    internet_trial: OnceCell<()>,
    /// The next request id. Ids are never reused, so a late report cannot match another request.
    next_id: AtomicU64,
    current: tokio::sync::Mutex<CurrentLauncher>,
}

/// Starts the launcher and probes which features this machine supports.
///
/// Runs trials (self-tests in real sandboxes), which takes a few milliseconds.
///
/// # Errors
/// If the configuration is invalid, the launcher cannot be executed, a path cannot be shown or
/// hidden, actions cannot work in the first folder, or namespaces are required but do not work.
pub async fn start(config: Config) -> Result<LinuxSandbox, StartError> {
    check_config(&config)?;
    match config.mode {
        Mode::None if config.containers => {
            Err(StartError::Config("containers require namespaces".into()))
        }
        _ if config.containers && !rustix::process::geteuid().is_root() => {
            Err(StartError::Config("containers require a worker that runs as root".into()))
        }
        Mode::None if config.forbids_network => {
            Err(StartError::Config("forbidding the network requires namespaces".into()))
        }
        Mode::None if !config.cache_points.is_empty() => {
            Err(StartError::Config("caches require namespaces".into()))
        }
        Mode::Auto
            if config.containers || config.forbids_network || !config.cache_points.is_empty() =>
        {
            LinuxSandbox::start_in(config, Mode::Namespaces).await
        }
        Mode::None => LinuxSandbox::start_in(config, Mode::None).await,
        Mode::Namespaces => LinuxSandbox::start_in(config, Mode::Namespaces).await,
        Mode::Auto => match LinuxSandbox::start_in(config.clone(), Mode::Namespaces).await {
            Ok(sandbox) => Ok(sandbox),
            // Namespaces work, and a wrong path is no reason to expose everything.
            Err(error @ (StartError::Show { .. } | StartError::Hide { .. })) => Err(error),
            Err(error) => {
                let fallback = LinuxSandbox::start_in(config, Mode::None).await?;
                Ok(LinuxSandbox { namespace_error: Some(error), ..fallback })
            }
        },
    }
}

fn check_config(config: &Config) -> Result<(), StartError> {
    if config.folders.is_empty() {
        return Err(StartError::Config("no folder is configured".into()));
    }
    match config
        .folders
        .iter()
        .chain(&config.extra_system_folders)
        .chain(&config.cache_points)
        .chain(&config.devices)
        .find(|folder| !is_normal_path(folder, /* is_absolute */ true))
    {
        Some(folder) => Err(StartError::Config(format!(
            "{} is not an absolute path without '..'",
            folder.display()
        ))),
        None => Ok(()),
    }
}

impl LinuxSandbox {
    /// Starts a sandbox in `mode`, which is not [`Mode::Auto`].
    async fn start_in(config: Config, mode: Mode) -> Result<Self, StartError> {
        let namespaces = mode == Mode::Namespaces;
        let settings = Settings {
            namespaces,
            folders: config.folders.clone(),
            system_folders: SYSTEM_FOLDERS
                .iter()
                .chain(&TOPOLOGY_FOLDERS)
                .chain(&package_store())
                .chain(&[GHC_PACKAGES])
                .map(PathBuf::from)
                .chain(config.extra_system_folders.iter().cloned())
                .collect(),
            tool_folders: Vec::new(),
            copied_files: Vec::new(),
            required_folders: config.extra_system_folders.clone(),
            image_folders: config.image_folders.clone(),
            cache_points: config.cache_points.clone(),
            hidden_paths: HiddenPaths::default(),
            devices: config.devices.clone(),
            nested_namespaces: config.nested_namespaces,
            containers: config.containers,
            top_layers: config.top_layers,
            shared_memory_bytes: config.shared_memory_bytes,
        };
        let current = start_launcher(config.clone(), &settings, &HiddenPaths::default()).await?;
        let features = current.connection.features().clone();
        let forbids_network = config.forbids_network;
        let mut sandbox = LinuxSandbox {
            config,
            settings,
            features: SandboxFeatures {
                mode,
                capabilities: if namespaces { Capabilities::ALL } else { Capabilities::NONE },
                staging: Staging::Plain,
                overlay_refused: Some("mounting them requires namespaces".into()),
                input_owner: Err("actions run as the owner of the files".into()),
                action_user: host_user(&features, namespaces),
                limits: enforcement(&features, namespaces),
                cgroup_version: features.cgroup_version,
                forbids_network,
                notes: features.notes.clone(),
            },
            namespace_error: None,
            bridge_trial: watch::Sender::new(None),
            firewalls: Firewalls::default(),
            internet_trial: OnceCell::new(),
            next_id: AtomicU64::new(1),
            current: tokio::sync::Mutex::new(current),
        };
        sandbox.probe_staging(features.input_owner).await?;
        Ok(sandbox)
    }

    /// Tests the staging methods, and records the results.
    async fn probe_staging(&mut self, input_owner: Option<u32>) -> Result<(), StartError> {
        // Every worker stages small trees as plain folders, so this trial must pass.
        self.trial(Trial::Plain, None).await?;
        if self.features.mode != Mode::Namespaces {
            return Ok(());
        }
        self.features.overlay_refused = if self.config.overlays {
            self.trial(Trial::Overlay, None).await.err().map(unavailable_reason)
        } else {
            Some("they are disabled".into())
        };
        if self.features.overlay_refused.is_none() {
            self.features.staging = Staging::Overlay;
            self.features.input_owner = Err("not needed with overlays".into());
        } else if let Some(user) = input_owner {
            let outcome = self.trial(Trial::HardLink(user), None).await;
            self.features.input_owner = outcome.map(|()| user).map_err(unavailable_reason);
        }
        Ok(())
    }

    async fn trial(
        &self,
        trial: Trial,
        top_layer: Option<Arc<dyn TopLayer>>,
    ) -> Result<(), StartError> {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let folder =
            self.config.folders[0].join(format!(".sandbox-trial-{}-{number}", std::process::id()));
        let outcome = async {
            let request = trial.stage(&folder).map_err(|error| {
                StartError::Folder(format!("cannot stage the inputs of an action: {error}"))
            })?;
            let stderr = request.stderr.clone();
            let run = self.run_to_end(Request { top_layer, ..request }, Some(trial));
            // Unchecked: an unrelated out-of-memory kill must not turn off overlays or namespaces.
            match async { run.await?.wait_unchecked().await }.await.map(|exit| exit.status) {
                Ok(_) if !trial.inputs_intact(&folder) => {
                    Err(StartError::Folder("an action could change them".into()))
                }
                Ok(Status::Exited(0)) => Ok(()),
                Ok(Status::Exited(_)) => Err(StartError::Folder(
                    fs::read_to_string(stderr).unwrap_or_default().trim().into(),
                )),
                Ok(status) => {
                    Err(StartError::Trial(format!("it ended with the code {}", status.code())))
                }
                Err(Error::Setup { what, source }) => {
                    Err(StartError::Trial(format!("cannot {what}: {source}")))
                }
                Err(error) => Err(StartError::Trial(error.to_string())),
            }
        }
        .await;
        let _ = crate::remove_tree(&folder);
        outcome
    }

    /// Submits `request`, and serves its bridge network (`slirp4netns`) and its top layer (FUSE)
    /// until its command has ended.
    async fn run_to_end(&self, request: Request, trial: Option<Trial>) -> Result<Submitted, Error> {
        let (mut process, mut bridge) = self.launch(request, trial, None).await?;
        if let Some(bridge) = &mut bridge {
            tokio::select! {
                _ = process.wait_unchecked() => {}
                () = bridge.serve() => {}
            }
        }
        match process.wait_unchecked().await {
            Ok(_) => Ok(process),
            Err(error) => Err(with_bridge_error(error, bridge).await),
        }
    }

    /// Submits `request`, and takes the descriptors that its init sends. With the socket `control`,
    /// the sandbox is a session.
    async fn launch(
        &self,
        request: Request,
        trial: Option<Trial>,
        control: Option<OwnedFd>,
    ) -> Result<(Submitted, Option<Bridge>), Error> {
        let layer_failed = |source| Error::Setup { what: "serve the FUSE layer".into(), source };
        let port_failed = |source| Error::Setup { what: "open a loopback port".into(), source };
        let kind = if control.is_some() { LaunchKind::Session } else { LaunchKind::Run };
        let mut passed = Vec::from_iter(control);
        let mut open =
            |is_needed: bool| is_needed.then(|| InitSocket::open(&mut passed)).transpose();
        let layer =
            open(request.top_layer.is_some()).map_err(layer_failed)?.zip(request.top_layer.clone());
        let bridge_socket = open(request.network.is_bridged()).map_err(bridge_failed)?;
        let network = request.network;
        let port = request.loopback_port.clone();
        let port = open(port.is_some()).map_err(port_failed)?.zip(port);
        let process = self.submit(request, trial, passed, kind).await?;
        let mut bridge = None;
        if let Some(socket) = bridge_socket {
            bridge =
                Bridge::start(socket, network, &self.firewalls).await.map_err(bridge_failed)?;
        }
        if let Some((socket, port)) = port
            && let Some([listener]) = socket.receive().await.map_err(port_failed)?
        {
            // Without a receiver, the port is closed.
            let _ = port.listener.try_send(listener.into());
        }
        if let Some((socket, layer)) = layer
            && let Some([device]) = socket.receive().await.map_err(layer_failed)?
        {
            layer.serve(device).map_err(layer_failed)?;
        }
        Ok((process, bridge))
    }

    /// Sends `request` to the launcher. `passed` are its pipes, or else the sockets for its top
    /// layer, its bridge and its loopback port.
    async fn submit(
        &self,
        mut request: Request,
        trial: Option<Trial>,
        passed: Vec<OwnedFd>,
        kind: LaunchKind,
    ) -> Result<Submitted, Error> {
        if kind == LaunchKind::Spawn {
            // The caller's path is unused and need not be valid.
            request.stdout.clone_from(&request.stderr);
        }
        validate(&request, self.features.mode, &self.config.folders)?;
        validate_features(&request, &self.features, &self.config)?;
        if self.settings.namespaces
            && request.image.is_none()
            && is_in_read_only_folder(&request.mount_point, &self.settings.system_folders)
        {
            let point = request.mount_point.display();
            let unavailable_reason =
                format!("exec root cannot be at {point}: the system's own folders are read-only");
            return Err(Error::Invalid(unavailable_reason));
        }
        let guard = request.guard.take();
        let images_see_tools = self.config.image_folders.iter().any(|folder| is_tool(folder));
        let uses_tools = trial.is_none() && (request.image.is_none() || images_see_tools);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame =
            wire::to_frame(&Call::Run(Box::new(LaunchRequest::new(id, request, trial, kind))))
                .map_err(|_| {
                    Error::Invalid("arguments, environment and paths are too long".into())
                })?;
        let connection = Arc::clone(&self.launcher(uses_tools).await?.connection);
        // The launcher died after `connection` checked it. Nothing ran, and the next request
        // restarts it.
        let receiver = connection.send(id, frame, passed, guard).ok_or(StartError::Ended)?;
        Ok(Submitted::new(connection, id, receiver))
    }

    /// Why [`Mode::Auto`] has fallen back to [`Mode::None`], if it has.
    pub fn namespace_error(&self) -> Option<&StartError> {
        self.namespace_error.as_ref()
    }

    /// The launcher's process id, for tests and monitoring.
    pub async fn launcher_process(&self) -> u32 {
        self.current.lock().await.connection.pid()
    }
}

#[dyn_async]
impl Sandbox for LinuxSandbox {
    async fn run(&self, request: Request) -> Result<Exit, Error> {
        self.run_to_end(request, None).await?.wait().await
    }

    async fn spawn(&self, request: Request) -> Result<Spawned, Error> {
        if request.top_layer.is_some() || request.network.is_bridged() {
            return Err(Error::Invalid(
                "a spawned command cannot have a top layer or a bridge".into(),
            ));
        }
        let (stdin, stdout, control, pipes) = process::open_pipes().map_err(|source| {
            Error::Setup { what: "create pipes to the command".into(), source }
        })?;
        let process = self.submit(request, None, pipes.into(), LaunchKind::Spawn).await?;
        Ok(Spawned { stdin, stdout, control: Box::new(control), process: Box::new(process) })
    }

    async fn open_session(&self, request: Request) -> Result<Box<dyn Session>, Error> {
        if request.top_layer.is_some() || self.features.mode == Mode::None {
            return Err(Error::Invalid("a session requires namespaces, and no top layer".into()));
        }
        let (mut control, theirs) = ControlSocket::pair()
            .map_err(|source| Error::Setup { what: "create a control socket".into(), source })?;
        let (mut process, bridge) = self.launch(request, None, Some(theirs)).await?;
        // The init answers once the sandbox is set up.
        if let Err(lost) = control.measure().await {
            let error = process.wait_unchecked().await.err().unwrap_or(lost);
            return Err(with_bridge_error(error, bridge).await);
        }
        let firewalls = self.firewalls.clone();
        Ok(Box::new(LinuxSession { control, end: None, bridge, firewalls, _process: process }))
    }

    async fn bridge_refusal(&self) -> Option<String> {
        self.try_bridge().await.err()
    }

    async fn restrict_internet(&self, closed: Vec<RangeInclusive<IpAddr>>) -> Result<(), String> {
        self.firewalls.close(closed).await;
        self.try_internet().await
    }

    async fn try_top_layer(&self, layer: Arc<dyn TopLayer>) -> Result<(), String> {
        self.trial(Trial::Overlay, Some(layer)).await.map_err(unavailable_reason)
    }

    async fn tool_view(&self) -> Result<Option<Arc<dyn ToolView>>, Error> {
        let launcher = self.launcher(/* uses_tools */ true).await?;
        Ok(launcher.tool_watch().map(|watch| Arc::clone(watch) as _))
    }

    fn features(&self) -> &SandboxFeatures {
        &self.features
    }
}

/// Why the feature that a trial has tested is unavailable.
fn unavailable_reason(error: StartError) -> String {
    match error {
        StartError::Trial(why) => why,
        error => error.to_string(),
    }
}

/// Debian's GHC links from `/usr` to its package database here.
pub(crate) const GHC_PACKAGES: &str = "/var/lib/ghc";

/// On NixOS and Guix System, the system folders hold only links into this folder.
fn package_store() -> Option<&'static str> {
    let shell = fs::canonicalize("/bin/sh").ok()?;
    ["/nix/store", "/gnu/store"].into_iter().find(|store| shell.starts_with(store))
}

fn host_user(features: &Features, namespaces: bool) -> HostUser {
    match (namespaces, features.input_owner, features.user) {
        // There is an input owner exactly if the node is root and its folders are id-mapped.
        (true, Some(_), user) => HostUser::Unprivileged(user),
        (true, None, 0) => HostUser::RootWithoutCapabilities,
        (_, _, user) => HostUser::Node(user),
    }
}

fn enforcement(features: &Features, namespaces: bool) -> Enforcement {
    let or =
        |is_for_action: bool, other: Enforced| if is_for_action { Enforced::Action } else { other };
    Enforcement {
        memory: or(features.memory, Enforced::Process),
        // Without a cgroup, processes are counted per user namespace.
        processes: or(features.processes || namespaces, Enforced::Not),
        cpu: or(features.cpu, Enforced::Not),
    }
}
