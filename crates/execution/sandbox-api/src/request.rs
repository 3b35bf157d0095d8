//! The request of [`crate::Sandbox::run`] and [`crate::Sandbox::spawn`].

use std::any::Any;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Error, serde_paths};

/// The default mount point of an exec root.
pub const DEFAULT_MOUNT_POINT: &str = "/build";

/// A mount point whose name does not occur in ordinary text, so that tools which strip the exec
/// root from their output replace nothing else. [`DEFAULT_MOUNT_POINT`] then shows it too.
pub const UNIQUE_MOUNT_POINT: &str = "/bbb-exec-root";

/// The rest of an absolute `path` that leads into the exec root at `mount_point`.
pub fn below_exec_root<'a>(path: &'a Path, mount_point: &Path) -> Option<&'a Path> {
    let is_also_at_build = mount_point == Path::new(UNIQUE_MOUNT_POINT);
    let below_build = path.strip_prefix(DEFAULT_MOUNT_POINT).ok().filter(|_| is_also_at_build);
    path.strip_prefix(mount_point).ok().or(below_build)
}

/// The `PATH` of a command whose environment has none. Without one, `gcc` does not find `ld`.
pub const DEFAULT_SEARCH_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// How long after SIGTERM a timed-out action is killed, unless the request says otherwise.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(2);

/// One command to run. All host paths lie in the sandbox's folders and belong to the caller.
#[derive(Clone)]
pub struct Request {
    /// The program and its arguments; at least one. The program is absolute, or relative to the
    /// working directory (with a slash), or searched in `PATH` of `environment` (REAPI
    /// `Command.arguments`). An executable text file without `#!` is run by `/bin/sh`.
    pub arguments: Vec<OsString>,
    /// The environment of the command. Names have no `=`. A missing `PATH` is added:
    /// [`DEFAULT_SEARCH_PATH`].
    pub environment: Vec<(OsString, OsString)>,
    /// The action's exec root.
    pub root: ExecRoot,
    /// A FUSE layer between the upper and the lower layers of `root`, which must be an overlay.
    /// Only for [`crate::Sandbox::run`].
    pub top_layer: Option<Arc<dyn TopLayer>>,
    /// Whether [`Exit::overlay_effect`] covers links and renames, which slows them down.
    pub watches_links_and_renames: bool,
    /// The root file system, instead of the host's system folders. Requires overlays, and a
    /// `mount_point` other than `/`.
    pub image: Option<ImageRoot>,
    /// The ids that the command sees as its own. They give no privileges. Requires namespaces,
    /// unless it is the default.
    pub user: User,
    /// The configured devices that the command sees. Without namespaces it sees all of the host's.
    pub devices: Vec<PathBuf>,
    /// The absolute path of the exec root inside the sandbox, [`DEFAULT_MOUNT_POINT`] by default.
    /// With `/`, the exec root is the whole file system. Ignored without namespaces.
    pub mount_point: PathBuf,
    /// Applies only if `mount_point` is `/`.
    pub skipped_mounts: SkippedMounts,
    /// Relative to the exec root; empty for the exec root itself. It must exist.
    pub working_directory: PathBuf,
    /// A folder that becomes `/tmp`, or `TMPDIR` for plain processes: on disk, so that what an
    /// action leaves there costs no memory.
    pub temporary: PathBuf,
    /// An existing file to which stdout is appended while the command runs. The command itself
    /// writes to a pipe.
    pub stdout: PathBuf,
    /// An existing file to which stderr is appended; may be the same.
    pub stderr: PathBuf,
    /// Texts that are masked before they reach those two files.
    pub secrets: Vec<String>,
    /// The command's network access.
    pub network: Network,
    /// A port in the command's network that the caller serves. Needs namespaces, and is not
    /// for [`crate::Sandbox::spawn`].
    pub loopback_port: Option<LoopbackPort>,
    /// Writable folders that outlive the command. Require namespaces.
    pub caches: Vec<CacheMount>,
    /// After this the whole tree gets SIGTERM, and SIGKILL after `grace`; none if `None`.
    pub timeout: Option<Duration>,
    /// Time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// Resource limits.
    pub limits: Limits,
    /// A guard that is dropped after all processes of the action have exited, even if the execution
    /// is cancelled. Use it to keep the action's folders from being removed early.
    pub guard: Option<Arc<dyn Any + Send + Sync>>,
}

impl Request {
    /// A request with defaults for all that is not given here: no environment, network, timeout or
    /// limits.
    #[must_use]
    pub fn new(
        arguments: Vec<OsString>,
        root: ExecRoot,
        temporary: PathBuf,
        stdout: PathBuf,
        stderr: PathBuf,
    ) -> Self {
        Request {
            arguments,
            environment: Vec::new(),
            root,
            top_layer: None,
            watches_links_and_renames: false,
            image: None,
            user: User::DEFAULT,
            devices: Vec::new(),
            mount_point: DEFAULT_MOUNT_POINT.into(),
            skipped_mounts: SkippedMounts::default(),
            working_directory: PathBuf::new(),
            temporary,
            stdout,
            stderr,
            secrets: Vec::new(),
            network: Network::Loopback,
            loopback_port: None,
            caches: Vec::new(),
            timeout: None,
            grace: DEFAULT_GRACE,
            limits: Limits::default(),
            guard: None,
        }
    }

    /// Checks the arguments, the environment and the working directory.
    ///
    /// # Errors
    /// [`Error::Invalid`] if no process can be started with them.
    pub fn check_command(&self) -> Result<(), Error> {
        let invalid = |reason: String| Err(Error::Invalid(reason));
        let has_nul = |text: &OsStr| text.as_bytes().contains(&0);
        if self.arguments.is_empty() {
            return invalid("the command has no program".into());
        }
        if self.arguments.iter().any(|argument| has_nul(argument)) {
            return invalid("an argument has a NUL byte".into());
        }
        for (name, value) in &self.environment {
            if name.is_empty() || has_nul(name) || name.as_bytes().contains(&b'=') || has_nul(value)
            {
                return invalid(format!("environment variable {} is invalid", name.display()));
            }
        }
        if !is_normal_path(&self.working_directory, /* is_absolute */ false) {
            return invalid(format!(
                "working directory {} leaves the exec root",
                self.working_directory.display()
            ));
        }
        Ok(())
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("arguments", &self.arguments)
            .field("root", &self.root)
            .field("working_directory", &self.working_directory)
            .finish_non_exhaustive()
    }
}

/// The maximum length of a mount point in bytes. Leaves half of `PATH_MAX` for paths below it.
const MAX_POINT_LEN: usize = 2048;

/// The maximum length of a path component in bytes (`NAME_MAX`).
const MAX_NAME_LEN: usize = 255;

/// Whether an exec root may be mounted at `point`: absolute, without `..`, not too long, and
/// outside the directories that the sandbox reserves.
pub fn is_valid_mount_point(point: &Path) -> bool {
    let mut parts = point.components();
    // `.folders` is `template::FOLDERS` in `bbb-sandbox`.
    let reserved = ["proc", "dev", "sys", ".folders"].map(OsStr::new);
    let is_name = |part: Component<'_>| match part {
        Component::Normal(name) => name.len() <= MAX_NAME_LEN && !name.as_bytes().contains(&0),
        _ => false,
    };
    point.as_os_str().len() <= MAX_POINT_LEN
        && parts.next() == Some(Component::RootDir)
        && parts.clone().all(is_name)
        && parts.next().is_none_or(|first| !reserved.contains(&first.as_os_str()))
}

/// Whether `path` is absolute or relative as requested, and has only normal components without NUL.
pub fn is_normal_path(path: &Path, is_absolute: bool) -> bool {
    let mut parts = path.components();
    (!is_absolute || parts.next() == Some(Component::RootDir))
        && parts
            .all(|part| matches!(part, Component::Normal(name) if !name.as_bytes().contains(&0)))
}

/// The network of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Network {
    /// Only a loopback interface of its own.
    Loopback,
    /// A private network namespace with outbound access to whatever the host reaches, except
    /// link-local addresses and the clouds' metadata services. Not for [`crate::Sandbox::spawn`],
    /// and only if [`crate::Sandbox::bridge_refusal`] returns `None`.
    Bridge,
    /// A bridge that reaches only the host's name servers, and the addresses that
    /// [`crate::Sandbox::restrict_internet`] has left open.
    Internet,
    /// A bridge that reaches nothing, until [`crate::Session::open_network`] gives it a network.
    Withheld,
    /// The host's network namespace.
    Host,
}

impl Network {
    /// Whether it is a private network namespace with a way out.
    #[must_use]
    pub const fn is_bridged(self) -> bool {
        matches!(self, Self::Bridge | Self::Internet | Self::Withheld)
    }
}

/// A TCP port at 127.0.0.1 in the network namespace of a command.
#[derive(Clone, Debug)]
pub struct LoopbackPort {
    /// The port's number.
    pub number: u16,
    /// Receives the socket, which listens before the command starts.
    pub listener: tokio::sync::mpsc::Sender<std::net::TcpListener>,
}

/// A folder of the caller that a command can write to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheMount {
    /// Where it is on the host.
    #[serde(with = "serde_paths::path")]
    pub folder: PathBuf,
    /// Where the command sees it. Without an image, one of the points that the sandbox was started
    /// with.
    #[serde(with = "serde_paths::path")]
    pub point: PathBuf,
}

/// An unpacked container image, and the folders of an overlay that takes an action's changes to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRoot {
    /// The image's files, which belong to the node's user. Many actions may share them at once.
    #[serde(with = "serde_paths::path")]
    pub files: PathBuf,
    /// The folder that takes all changes.
    #[serde(with = "serde_paths::path")]
    pub upper: PathBuf,
    /// An empty folder on the same file system as `upper`, for the kernel's own use.
    #[serde(with = "serde_paths::path")]
    pub work: PathBuf,
}

/// The uid and gid that a command sees. The command owns the same files under any ids, and cannot
/// switch to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
}

impl User {
    /// The user `build`.
    pub const DEFAULT: Self = Self { uid: 1000, gid: 1000 };
}

/// Directories of an exec root at `/` that the sandbox must not mount over, because they hold
/// inputs or outputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedMounts {
    /// `/tmp` belongs to the exec root; [`Request::temporary`] is not used.
    pub tmp: bool,
    /// `/sys` belongs to the exec root and does not show the machine's topology.
    pub sys: bool,
}

/// The files of an action.
///
/// They must belong to the node's user and group, the only ids mapped to the action's. The owner's
/// permission bits apply, so output directories must be writable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecRoot {
    /// One folder, used as it is.
    Plain(#[serde(with = "serde_paths::path")] PathBuf),
    /// An overlay, see [`crate::Staging::Overlay`].
    Overlay {
        /// Read-only trees, the uppermost first; at least one. Many actions may share them at once.
        #[serde(with = "serde_paths::paths")]
        lowers: Vec<PathBuf>,
        /// An empty folder that takes all changes.
        #[serde(with = "serde_paths::path")]
        upper: PathBuf,
        /// An empty folder on the same file system as `upper`, for the kernel's own use.
        #[serde(with = "serde_paths::path")]
        work: PathBuf,
    },
}

/// A read-only FUSE file system that is the first lower layer of one overlay, which therefore asks
/// it for every name.
pub trait TopLayer: Send + Sync {
    /// Starts to answer the requests on `device`, an open `/dev/fuse` that has been mounted. Must
    /// not block.
    ///
    /// Files must belong to [`User::DEFAULT`]. Not even SIGKILL ends a process whose request has
    /// been read and not answered, so the server must answer every request.
    ///
    /// # Errors
    /// If it cannot start. The command then does not run.
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()>;
}

/// How exec roots are to be staged for a sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Staging {
    /// Both kinds of [`ExecRoot`] work; `Overlay` is the cheap one.
    Overlay,
    /// Only [`ExecRoot::Plain`] works.
    Plain,
}

/// Resource limits; `None` means unlimited. [`crate::SandboxFeatures::limits`] says which are
/// enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Memory of all processes together, in bytes, page cache included.
    pub memory_bytes: Option<u64>,
    /// Concurrent processes and threads. A limit of 1,000 or more may be off by a few hundred.
    pub processes: Option<u32>,
    /// CPU time, in thousandths of a CPU. The affinity mask has that many CPUs, rounded up, even
    /// without cgroups.
    pub cpu_thousandths: Option<u32>,
    /// Open files per process.
    pub open_files: Option<u64>,
    /// Size of stdout, and of stderr. If one exceeds it, the whole action is killed and reported as
    /// ended by SIGXFSZ.
    pub stream_bytes: Option<u64>,
    /// Size of `/dev/shm`, capped at `memory_bytes`. `None` stands for the sandbox's default.
    pub shared_memory_bytes: Option<u64>,
}
