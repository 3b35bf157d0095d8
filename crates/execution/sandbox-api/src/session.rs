//! [`Session`]: a sandbox that outlives its commands, as the runners of the subcommand `run` need.

use std::os::fd::OwnedFd;

use bbb_dyn_async::dyn_async;
use serde::{Deserialize, Serialize};

use crate::{Control, Error, Network, Request, Status};

/// A sandbox that runs one command after another. The processes that a command leaves behind stay.
/// Dropping the session kills them all in the background; [`Request::guard`] is dropped when that
/// is done.
///
/// After an error, drop the session.
#[dyn_async]
pub trait Session: Send + Sync {
    /// Starts a command, with the arguments, environment, working directory, stdout, stderr and
    /// secrets of `request`. Without `stdin`, it reads `/dev/null`. The earlier command must have
    /// ended. Not cancel-safe.
    ///
    /// # Errors
    /// If the request is invalid, or the sandbox has ended.
    async fn start(&mut self, request: &Request, stdin: Option<OwnedFd>) -> Result<(), Error>;

    /// Waits until the command's first process has exited, and its output is in the files.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Setup`] if the command could not start. Others if its output was lost, or the
    /// sandbox has ended.
    async fn wait(&mut self) -> Result<Status, Error>;

    /// Sends SIGINT to the command's process group, as Ctrl-C does. What remains of the group is
    /// killed when the first process exits. Not cancel-safe.
    ///
    /// # Errors
    /// If the sandbox has ended.
    async fn interrupt(&mut self) -> Result<(), Error>;

    /// Kills the processes whose first argument does not begin with `prefix`, and waits for their
    /// end. Call it between two commands. Not cancel-safe.
    ///
    /// # Errors
    /// If the sandbox has ended.
    async fn end_processes_except(&mut self, prefix: &str) -> Result<Survivors, Error>;

    /// Turns [`Network::Withheld`] into [`Network::Bridge`] or [`Network::Internet`].
    ///
    /// # Errors
    /// If the session has another network, or its firewall cannot be changed.
    async fn open_network(&mut self, network: Network) -> Result<(), Error>;

    /// Stops, continues and measures all processes of the sandbox.
    fn control(&mut self) -> &mut dyn Control;
}

/// What [`Session::end_processes_except`] has left in the sandbox, apart from its folders.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Survivors {
    /// The arguments of each process.
    pub command_lines: Vec<Vec<String>>,
    /// Whether there is a file in `/dev/shm`, or an object of System V IPC.
    pub has_shared_memory: bool,
}
