//! Runs commands in a Linux sandbox with namespaces, mounts and resource limits.
//!
//! The crate implements the interface of `bbb-sandbox-api`, and exports all of that crate too. It
//! knows nothing of REAPI or storage.
//!
//! [`start`] probes the machine, starts the [`launcher`] process and returns a [`Sandbox`]. The
//! launcher forks the sandboxes. In each, an *init* process starts the command.
//!
//! # With namespaces ([`Mode::Namespaces`])
//! An action gets user, mount, pid, ipc, uts and network namespaces, and runs as uid and gid 1000
//! whichever user runs the node (`launcher::identity` describes its host identity). It sees:
//! - the exec root at [`Request::mount_point`], and [`Request::temporary`] at `/tmp`;
//! - the host's [`SYSTEM_FOLDERS`], read-only, without [`Config::hidden`]. Of `/etc` and `/opt` it
//!   sees only what `host_view` lists;
//! - a new `/proc`, the CPU and memory topology in `/sys`, and its limits in `/sys/fs/cgroup`;
//! - `/dev` with null, zero, full, random, urandom, tty, shm (bounded) and pts;
//! - `/etc/passwd` and `/etc/group` with `root`, `build` (1000) and `nobody`.
//!
//! With [`Request::image`], an overlay of that image replaces the system folders and the files in
//! `/etc`.
//!
//! The rest of the host, including the node's cache, is not mounted. The action has `no_new_privs`,
//! no capabilities, a system call filter (`launcher::seccomp`) and no core dumps. Loopback is up;
//! the host's network is available on request, directly or through `bridge`, which `firewall`
//! restricts.
//!
//! # Without namespaces ([`Mode::None`])
//! An action gets its own session, the request's environment and `no_new_privs`, but can see the
//! whole host. This mode is for machines that forbid namespaces.
//!
//! # Termination
//! [`Sandbox::run`] returns only after all processes of the action have exited, including daemons,
//! orphans and those that ignore signals. A timeout sends SIGTERM to all of them, then SIGKILL. If
//! the node dies, the launcher kills all actions.
//!
//! All `unsafe` code is in `sys`.

mod bridge;
mod bridge_addresses;
mod conceal;
mod connection;
mod control;
mod descriptors;
mod firewall;
mod hidden;
mod host_view;
mod init_socket;
pub mod launcher;
mod linux_sandbox;
mod message;
mod origin;
mod process;
mod session;
mod setup_error;
mod sys;
mod tool_watch;
mod trial;
mod validation;
mod wire;

use std::path::{Path, PathBuf};

pub use bbb_sandbox_api::*;
pub use conceal::conceal_secrets;
pub use launcher::{oom_group_file, undelegated_service};
pub use linux_sandbox::{LinuxSandbox, start};
pub use origin::is_outside_sandboxes;
pub use sys::{limit_malloc_arenas, release_free_memory, use_built_in_resolver};

/// Host folders that actions see, read-only, where they exist. Those that are links stay links.
/// Actions see only parts of `/etc` and `/opt`.
pub const SYSTEM_FOLDERS: [&str; 9] =
    ["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc", "/opt"];

/// The host folders whose files are the tools of actions without an image. The rest of `/etc`
/// differs between equal machines. Extra folders may hold anything, and running actions must see
/// their changes, which an overlay would hide.
pub const TOOL_FOLDERS: [&str; 10] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/opt",
    "/etc/alternatives",
    linux_sandbox::GHC_PACKAGES,
];

/// The parts of the host's `/sys` that actions see, read-only: `lscpu`, hwloc and numerical
/// libraries need them.
const TOPOLOGY_FOLDERS: [&str; 3] =
    ["/sys/devices/system/cpu", "/sys/devices/system/node", "/sys/devices/system/memory"];

/// Settings for all actions of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// How actions are isolated.
    pub mode: Mode,
    /// One or more absolute folders that contain every path of a [`Request`]. The launcher sees no
    /// other files of the node. The first must be writable, for the startup trials. If the node is
    /// root, use a file system with id-mapped mounts (all common ones except overlays and network
    /// file systems); otherwise actions have uid 0 on the host.
    pub folders: Vec<PathBuf>,
    /// Host folders (or files) that actions see read-only, besides [`SYSTEM_FOLDERS`]. With `/etc`
    /// or `/opt`, they see the rest of that folder. One that actions could not read is an error.
    pub extra_system_folders: Vec<PathBuf>,
    /// The subset of `extra_system_folders` that actions in images see too.
    pub image_folders: Vec<PathBuf>,
    /// The mount points at which requests may have a [`CacheMount`].
    pub cache_points: Vec<PathBuf>,
    /// Files and folders that actions must not see even inside the folders that they do see. A file
    /// stays hidden when it is replaced. `folders` are always hidden. Has no effect without
    /// namespaces.
    pub hidden: Vec<PathBuf>,
    /// Recognizes a folder that is hidden wherever it is found: around a file of `hidden`, or near
    /// the top of a folder that actions see.
    pub is_secret_folder: fn(&Path) -> bool,
    /// Whether requests for the host's network are refused. [`Mode::Auto`] then requires
    /// namespaces.
    pub forbids_network: bool,
    /// Character devices below `/dev` that a request may name. One that actions could not open is
    /// an error.
    pub devices: Vec<PathBuf>,
    /// Whether actions may create namespaces and mount file systems in them, which exposes much
    /// more of the kernel.
    pub nested_namespaces: bool,
    /// Whether every command is root of a user namespace in which it can run containers, whatever
    /// [`Request::user`] says. Requires root and cgroups; see `launcher::containers`.
    pub containers: bool,
    /// Whether overlays may be used. If not, exec roots are plain folders.
    pub overlays: bool,
    /// Whether requests may have a [`TopLayer`]. [`Sandbox::try_top_layer`] tests whether FUSE
    /// works.
    pub top_layers: bool,
    /// Whether [`Sandbox::tool_view`] tells which of the host's files actions open. That needs
    /// overlays.
    pub watches_tools: bool,
    /// Size of an action's `/dev/shm` in bytes, unless [`Limits::shared_memory_bytes`] sets it.
    pub shared_memory_bytes: u64,
    /// The launcher binary. `None` means the current executable, whose `main` must call
    /// [`launcher::main_if_launcher`].
    pub launcher: Option<PathBuf>,
}

impl Config {
    /// The settings for a node whose paths all lie in `folder`.
    #[must_use]
    pub fn new(folder: PathBuf) -> Self {
        Config {
            mode: Mode::Auto,
            folders: vec![folder],
            extra_system_folders: Vec::new(),
            image_folders: Vec::new(),
            cache_points: Vec::new(),
            hidden: Vec::new(),
            is_secret_folder: |_| false,
            forbids_network: false,
            devices: Vec::new(),
            nested_namespaces: false,
            containers: false,
            overlays: true,
            top_layers: false,
            watches_tools: false,
            shared_memory_bytes: 64 << 20,
            launcher: None,
        }
    }
}
