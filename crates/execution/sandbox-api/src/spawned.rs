//! The handles to a long-running command, such as a persistent worker, that
//! [`crate::Sandbox::spawn`] has started.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bbb_dyn_async::dyn_async;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;

use crate::{Error, Exit};

/// A command that runs until it exits or [`Spawned::process`] is dropped, and the pipes to it.
#[derive(Debug)]
pub struct Spawned {
    /// Writes to the command's stdin. The command reads end-of-file after this is dropped.
    pub stdin: pipe::Sender,
    /// Reads the command's stdout. End-of-file comes once the command has ended, even if it closed
    /// its stdout earlier.
    pub stdout: pipe::Receiver,
    /// Stops, continues and measures the command.
    pub control: Box<dyn Control>,
    /// Waits for the command's end, and kills the command on drop.
    pub process: Box<dyn Process>,
}

/// A command and its descendants. Dropping the handle kills them all in the background;
/// [`crate::Request::guard`] is dropped when that is done.
#[dyn_async]
pub trait Process: fmt::Debug + Send + Sync {
    /// Waits until the command and all its descendants have exited. Cancel-safe; a later call
    /// returns the same result.
    ///
    /// # Errors
    /// As for [`crate::Sandbox::run`]. A sandbox that could not be set up and a lost launcher are
    /// reported here.
    async fn wait(&mut self) -> Result<Exit, Error>;
}

/// Stops, continues and measures a command.
///
/// No call is cancel-safe. After an error or a cancelled call, kill the command.
#[dyn_async]
pub trait Control: fmt::Debug + Send + Sync {
    /// Stops the command's processes with SIGSTOP. A command can undo that by a timer that sends
    /// SIGCONT.
    ///
    /// # Errors
    /// If the command has ended.
    async fn suspend(&mut self) -> Result<OpenFolders, Error>;

    /// Lets the command's processes continue.
    ///
    /// # Errors
    /// If the command has ended.
    async fn resume(&mut self) -> Result<(), Error>;

    /// The total context switches of the command's threads, or `None` unless all of them sleep.
    /// Threads are read one by one, so only two equal results prove that the command is idle.
    ///
    /// # Errors
    /// If the command has ended.
    async fn idle_context_switches(&mut self) -> Result<Option<u64>, Error>;

    /// Measures the command.
    ///
    /// # Errors
    /// If the command has ended.
    async fn measure(&mut self) -> Result<UsageSample, Error>;
}

/// A command's resource usage since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageSample {
    /// Processor time in user mode, in steps of 10 ms.
    pub user: Duration,
    /// Processor time in the kernel, in steps of 10 ms.
    pub system: Duration,
    /// The resident sets of its processes now.
    pub resident_bytes: u64,
    /// Whether the kernel may have killed one of its processes for lack of memory, or its bridge
    /// network has ended.
    pub has_lost_process: bool,
}

/// The folders that a command would lose if they were removed and created again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFolders {
    /// The inode numbers of its working directories, its open folders and all that it watches, on
    /// any file system.
    pub inodes: BTreeSet<u64>,
    /// Whether it watches anything with inotify.
    pub has_watches: bool,
}
