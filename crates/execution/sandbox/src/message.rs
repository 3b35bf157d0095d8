//! The messages between the node and its launcher, encoded with [`crate::wire`].
//!
//! The node sends [`Call`]s. The launcher answers with [`Report`]s, and so does the init process
//! that it forks for each [`LaunchRequest`].

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::hidden::HiddenPaths;
use crate::trial::Trial;
use crate::wire;
use crate::{
    CacheMount, DEFAULT_SEARCH_PATH, ExecRoot, ImageRoot, Limits, Network, OverlayEffect, Request,
    SkippedMounts, Usage, User,
};

/// The first message to a launcher: settings for all actions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// Whether actions get namespaces of their own; else process groups only.
    pub(crate) namespaces: bool,
    /// The only folders of the node that the launcher may touch.
    #[serde(with = "wire::paths")]
    pub(crate) folders: Vec<PathBuf>,
    /// Host folders that actions see, read-only.
    #[serde(with = "wire::paths")]
    pub(crate) system_folders: Vec<PathBuf>,
    /// The subset of `system_folders` that is shown through overlays, for `crate::tool_watch`. If
    /// there is one, the launcher sends its root, and for each a byte that is 1 if that has worked.
    #[serde(with = "wire::paths")]
    pub(crate) tool_folders: Vec<PathBuf>,
    /// Host files of which actions see a copy.
    #[serde(with = "wire::paths")]
    pub(crate) copied_files: Vec<PathBuf>,
    /// The folders that actions must be able to read.
    #[serde(with = "wire::paths")]
    pub(crate) required_folders: Vec<PathBuf>,
    /// The subset of `required_folders` that actions in images see too.
    #[serde(with = "wire::paths")]
    pub(crate) image_folders: Vec<PathBuf>,
    /// Where requests may mount caches.
    #[serde(with = "wire::paths")]
    pub(crate) cache_points: Vec<PathBuf>,
    /// What is hidden inside `system_folders`.
    pub(crate) hidden_paths: HiddenPaths,
    /// The devices that requests may name.
    #[serde(with = "wire::paths")]
    pub(crate) devices: Vec<PathBuf>,
    /// Whether actions may create namespaces.
    pub(crate) nested_namespaces: bool,
    /// Whether actions can run containers.
    pub(crate) containers: bool,
    /// Whether requests may have a top layer: a FUSE layer above their inputs.
    pub(crate) top_layers: bool,
    /// Default size of an action's `/dev/shm`.
    pub(crate) shared_memory_bytes: u64,
}

/// The serializable form of a [`Request`], which documents the fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LaunchRequest {
    pub(crate) id: u64,
    /// Set if the command's process performs a self-test of the sandbox instead of executing
    /// `arguments`.
    pub(crate) trial: Option<Trial>,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
    /// Where the action's files are on the machine.
    pub(crate) root: ExecRoot,
    /// Where the action sees its exec root.
    #[serde(with = "wire::path")]
    pub(crate) mount_point: PathBuf,
    pub(crate) image: Option<ImageRoot>,
    pub(crate) user: User,
    #[serde(with = "wire::paths")]
    pub(crate) devices: Vec<PathBuf>,
    /// Whether `/tmp` and `/sys` hold the action's files, and so get no mounts of their own.
    pub(crate) skipped_mounts: SkippedMounts,
    #[serde(with = "wire::path")]
    pub(crate) working_directory: PathBuf,
    #[serde(with = "wire::path")]
    pub(crate) temporary: PathBuf,
    #[serde(with = "wire::path")]
    pub(crate) stdout: PathBuf,
    #[serde(with = "wire::path")]
    pub(crate) stderr: PathBuf,
    /// Whether [`Pipes`] come with the frame. The file `stdout` is then not used.
    pub(crate) has_pipes: bool,
    /// Whether a socket comes with the frame instead, on which the init sends the device of the top
    /// layer.
    pub(crate) has_top_layer: bool,
    /// Whether a socket for [`ControlCall`]s comes first instead. The init then runs the commands
    /// that it gets there, and not `arguments`.
    pub(crate) is_session: bool,
    pub(crate) watches_links_and_renames: bool,
    /// For a bridge network, a further socket comes with the frame, on which the init sends its
    /// namespaces.
    pub(crate) network: Network,
    /// If set, a further socket comes with the frame, on which the init sends the listener.
    pub(crate) loopback_port: Option<u16>,
    pub(crate) secrets: Vec<String>,
    pub(crate) caches: Vec<CacheMount>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) grace: Duration,
    pub(crate) limits: Limits,
}

impl LaunchRequest {
    pub(crate) fn new(id: u64, request: Request, trial: Option<Trial>, kind: LaunchKind) -> Self {
        Self {
            id,
            trial,
            arguments: request.arguments,
            environment: environment_with_path(request.environment),
            root: request.root,
            mount_point: request.mount_point,
            image: request.image,
            user: request.user,
            devices: request.devices,
            skipped_mounts: request.skipped_mounts,
            working_directory: request.working_directory,
            temporary: request.temporary,
            stdout: request.stdout,
            stderr: request.stderr,
            has_pipes: kind == LaunchKind::Spawn,
            is_session: kind == LaunchKind::Session,
            has_top_layer: request.top_layer.is_some(),
            watches_links_and_renames: request.watches_links_and_renames,
            network: request.network,
            loopback_port: request.loopback_port.map(|port| port.number),
            secrets: request.secrets,
            caches: request.caches,
            timeout: request.timeout,
            grace: request.grace,
            limits: request.limits,
        }
    }
}

/// The method of [`crate::Sandbox`] that a launch is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaunchKind {
    Run,
    Spawn,
    Session,
}

/// Adds [`DEFAULT_SEARCH_PATH`] to an environment without a `PATH`.
pub(crate) fn environment_with_path(
    mut environment: Vec<(OsString, OsString)>,
) -> Vec<(OsString, OsString)> {
    if !environment.iter().any(|(name, _)| name == "PATH") {
        environment.push(("PATH".into(), DEFAULT_SEARCH_PATH.into()));
    }
    environment
}

/// The command's ends of two pipes to the node, and the init's end of a socket for
/// [`ControlCall`]s. They are passed as `SCM_RIGHTS` with the first byte of a request's frame.
#[derive(Debug)]
pub(crate) struct Pipes {
    pub(crate) stdin: OwnedFd,
    pub(crate) stdout: OwnedFd,
    pub(crate) control: OwnedFd,
}

impl From<Pipes> for Vec<OwnedFd> {
    fn from(Pipes { stdin, stdout, control }: Pipes) -> Self {
        vec![stdin, stdout, control]
    }
}

/// A message from the node to the init of a spawned command. [`crate::Control`] documents them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlCall {
    /// Answered with [`crate::OpenFolders`].
    Suspend,
    /// Answered with `()`.
    Resume,
    /// Answered with a [`crate::UsageSample`].
    Measure,
    /// Answered with an `Option<u64>`.
    IdleContextSwitches,
    /// Only in a session. It is followed by one byte with descriptors: the files for stdout and
    /// stderr, the socket on which the init answers with a [`CommandEnd`], and any stdin.
    Start(Box<SessionCommand>),
    /// Only in a session, and not answered.
    Interrupt,
    /// Only in a session. Answered with [`crate::Survivors`].
    EndProcessesExcept(String),
}

/// A command of a session. [`Request`] documents the fields.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SessionCommand {
    pub(crate) arguments: Vec<OsString>,
    pub(crate) environment: Vec<(OsString, OsString)>,
    /// Absolute, as the command sees it.
    #[serde(with = "wire::path")]
    pub(crate) working_directory: PathBuf,
    pub(crate) secrets: Vec<String>,
    pub(crate) stream_bytes: Option<u64>,
    pub(crate) has_stdin: bool,
}

/// How a command of a session has ended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CommandEnd {
    /// With this status of `wait(2)`.
    Exited(i32),
    /// Starting it has failed with this error number.
    NotStarted(i32),
    /// Storing stdout or stderr has failed with this error number.
    LostOutput(i32),
}

/// A message from the node to the launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Configure(Box<Settings>),
    Run(Box<LaunchRequest>),
    /// Kills the action with this id, if it is running.
    Cancel(u64),
    /// The host has changed a file that the overlays of the tool folders may have cached.
    ToolsChanged,
}

/// An out-of-memory kill while an action ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OomKill {
    /// The action exceeded its own limit.
    OwnLimit,
    /// The action lost a process because the machine, or the node's cgroup, ran out of memory.
    Machine,
    /// The victim is unknown and may have belonged to the action.
    Unattributed,
}

/// How a command ended, as its init saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitReport {
    /// As `wait(2)` gives it.
    pub(crate) wait_status: i32,
    pub(crate) timed_out: bool,
    pub(crate) oom_kill: Option<OomKill>,
    pub(crate) overlay_effect: Option<OverlayEffect>,
    /// The error number with which storing stdout or stderr failed.
    pub(crate) stream_error: Option<i32>,
    /// The errno of the FUSE top layer, if its server had gone when the command ended.
    pub(crate) top_layer_error: Option<i32>,
    /// Whether `slirp4netns` ended early, which left the command without its network.
    pub(crate) has_lost_bridge: bool,
    /// Since 1970-01-01T00:00:00Z.
    pub(crate) started: Duration,
    pub(crate) usage: Usage,
}

/// The features that a launcher detected at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Features {
    /// Explanations of missing isolation features.
    pub(crate) notes: Vec<String>,
    /// `memory`, `processes` and `cpu` say which limits cgroups enforce.
    pub(crate) memory: bool,
    pub(crate) processes: bool,
    pub(crate) cpu: bool,
    pub(crate) cgroup_version: Option<u32>,
    /// The host uid of actions.
    pub(crate) user: u32,
    /// The host uid of files that actions may read but do not own, if the folders are id-mapped.
    pub(crate) input_owner: Option<u32>,
}

/// A message from the launcher or an init to the node. Must fit one atomic write to the shared
/// pipe.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The launcher can take requests.
    Ready(Features),
    /// A step failed before the command ran; id 0 is the launcher itself.
    Failed { id: u64, what: String, code: i32 },
    /// The command and all its descendants have exited.
    Ended { id: u64, exit_report: Box<ExitReport> },
    /// The init and its descendants have exited, with or without an earlier report.
    Gone(u64),
    /// The launcher cannot start, because it cannot mount a required folder (`is_required`), or
    /// cannot hide a path.
    BadPath { is_required: bool, what: String, code: i32 },
}
