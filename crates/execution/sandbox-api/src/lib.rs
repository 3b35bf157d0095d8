//! The portable interface between a worker and its sandbox. `bbb-sandbox` implements it with the
//! namespaces of Linux, and `bbb-process-sandbox` with plain processes.
//!
//! - [`Sandbox::run`] runs one [`Request`] and returns its [`Exit`]. Dropping the future kills the
//!   action.
//! - [`Sandbox::spawn`] starts a command that answers many requests over its stdin and stdout.
//! - [`Sandbox::open_session`] makes a sandbox that runs one command after another.
//! - [`Sandbox::features`] has the [`Capabilities`], by which a worker decides which actions it
//!   accepts.
//! - [`ExecRootView`] reads an exec root after the action, without following symlinks out of it,
//!   and [`removal`] removes it.
//! - [`program`] and [`streams`] are for implementations, so that all start a command and keep its
//!   output alike.
//!
//! The crate knows nothing of digests, storage or REAPI. The caller stages files and owns all
//! folders.

mod error;
mod exit;
mod features;
mod os;
pub mod program;
pub mod removal;
mod request;
pub mod serde_paths;
mod session;
mod spawned;
pub mod streams;
mod tool_view;
mod view;

use std::{net::IpAddr, ops::RangeInclusive, sync::Arc};

use bbb_dyn_async::dyn_async;

pub use error::{Error, StartError};
pub use exit::{Exit, OverlayEffect, Status, Usage};
pub use features::{Capabilities, Enforced, Enforcement, HostUser, SandboxFeatures};
pub use removal::remove_tree;
pub use request::{
    CacheMount, DEFAULT_GRACE, DEFAULT_MOUNT_POINT, DEFAULT_SEARCH_PATH, ExecRoot, ImageRoot,
    Limits, LoopbackPort, Network, Request, SkippedMounts, Staging, TopLayer, UNIQUE_MOUNT_POINT,
    User, below_exec_root, is_normal_path, is_valid_mount_point,
};
pub use session::{Session, Survivors};
pub use spawned::{Control, OpenFolders, Process, Spawned, UsageSample};
pub use tool_view::ToolView;
pub use view::{ExecRootEntry, ExecRootView, FileKind, Origin, ViewError};

/// The executable input of [`Sandbox::try_top_layer`], in the exec root.
pub const TRIAL_INPUT: &str = "input";
/// The content of [`TRIAL_INPUT`].
pub const TRIAL_CONTENT: &[u8] = b"kept\n";

/// Runs commands.
#[dyn_async]
pub trait Sandbox: Send + Sync {
    /// Runs one command and returns after all its processes have exited.
    ///
    /// Dropping the future kills the action in the background; [`Request::guard`] is dropped when
    /// that is done.
    ///
    /// # Errors
    /// A failure of the command itself is an [`Exit`], not an error. Each variant of [`Error`] says
    /// whether the command may have run.
    async fn run(&self, request: Request) -> Result<Exit, Error>;

    /// Starts a command with pipes to its stdin and stdout, and returns without waiting for it.
    ///
    /// Isolation and limits are those of [`Sandbox::run`], and [`Request::timeout`] bounds the
    /// command's whole life. [`Request::stdout`] is not used, and [`Limits::stream_bytes`] does not
    /// apply to the pipe.
    ///
    /// # Errors
    /// If the request is invalid, the pipes cannot be created, no launcher can be started, or the
    /// sandbox lacks [`Capabilities::suspends_commands`]. [`Process::wait`] reports all later
    /// failures.
    async fn spawn(&self, request: Request) -> Result<Spawned, Error>;

    /// Sets up the sandbox of `request`, but does not run its command. It has no timeout and no top
    /// layer.
    ///
    /// # Errors
    /// If the request is invalid, or the sandbox has no namespaces or cannot be set up.
    async fn open_session(&self, _request: Request) -> Result<Box<dyn Session>, Error> {
        Err(Error::Invalid("a session requires namespaces".into()))
    }

    /// Why commands cannot have [`Network::Bridge`], as a lowercase message. `None` if they can.
    async fn bridge_refusal(&self) -> Option<String> {
        Some("the worker runs actions without namespaces".into())
    }

    /// Closes these addresses to commands with [`Network::Internet`], also to those that are
    /// running. A running command never regains an address. No such command starts before this has
    /// succeeded.
    ///
    /// # Errors
    /// Why commands cannot have that network, as a lowercase message.
    async fn restrict_internet(&self, _closed: Vec<RangeInclusive<IpAddr>>) -> Result<(), String> {
        Err("the worker runs actions without namespaces".into())
    }

    /// Tests whether FUSE top layers work here: executes, changes, renames and removes inputs below
    /// `layer`, which may serve [`TRIAL_INPUT`] itself.
    ///
    /// # Errors
    /// Why the test failed, as a lowercase message.
    async fn try_top_layer(&self, _layer: Arc<dyn TopLayer>) -> Result<(), String> {
        Err("the worker runs actions without namespaces".into())
    }

    /// The view in which commands without an image start now. `None` if the sandbox does not see
    /// which files they open.
    ///
    /// # Errors
    /// If no command can be started.
    async fn tool_view(&self) -> Result<Option<Arc<dyn ToolView>>, Error> {
        Ok(None)
    }

    /// The features detected at startup.
    fn features(&self) -> &SandboxFeatures;
}

/// How actions are isolated, for flags and status output. A worker decides by [`Capabilities`]
/// instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Require namespaces; fail at startup without them.
    Namespaces,
    /// Only a separate session.
    None,
    /// Namespaces where they work, else none.
    Auto,
}
