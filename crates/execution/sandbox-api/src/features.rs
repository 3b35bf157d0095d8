//! Describes the sandbox features that work on this machine, for the worker and the startup
//! summary.

use std::fmt;

use crate::Mode;
use crate::request::Staging;

/// The features detected at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxFeatures {
    /// The effective mode: [`Mode::Namespaces`] or [`Mode::None`].
    pub mode: Mode,
    /// What the sandbox can do for an action.
    pub capabilities: Capabilities,
    /// How exec roots are to be staged.
    pub staging: Staging,
    /// Why overlays are unavailable, or `None` if they work.
    pub overlay_refused: Option<String>,
    /// A host uid whose files in a plain exec root an action can read, rename and remove, but not
    /// write or chmod. Such files can safely be hard-linked as inputs. Tested only without
    /// overlays. The error says why there is no such uid.
    pub input_owner: Result<u32, String>,
    /// The host identity of actions.
    pub action_user: HostUser,
    /// How each limit of a request is enforced.
    pub limits: Enforcement,
    /// The cgroup version, if cgroups can be created.
    pub cgroup_version: Option<u32>,
    /// Whether requests for the host's network are refused.
    pub forbids_network: bool,
    /// Explanations of missing isolation features, as sentences without a full stop.
    pub notes: Vec<String>,
}

/// What a sandbox can do for an action, beyond running its command and killing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Whether a command with [`crate::Network::Loopback`] is kept from the host's network.
    pub isolates_network: bool,
    /// Whether a command can change no files but those in its request's folders, and sees none of
    /// the worker's.
    pub isolates_files: bool,
    /// Whether the exec root appears at [`crate::Request::mount_point`]. Otherwise the command sees
    /// its host path.
    pub mounts_exec_root: bool,
    /// Whether a spawned command obeys its [`crate::Control`].
    pub suspends_commands: bool,
}

impl Capabilities {
    /// The capabilities of a sandbox with namespaces.
    pub const ALL: Self = Self {
        isolates_network: true,
        isolates_files: true,
        mounts_exec_root: true,
        suspends_commands: true,
    };
    /// The capabilities of plain processes.
    pub const NONE: Self = Self {
        isolates_network: false,
        isolates_files: false,
        mounts_exec_root: false,
        suspends_commands: false,
    };
}

/// The host identity of an action's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostUser {
    /// The node's own uid.
    Node(u32),
    /// A uid that owns no host files. Id-mapped mounts make it the owner of the node's files.
    Unprivileged(u32),
    /// root, without any of its capabilities.
    RootWithoutCapabilities,
}

/// How each limit is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enforcement {
    /// [`crate::Limits::memory_bytes`]; per process, it bounds the data that a process may write
    /// to.
    pub memory: Enforced,
    /// [`crate::Limits::processes`].
    pub processes: Enforced,
    /// [`crate::Limits::cpu_thousandths`].
    pub cpu: Enforced,
}

/// The scope in which a limit is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Enforced {
    /// For all processes of an action together.
    Action,
    /// For each of its processes.
    Process,
    /// Not at all.
    Not,
}

impl fmt::Display for HostUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostUser::Node(0) => f.write_str("root"),
            HostUser::Node(user) => write!(f, "the node's own user ({user})"),
            HostUser::Unprivileged(user) => write!(f, "an unprivileged user ({user})"),
            HostUser::RootWithoutCapabilities => f.write_str("root without capabilities"),
        }
    }
}
