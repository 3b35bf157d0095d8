//! The errors of starting a sandbox and of running a command in it. Each says whether the command
//! may have run.

use std::io;

use crate::exit::Exit;

/// An execution that gave no [`crate::Exit`]. Never the action's own failure.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request can never be run as it is; nothing happened.
    #[error("request cannot be run: {0}")]
    Invalid(String),
    /// The sandbox could not be set up; the command did not run.
    #[error("cannot {what}")]
    Setup {
        /// The step that failed.
        what: String,
        /// The OS error.
        source: io::Error,
    },
    /// The launcher could not be started (again); the command did not run.
    #[error("the sandbox launcher failed to start")]
    Start(#[from] StartError),
    /// The launcher or the action's init (the parent of its command) died; the command may have
    /// run, and is dead now.
    #[error("the sandbox's launcher or init process died while the command ran")]
    Lost,
    /// The kernel killed a process of the action, and not for the action's own limit. The outputs
    /// cannot be trusted.
    #[error("the machine ran out of memory and killed a process of the action")]
    OutOfMemory(Box<Exit>),
    /// Like [`Error::OutOfMemory`], but the victim is unknown because the action had no cgroup.
    #[error(
        "the machine ran out of memory and killed a process, possibly of this action (the action has no cgroup, so the process is unknown)"
    )]
    PossiblyOutOfMemory(Box<Exit>),
    /// Part of the command's output is lost, for example to a full disk. The command was killed.
    #[error("cannot store the command's stdout or stderr")]
    Stream(#[source] io::Error),
    /// The [`crate::TopLayer`] stopped answering, so the command may have missed inputs.
    #[error("the FUSE layer of the inputs ended while the command ran")]
    TopLayer(#[source] io::Error),
    /// The command lost its [`crate::Network::Bridge`].
    #[error("slirp4netns ended while the command ran")]
    BridgeLost,
}

/// The sandbox cannot start on this machine with this configuration.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No folder was configured, or one is not absolute.
    #[error("configuration of the sandbox: {0}")]
    Config(String),
    /// The launcher process could not be spawned.
    #[error("cannot execute the launcher")]
    Execute(#[source] io::Error),
    /// The launcher could not set up the state that all actions share.
    #[error("cannot {what}")]
    Setup {
        /// The step that failed.
        what: String,
        /// The OS error.
        source: io::Error,
    },
    /// Actions could not read one of the configured system folders, or open one of the devices.
    #[error("cannot {what}")]
    Show {
        /// The step that failed, with the folder or device.
        what: String,
        /// The OS error.
        source: io::Error,
    },
    /// Actions would see one of the paths that are to be hidden.
    #[error("cannot {what}")]
    Hide {
        /// The step that failed, with the path.
        what: String,
        /// The OS error.
        source: io::Error,
    },
    /// The launcher exited without reporting an error.
    #[error("the launcher exited at startup")]
    Ended,
    /// The file system of the first configured folder refuses something that actions do, such as
    /// executing or renaming an input.
    #[error("{0}")]
    Folder(String),
    /// A self-test at startup could not be run.
    #[error("trial command did not run: {0}")]
    Trial(String),
}
