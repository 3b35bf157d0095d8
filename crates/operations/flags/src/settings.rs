//! [`Settings`]: the validated configuration from which `node.rs`, `doctor` and `init` work.
//!
//! [`Settings::resolve`] applies the machine's defaults, and refuses flags that contradict each
//! other.

mod hidden;
mod network;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bbb_assets::HostPattern;
use bbb_build_events::SecretPattern;
use bbb_distrust::cutoff_time;
use bbb_platform::names::{INPUT_ROOT, POOL};
use bbb_port::TlsFiles;
use bbb_sandbox::Mode;
use bbb_telemetry::TraceSettings;
use bbb_worker::KeepExecRoots;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};

use super::access::AccessFlags;
use super::actions::ActionFlags;
use super::bucket::{self, BucketFlags};
use super::cache_size;
use super::cluster::{self, ClusterFlags};
use super::error::FlagError;
use super::folders::FolderFlags;
use super::hosts::{PRIVATE_IP, host_of};
use super::images::ImageFlags;
use super::machine::Machine;
use super::node_name::DefaultName;
use super::oversize;
use super::raw::Flags;
use super::tls;
use super::values::{
    LogFormat, MAX_WORKER_SLOTS, SandboxNetwork, Slots, WebhookUrl, parse_size, platform,
};
use super::web_ui::WebUiFlags;

/// A node's validated configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Where clients are served; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// Whether the node also listens on 127.0.0.1, where the commands look for it by default.
    pub adds_loopback: bool,
    /// The host to show clients: that of `listen`, or a concrete address if that is a wildcard.
    pub client_host: IpAddr,
    /// Who may read and write.
    pub access: AccessFlags,
    /// Name of this node, made of letters, digits, `-`, `_` and `.`.
    pub node_name: String,
    /// Folder of the local store; absolute, and maybe not there yet.
    pub cache_dir: PathBuf,
    /// Limit of the local store in bytes, temporary files and staged trees included.
    pub cache_size_bytes: u64,
    /// Whether writes that the local disk acknowledges wait until they are on the device.
    pub sync_writes: bool,
    /// Limit of memory for blobs and buffers in bytes.
    pub memory_bytes: u64,
    /// Concurrent actions, 0 for none.
    pub worker_slots: usize,
    /// Whether the number of slots adapts to the load, starting at one for each core
    /// (`--worker_slots=auto`).
    pub has_auto_slots: bool,
    /// The machine's zone, worker pools, and whether it is preemptible.
    pub placement: PlacementFlags,
    /// Parallel transfers per action and per bulk operation; at least 1.
    pub download_concurrency: usize,
    /// The worker's platform properties, sorted and deduplicated.
    pub platform: Vec<(String, String)>,
    /// How actions are isolated.
    pub sandbox: Mode,
    /// Whether actions have network access by default.
    pub sandbox_network: bool,
    /// Whether that default gives each action ports of its own.
    pub is_bridged: bool,
    /// The folders that actions see besides the system's.
    pub folders: FolderFlags,
    /// Features of actions that are off by default.
    pub actions: ActionFlags,
    /// Which images actions run in.
    pub images: ImageFlags,
    /// Whether inputs may be read-only hard links where neither overlays nor reflinks work.
    pub hard_link_inputs: bool,
    /// The longest timeout that an action may have; more than zero.
    pub max_action_timeout: Duration,
    /// Timeout of actions that give none; more than zero.
    pub action_timeout: Duration,
    /// How long actions wait for a suitable worker at least.
    pub worker_wait: Duration,
    /// The queue time that advice to autoscalers aims at; more than zero.
    pub slot_wait: Duration,
    /// How long shutdown waits for running actions.
    pub drain_timeout: Duration,
    /// How long the history of builds and actions is kept; zero if this node records none.
    pub insight_keep: Duration,
    /// Whether clients may write action results.
    pub client_results: bool,
    /// Results written before this time are cache misses.
    pub distrust_results_before: Option<SystemTime>,
    /// What the Remote Asset API may fetch from.
    pub fetch: FetchFlags,
    /// What is kept of build events.
    pub events: EventFlags,
    /// The backing store. With `None`, blobs and results are only stored locally.
    pub bucket: Option<BucketFlags>,
    /// The cluster settings. `None` on a standalone node.
    pub cluster: Option<ClusterFlags>,
    /// TLS for clients; with `None` they connect in plain text.
    pub tls: Option<TlsFiles>,
    /// The files with keys or other secrets that the flags name.
    pub secret_files: Vec<PathBuf>,
    /// The secret files, `--policy` and `--config`, which actions must not see.
    hidden_files: Vec<PathBuf>,
    /// The web UI.
    pub web_ui: WebUiFlags,
    /// Which exec roots are kept.
    pub keep_exec_root: KeepExecRoots,
    /// Directives for the filter of logs: `info`, or `warn,bbb_tiers=debug`.
    pub log_filter: String,
    /// How logs are written.
    pub log_format: LogFormat,
    /// The OpenTelemetry collector for traces.
    pub traces: Option<TraceSettings>,
    /// Where findings are posted.
    pub webhook: Option<WebhookUrl>,
    /// Processors that this process may use.
    pub cores: usize,
    /// Memory in bytes that this process may use.
    pub machine_memory_bytes: u64,
    /// `None` with `--node_name`.
    pub(super) default_name: Option<DefaultName>,
    notes: Vec<String>,
}

/// What other nodes and the scheduler should know about this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementFlags {
    /// The availability zone; empty for none.
    pub zone: String,
    /// Whether the machine may be taken away at any time.
    pub is_preemptible: bool,
    /// The only pools whose actions its worker takes; empty for no restriction.
    pub pools: Vec<String>,
}

/// The origins that assets may be fetched from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchFlags {
    /// Origins allowed even if they are non-public or part of the cluster.
    pub allow: Vec<HostPattern>,
    /// The other allowed origins. If empty, every public host is allowed.
    pub only: Vec<HostPattern>,
}

/// The settings for build events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventFlags {
    /// How long the events of a build are kept.
    pub keep: Duration,
    /// Further secrets to remove.
    pub redact: Vec<SecretPattern>,
    /// Further environment variables whose values are kept.
    pub keep_env: Vec<String>,
}

/// The default of `--bes_keep`.
pub const DEFAULT_BES_KEEP: Duration = Duration::from_hours(30 * 24);
/// The default of `--insight_keep`.
pub const DEFAULT_INSIGHT_KEEP: Duration = Duration::from_hours(400 * 24);
const DEFAULT_ACTION_TIMEOUT: Duration = Duration::from_hours(1);
const DEFAULT_MAX_ACTION_TIMEOUT: Duration = Duration::from_hours(24);
const MIN_CACHE_SIZE: u64 = 1 << 20;
const MIN_MEMORY: u64 = 16 << 20;

impl Settings {
    /// Resolves `flags` with this machine's defaults.
    ///
    /// # Errors
    /// If a value is invalid or flags contradict each other.
    pub fn resolve(flags: &Flags, machine: &Machine) -> Result<Self, FlagError> {
        let settings = Self::parse(flags, machine).and_then(|settings| settings.validated(flags));
        settings.map_err(|refusal| flags.sources.with_origin(refusal))
    }

    /// The first invalid value is the error.
    fn parse(flags: &Flags, machine: &Machine) -> Result<Self, FlagError> {
        let mut notes = flags.sources.notes.clone();
        let host = listen_host(flags.listen.as_deref(), machine, &mut notes)?;
        let explicit_host = flags.listen.as_ref().map(|_| host);
        let cache_dir = cache_dir(flags, machine)?;
        let folders = FolderFlags::parse(flags, &cache_dir)?;
        let (node_name, default_name) = node_name(flags, &cache_dir, machine);
        let access = AccessFlags::parse(flags)?;
        let has_loopback = host.is_loopback() || host.is_unspecified();
        Ok(Self {
            listen: SocketAddr::new(host, flags.port),
            adds_loopback: !has_loopback && (explicit_host.is_none() || access.is_default()),
            client_host: if host.is_unspecified() { machine.client_host() } else { host },
            access,
            node_name,
            default_name,
            cache_size_bytes: cache_size(flags, &cache_dir)?,
            cache_dir,
            memory_bytes: memory(flags, machine)?,
            worker_slots: match flags.worker_slots {
                None => 0,
                Some(Slots::Auto) => machine.cores.min(MAX_WORKER_SLOTS),
                Some(Slots::Fixed(count)) => count,
            },
            has_auto_slots: flags.worker_slots == Some(Slots::Auto),
            placement: PlacementFlags {
                zone: flags.zone.clone().unwrap_or_default(),
                is_preemptible: flags.preemptible,
                pools: flags.pool.clone(),
            },
            download_concurrency: flags.download_concurrency,
            platform: platform(&flags.platform)?,
            sandbox: flags.sandbox,
            sandbox_network: flags.sandbox_network.is_some_and(|kind| kind != SandboxNetwork::Off),
            is_bridged: flags.sandbox_network == Some(SandboxNetwork::Bridge),
            folders,
            actions: ActionFlags::parse(flags)?,
            images: ImageFlags::parse(flags)?,
            hard_link_inputs: flags.hard_link_inputs,
            max_action_timeout: max_action_timeout(flags)?,
            action_timeout: flags.action_timeout.unwrap_or(DEFAULT_ACTION_TIMEOUT),
            worker_wait: flags.worker_wait.unwrap_or_default(),
            slot_wait: flags.slot_wait,
            drain_timeout: flags.drain_timeout,
            insight_keep: flags.insight_keep.unwrap_or(DEFAULT_INSIGHT_KEEP),
            sync_writes: flags.sync_writes,
            client_results: flags.client_results,
            distrust_results_before: distrust_results_before(flags)?,
            fetch: FetchFlags { allow: flags.fetch_allow.clone(), only: flags.fetch_only.clone() },
            events: EventFlags {
                keep: flags.bes_keep.unwrap_or(DEFAULT_BES_KEEP),
                redact: flags.redact.clone(),
                keep_env: flags.keep_env.concat(),
            },
            bucket: bucket::resolve(flags, machine)?,
            cluster: cluster::resolve(flags, machine, explicit_host, &mut notes)?,
            tls: tls::resolve(flags)?,
            secret_files: hidden::secret_files(flags),
            hidden_files: hidden::named_by(flags),
            web_ui: WebUiFlags::parse(flags, host)?,
            keep_exec_root: flags.no_cleanup_execroot.unwrap_or(KeepExecRoots::None),
            log_filter: flags.loglevel.clone(),
            log_format: flags.log_format,
            traces: traces(flags)?,
            webhook: flags.webhook.clone(),
            cores: machine.cores,
            machine_memory_bytes: machine.memory_bytes,
            notes,
        })
    }

    /// Refuses flags that contradict each other, and adds notes about limits that exceed the
    /// machine.
    fn validated(mut self, flags: &Flags) -> Result<Self, FlagError> {
        check_contradictions(flags, &self)?;
        network::check(&self)?;
        let named =
            self.placement.pools.iter().filter(|pool| !pool.eq_ignore_ascii_case("default"));
        self.platform.extend(named.map(|pool| (POOL.to_owned(), pool.clone())));
        self.platform.sort();
        self.platform.dedup();
        let shortcuts = [
            ("--reuse", self.actions.reuse.is_some()),
            ("--lazy_inputs", self.actions.lazy_inputs),
            ("--hard_link_inputs", self.hard_link_inputs),
        ];
        for (flag, is_set) in shortcuts {
            if is_set && !self.folders.caches.is_empty() {
                self.notes.push(format!("{flag} does not apply to the actions that this worker runs, because it has --sandbox_cache"));
            }
        }
        self.notes.extend(oversize::cache_size(self.cache_size_bytes, &self.cache_dir));
        self.notes.extend(oversize::memory(self.memory_bytes, self.machine_memory_bytes));
        Ok(self)
    }

    /// The address to show clients for a `bound` one, which may be a wildcard.
    pub fn client_address(&self, bound: SocketAddr) -> SocketAddr {
        let host = if bound.ip().is_unspecified() { self.client_host } else { bound.ip() };
        SocketAddr::new(host, bound.port())
    }

    /// The URL to show gRPC clients of a node that listens on `bound`.
    pub fn grpc_url(&self, bound: SocketAddr) -> String {
        self.url("grpc", bound)
    }

    /// The URL of the web UI of a node that listens on `bound`, without a slash at the end.
    pub fn web_ui_url(&self, bound: SocketAddr) -> String {
        let own = || self.url("http", self.web_ui.listen.unwrap_or(bound));
        self.web_ui.public_url.clone().unwrap_or_else(own)
    }

    fn url(&self, scheme: &str, bound: SocketAddr) -> String {
        let secure = if self.tls.is_some() { "s" } else { "" };
        format!("{scheme}{secure}://{}", self.client_address(bound))
    }

    /// Whether the node accepts actions, to run locally, on other nodes or on external workers.
    pub fn accepts_actions(&self) -> bool {
        self.worker_slots > 0 || self.cluster.is_some() || self.access.admits_workers()
    }

    /// Whether clients need a certificate (`--tls_client_ca`).
    pub fn has_client_ca(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some())
    }

    /// The settings of a sandbox whose actions work in `folder`.
    pub fn sandbox_config(&self, folder: &Path) -> bbb_sandbox::Config {
        bbb_sandbox::Config {
            mode: self.sandbox_mode(),
            extra_system_folders: self.folders.shown.clone(),
            image_folders: self.folders.in_images.clone(),
            cache_points: self.folders.caches.clone(),
            hidden: self.hidden_paths(),
            is_secret_folder: hidden::is_folder_of_init,
            forbids_network: self.forbids_network(),
            devices: self.actions.all_devices(),
            nested_namespaces: self.actions.nested_namespaces,
            top_layers: self.actions.fuse_layer_flags().is_some(),
            ..bbb_sandbox::Config::new(folder.to_owned())
        }
    }

    /// Keeps a default name for later starts. The store must be open.
    pub fn remember_node_name(&self) {
        if let Some(name) = &self.default_name {
            name.remember();
        }
    }

    /// One-line notes about fallbacks and oversized limits, to log at startup.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }
}

fn listen_host(
    template: Option<&str>,
    machine: &Machine,
    notes: &mut Vec<String>,
) -> Result<IpAddr, FlagError> {
    let template = template.unwrap_or(PRIVATE_IP);
    Ok(host_of("listen", template, machine)?.unwrap_or_else(|| {
        notes.push(format!(
            "--listen={template} gives no address on this machine: listening on loopback, which \
             other machines do not reach"
        ));
        Ipv4Addr::LOCALHOST.into()
    }))
}

/// Rejects contradictory sandbox flags.
fn check_contradictions(flags: &Flags, settings: &Settings) -> Result<(), FlagError> {
    let refuse = |what: &str| Err(FlagError::Contradiction(what.to_owned()));
    if settings.sandbox == Mode::None && flags.sandbox_network == Some(SandboxNetwork::Off) {
        return refuse(
            "--sandbox=none cannot block network access: use --sandbox=namespaces or leave out \
             --sandbox_network=false",
        );
    }
    if settings.sandbox == Mode::None && settings.is_bridged {
        return refuse("--sandbox_network=bridge needs a sandbox: leave it or --sandbox=none out");
    }
    if settings.sandbox == Mode::None && !settings.folders.caches.is_empty() {
        return refuse(
            "--sandbox_cache needs a sandbox: with --sandbox=none, actions share the host's folders",
        );
    }
    let are_inputs_the_root = |(name, value): &(String, String)| name == INPUT_ROOT && value == "/";
    if settings.images.default.is_some() && settings.platform.iter().any(are_inputs_the_root) {
        return refuse(
            "--default_image and --platform=InputRootAbsolutePath=/ both name the root of actions: leave one out",
        );
    }
    Ok(())
}

fn cache_dir(flags: &Flags, machine: &Machine) -> Result<PathBuf, FlagError> {
    let explicit = flags.cache_dir.as_ref().map(PathBuf::from);
    let refused = |value: &str, advice: &str| FlagError::value("cache_dir", value, advice);
    let path = explicit.or_else(|| machine.cache_dir.clone()).ok_or_else(|| {
        refused(
            "",
            "this user has no home folder, so give a folder, like /var/cache/buildbuildbuild",
        )
    })?;
    let shown = path.to_string_lossy().into_owned();
    if path.is_file() {
        return Err(refused(&shown, "is a file, use a folder"));
    }
    std::path::absolute(&path).map_err(|_| refused(&shown, "use a folder"))
}

fn cache_size(flags: &Flags, cache_dir: &Path) -> Result<u64, FlagError> {
    let unknown_space = |error: std::io::Error| {
        let dir = cache_dir.display();
        FlagError::Other(format!(
            "cannot determine the free space of --cache_dir={dir}: {error}; give --cache_size"
        ))
    };
    let Some(text) = flags.cache_size.as_deref() else {
        return cache_size::default_bytes(cache_dir).map_err(unknown_space);
    };
    // A percentage refers to the space that was free at the first start, which is twice the
    // recorded default. The space that is free now would shrink as the cache fills.
    let half = if text.contains('%') {
        cache_size::default_bytes(cache_dir).map_err(unknown_space)?
    } else {
        0
    };
    parse_size("cache_size", text, half.saturating_mul(2), MIN_CACHE_SIZE)
}

fn node_name(flags: &Flags, cache_dir: &Path, machine: &Machine) -> (String, Option<DefaultName>) {
    if let Some(name) = &flags.node_name {
        return (name.clone(), None);
    }
    let default = DefaultName::of(cache_dir, machine);
    (default.name.clone(), Some(default))
}

fn memory(flags: &Flags, machine: &Machine) -> Result<u64, FlagError> {
    match flags.memory.as_deref() {
        Some(text) => parse_size("memory", text, machine.memory_bytes, MIN_MEMORY),
        None => Ok(machine.default_memory_bytes().max(MIN_MEMORY)),
    }
}

fn distrust_results_before(flags: &Flags) -> Result<Option<SystemTime>, FlagError> {
    let text = flags.distrust_results_before.as_deref().filter(|text| !text.is_empty());
    let Some(text) = text else { return Ok(None) };
    let time = cutoff_time::parse_past(text, SystemTime::now());
    time.map(Some).map_err(|advice| FlagError::value("distrust_results_before", text, advice))
}

/// Without `--max_action_timeout`, the maximum is an explicit `--action_timeout`, or else a day.
fn max_action_timeout(flags: &Flags) -> Result<Duration, FlagError> {
    let max = flags.max_action_timeout.or(flags.action_timeout);
    if flags.action_timeout > max {
        let what = "--action_timeout is longer than --max_action_timeout: change one of them";
        return Err(FlagError::Contradiction(what.to_owned()));
    }
    Ok(max.unwrap_or(DEFAULT_MAX_ACTION_TIMEOUT))
}

fn traces(flags: &Flags) -> Result<Option<TraceSettings>, FlagError> {
    let Some(url) = flags.otlp_endpoint.clone() else {
        if flags.otlp_header.is_empty() {
            return Ok(None);
        }
        let what = "--otlp_header needs --otlp_endpoint: give both or neither";
        return Err(FlagError::Contradiction(what.to_owned()));
    };
    let mut headers = HeaderMap::new();
    for header in &flags.otlp_header {
        let (Ok(name), Ok(mut value)) =
            (header.name.parse::<HeaderName>(), HeaderValue::from_str(&header.value))
        else {
            return Err(FlagError::value("otlp_header", "...", "use name=value"));
        };
        value.set_sensitive(true);
        headers.append(name, value);
    }
    Ok(Some(TraceSettings { url, headers }))
}
