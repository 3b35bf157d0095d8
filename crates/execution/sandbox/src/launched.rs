//! The node's side of the sandbox: probes the machine at startup, validates requests and sends them
//! to the launcher process. The worker calls it through [`Sandbox`].
//!
//! An *order* is a request as it is sent to the launcher, and a `Link` is the connection to one launcher.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;

use crate::hidden::{HiddenPaths, HidingPlan};
use crate::launcher;
use crate::link::Link;
use crate::message::{Call, Features, Order, Settings};
use crate::process::{self, Submitted};
use crate::top_layer::DeviceSocket;
use crate::trial::Trial;
use crate::wire;
use crate::{Actor, Enforced, Enforcement, Probe, SYSTEM_FOLDERS, TOPOLOGY_FOLDERS};
use crate::{Capabilities, Config, Mode, Process as _, Sandbox, Spawned, is_mount_point, is_plain};
use crate::{DEFAULT_SEARCH_PATH, ExecRoot, Exit, Request, Staging, Status, User};
use crate::{Error, StartError};

/// A [`Sandbox`] whose commands are run by a launcher process, which is started again when it is lost or its mounts
/// are outdated.
pub struct Launched {
    config: Config,
    settings: Settings,
    probe: Probe,
    namespace_error: Option<StartError>,
    /// The next order id. Ids are never reused, so a late report cannot match another order.
    next: AtomicU64,
    current: tokio::sync::Mutex<CurrentLauncher>,
}

/// The launcher that gets new orders. An earlier one exits when its last run has dropped its link.
struct CurrentLauncher {
    link: Arc<Link>,
    plan: HidingPlan,
}

/// Starts the launcher and probes which features this machine supports.
///
/// Runs trial commands, which takes a few milliseconds.
///
/// # Errors
/// If the configuration is invalid, the launcher cannot be executed, a path cannot be shown or hidden, or namespaces
/// are required but do not work.
pub async fn start(config: Config) -> Result<Launched, StartError> {
    check(&config)?;
    match config.mode {
        Mode::None if config.forbids_network => {
            Err(StartError::Config("forbidding the network requires namespaces".into()))
        }
        Mode::Auto if config.forbids_network => Launched::with(config, true).await,
        Mode::None => Launched::with(config, false).await,
        Mode::Namespaces => Launched::with(config, true).await,
        Mode::Auto => match Launched::with(config.clone(), true).await {
            Ok(launched) => Ok(launched),
            // Namespaces work, and a wrong path is no reason to expose everything.
            Err(error @ (StartError::Show { .. } | StartError::Hide { .. })) => Err(error),
            Err(error) => {
                let fallback = Launched::with(config, false).await?;
                Ok(Launched { namespace_error: Some(error), ..fallback })
            }
        },
    }
}

fn check(config: &Config) -> Result<(), StartError> {
    if config.folders.is_empty() {
        return Err(StartError::Config("no folder is configured".into()));
    }
    match config
        .folders
        .iter()
        .chain(&config.extra_system_folders)
        .chain(&config.devices)
        .find(|folder| !is_plain(folder, true))
    {
        Some(folder) => Err(StartError::Config(format!(
            "{} is not an absolute path without '..'",
            folder.display()
        ))),
        None => Ok(()),
    }
}

impl Launched {
    /// Starts a sandbox with or without `namespaces`.
    async fn with(config: Config, namespaces: bool) -> Result<Self, StartError> {
        let settings = Settings {
            namespaces,
            folders: config.folders.clone(),
            system_folders: SYSTEM_FOLDERS
                .iter()
                .chain(&TOPOLOGY_FOLDERS)
                .map(PathBuf::from)
                .chain(config.extra_system_folders.iter().cloned())
                .collect(),
            required_folders: config.extra_system_folders.clone(),
            hidden_paths: HiddenPaths::default(),
            devices: config.devices.clone(),
            nested_namespaces: config.nested_namespaces,
            top_layers: config.top_layers,
            shared_memory_bytes: config.shared_memory_bytes,
        };
        let current = start_link(&config, &settings, &HiddenPaths::default()).await?;
        let features = current.link.features().clone();
        let forbids_network = config.forbids_network;
        let mut launched = Launched {
            config,
            settings,
            probe: Probe {
                mode: if namespaces { Mode::Namespaces } else { Mode::None },
                capabilities: if namespaces { Capabilities::ALL } else { Capabilities::NONE },
                staging: Staging::Plain,
                overlay_refused: Some("mounting them requires namespaces".into()),
                input_owner: Err("actions run as the owner of the files".into()),
                actor: actor(&features, namespaces),
                limits: enforcement(&features, namespaces),
                groups: features.groups,
                forbids_network,
                notes: features.notes.clone(),
            },
            namespace_error: None,
            next: AtomicU64::new(1),
            current: tokio::sync::Mutex::new(current),
        };
        launched.probe_staging(features.input_owner).await?;
        Ok(launched)
    }

    /// Tests the staging methods with trial commands, cheapest first, and records the results.
    async fn probe_staging(&mut self, input_owner: Option<u32>) -> Result<(), StartError> {
        if self.probe.mode == Mode::Namespaces {
            let refused = if self.config.overlays {
                self.trial(Trial::Overlay).await.err()
            } else {
                Some("they are disabled".into())
            };
            if refused.is_none() {
                self.probe.staging = Staging::Overlay;
                self.probe.overlay_refused = None;
                self.probe.input_owner = Err("not needed with overlays".into());
                return Ok(());
            }
            self.probe.overlay_refused = refused;
            if let Some(user) = input_owner {
                self.probe.input_owner = self.trial(Trial::HardLink(user)).await.map(|()| user);
            }
        }
        self.trial(Trial::Plain).await.map_err(StartError::Trial)
    }

    async fn trial(&self, trial: Trial) -> Result<(), String> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let folder =
            self.config.folders[0].join(format!(".sandbox-trial-{}-{number}", std::process::id()));
        let outcome = match trial.stage(&folder) {
            // Unchecked: an unrelated out-of-memory kill must not turn off overlays or namespaces.
            Ok(request) => {
                async { self.submit(request, Vec::new()).await?.wait_unchecked().await }.await
            }
            Err(error) => {
                let _ = crate::remove_tree(&folder);
                return Err(error.to_string());
            }
        };
        let stderr = fs::read(folder.join("stderr")).unwrap_or_default();
        let inputs_intact = trial.inputs_intact(&folder);
        let _ = crate::remove_tree(&folder);
        match outcome {
            Ok(exit) if exit.status == Status::Exited(0) && inputs_intact => Ok(()),
            Ok(_) if !inputs_intact => Err("an action could change them".into()),
            Ok(exit) => Err(format!(
                "code {}, {}",
                exit.status.code(),
                String::from_utf8_lossy(&stderr).trim()
            )),
            Err(Error::Setup { what, source }) => Err(format!("cannot {what}: {source}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Sends `request` to the launcher. `passed` is the socket for its top layer if it has one, or else any pipes.
    async fn submit(&self, mut request: Request, passed: Vec<OwnedFd>) -> Result<Submitted, Error> {
        let has_pipes = request.top_layer.is_none() && !passed.is_empty();
        if has_pipes {
            // The caller's path is unused and need not be valid.
            request.stdout.clone_from(&request.stderr);
        }
        validate(&request, self.probe.mode, &self.config.folders)?;
        validate_features(&request, &self.probe, &self.config)?;
        if self.settings.namespaces
            && request.image.is_none()
            && is_covered(&request.mount_point, &self.settings.system_folders)
        {
            let point = request.mount_point.display();
            let reason =
                format!("exec root cannot be at {point}: the system's own folders are read-only");
            return Err(Error::Invalid(reason));
        }
        let guard = request.guard.take();
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let frame = wire::to_frame(&Call::Run(Box::new(order(id, request, has_pipes))))
            .map_err(|_| Error::Invalid("arguments, environment and paths are too long".into()))?;
        let link = self.link().await?;
        // The launcher died after `link` checked it. Nothing ran, and the next run restarts it.
        let receiver = link.send(id, frame, passed, guard).ok_or(StartError::Ended)?;
        Ok(Submitted::new(link, id, receiver))
    }

    /// The launcher, started again if it was lost or its mounts no longer fit the host's files.
    async fn link(&self) -> Result<Arc<Link>, Error> {
        let mut current = self.current.lock().await;
        if current.link.is_lost() || current.plan.is_outdated() {
            *current = start_link(&self.config, &self.settings, &current.plan.hidden_paths).await?;
        }
        Ok(Arc::clone(&current.link))
    }

    /// Why [`Mode::Auto`] has fallen back to [`Mode::None`], if it has.
    pub fn namespace_error(&self) -> Option<&StartError> {
        self.namespace_error.as_ref()
    }

    /// The launcher's process id, for tests and monitoring.
    pub async fn launcher_process(&self) -> u32 {
        self.current.lock().await.link.process()
    }
}

#[async_trait]
impl Sandbox for Launched {
    async fn run(&self, request: Request) -> Result<Exit, Error> {
        let Some(layer) = request.top_layer.clone() else {
            return self.submit(request, Vec::new()).await?.wait().await;
        };
        let failed = |source| Error::Setup { what: "serve the FUSE layer".into(), source };
        let (socket, for_init) = DeviceSocket::pair().map_err(failed)?;
        let mut process = self.submit(request, vec![for_init]).await?;
        socket.hand_to(layer).await.map_err(failed)?;
        process.wait().await
    }

    async fn spawn(&self, request: Request) -> Result<Spawned, Error> {
        if request.top_layer.is_some() {
            return Err(Error::Invalid("a spawned command cannot have a top layer".into()));
        }
        let (stdin, stdout, control, pipes) = process::open_pipes().map_err(|source| {
            Error::Setup { what: "create pipes to the command".into(), source }
        })?;
        let process = self.submit(request, pipes.into()).await?;
        Ok(Spawned { stdin, stdout, control: Box::new(control), process: Box::new(process) })
    }

    fn probe(&self) -> &Probe {
        &self.probe
    }
}

fn actor(features: &Features, namespaces: bool) -> Actor {
    match (namespaces, features.input_owner, features.user) {
        // There is an input owner exactly if the node is root and its folders are id-mapped.
        (true, Some(_), user) => Actor::Unprivileged(user),
        (true, None, 0) => Actor::RootWithoutCapabilities,
        (_, _, user) => Actor::Node(user),
    }
}

fn enforcement(features: &Features, namespaces: bool) -> Enforcement {
    let or =
        |is_for_action: bool, other: Enforced| if is_for_action { Enforced::Action } else { other };
    Enforcement {
        memory: or(features.memory, Enforced::Process),
        // Without a control group, processes are counted per user namespace.
        processes: or(features.processes || namespaces, Enforced::Not),
        cpu: or(features.cpu, Enforced::Not),
    }
}

/// Starts a launcher that hides what `config` names now, and what the `previous` one hid.
async fn start_link(
    config: &Config,
    settings: &Settings,
    previous: &HiddenPaths,
) -> Result<CurrentLauncher, StartError> {
    let config = config.clone();
    let mut settings = settings.clone();
    let previous = previous.clone();
    let start = move || {
        let mut plan = HidingPlan::default();
        if settings.namespaces {
            let hidden = [config.hidden.as_slice(), &config.folders].concat();
            check_disjoint(&settings.required_folders, &hidden)?;
            plan = HidingPlan::new(&hidden, &settings.system_folders, &previous);
            // Before the launcher starts, so that no replacement is missed.
            plan.watch(launcher::account_files().chain(launcher::root_only_paths()));
            plan.watch_folders(&config.folders);
        }
        settings.hidden_paths = plan.hidden_paths.clone();
        let link = Link::start(config.launcher.as_deref(), &settings)?;
        // The launcher mounts over these paths only if actions have uid 0 on the host.
        if link.features().user != 0 {
            plan.unwatch(launcher::root_only_paths());
        }
        Ok(CurrentLauncher { link: Arc::new(link), plan })
    };
    tokio::task::spawn_blocking(start).await.unwrap_or(Err(StartError::Ended))
}

/// Fails if a folder that must be shown is a hidden one, or lies in one.
fn check_disjoint(shown: &[PathBuf], hidden: &[PathBuf]) -> Result<(), StartError> {
    for folder in shown {
        let Ok(real) = fs::canonicalize(folder) else { continue };
        let contains_folder =
            |path: &&PathBuf| fs::canonicalize(path).is_ok_and(|it| real.starts_with(it));
        if let Some(hidden) = hidden.iter().find(contains_folder) {
            let why = format!("the node hides {} from them", hidden.display());
            let what = format!("show a folder to actions: {}", folder.display());
            return Err(StartError::Show { what, source: std::io::Error::other(why) });
        }
    }
    Ok(())
}

/// Rejects malformed requests and paths outside the configured folders.
fn validate(request: &Request, mode: Mode, folders: &[PathBuf]) -> Result<(), Error> {
    let invalid = |reason: String| Err(Error::Invalid(reason));
    let has_nul = |text: &OsStr| text.as_bytes().contains(&0);
    request.check_command()?;
    if !is_mount_point(&request.mount_point) {
        return invalid(format!("exec root cannot be at {}", request.mount_point.display()));
    }
    let mut paths = vec![&request.temporary, &request.stdout, &request.stderr];
    paths.extend(request.image.iter().flat_map(|image| [&image.files, &image.upper, &image.work]));
    match &request.root {
        ExecRoot::Plain(folder) => paths.push(folder),
        ExecRoot::Overlay { .. } if mode == Mode::None => {
            return invalid("overlays require namespaces".into());
        }
        ExecRoot::Overlay { lowers, .. } if lowers.is_empty() => {
            return invalid("the exec root has no lower layer".into());
        }
        ExecRoot::Overlay { lowers, upper, work } => {
            paths.extend([upper, work]);
            paths.extend(lowers);
        }
    }
    for path in paths {
        if !is_plain(path, true)
            || has_nul(path.as_os_str())
            || !folders.iter().any(|folder| path.starts_with(folder))
        {
            return invalid(format!("{} is not in a folder of the sandbox", path.display()));
        }
    }
    Ok(())
}

/// Rejects a request for something that this sandbox does not offer.
fn validate_features(request: &Request, probe: &Probe, config: &Config) -> Result<(), Error> {
    let invalid = |reason: &str| Err(Error::Invalid(reason.into()));
    if request.network && config.forbids_network {
        return invalid("the host's network is forbidden");
    }
    if request.top_layer.is_some() && matches!(request.root, ExecRoot::Plain(_)) {
        return invalid("a top layer requires an overlay");
    }
    if request.image.is_some() && probe.staging != Staging::Overlay {
        return invalid("images require overlays");
    }
    if request.image.is_some() && request.mount_point == Path::new("/") {
        return invalid("the image and the exec root cannot both be at /");
    }
    if request.user != User::DEFAULT && probe.mode == Mode::None {
        return invalid("another user requires namespaces");
    }
    match request.devices.iter().find(|device| !config.devices.contains(device)) {
        Some(device) => invalid(&format!("{} is no device of the sandbox", device.display())),
        None => Ok(()),
    }
}

/// Whether `point` would have to be created inside a read-only system folder.
fn is_covered(point: &Path, system_folders: &[PathBuf]) -> bool {
    let mut folders = system_folders.iter().filter(|folder| point.starts_with(folder));
    folders.any(|folder| fs::symlink_metadata(folder).is_ok())
        && !fs::metadata(point).is_ok_and(|found| found.is_dir())
}

fn order(id: u64, mut request: Request, has_pipes: bool) -> Order {
    if !request.environment.iter().any(|(name, _)| name == "PATH") {
        request.environment.push(("PATH".into(), DEFAULT_SEARCH_PATH.into()));
    }
    Order {
        id,
        arguments: request.arguments,
        environment: request.environment,
        root: request.root,
        mount_point: request.mount_point,
        image: request.image,
        user: request.user,
        devices: request.devices,
        uncovered: request.uncovered,
        working_directory: request.working_directory,
        temporary: request.temporary,
        stdout: request.stdout,
        stderr: request.stderr,
        has_pipes,
        has_top_layer: request.top_layer.is_some(),
        network: request.network,
        timeout: request.timeout,
        grace: request.grace,
        limits: request.limits,
    }
}
