//! The health findings of workers. The scheduler keeps them, because an external worker is in no
//! node's view of the cluster.
//!
//! The ids are part of the protocol, and are those that nodes show. A node ignores an unknown one.

use std::collections::BTreeMap;

/// The cause of each finding, by the id of its kind. A cause is lowercase and has no full stop.
pub type WorkerFindings = BTreeMap<String, String>;

/// Why a node or an external worker has stepped aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfitness {
    /// As for a finding.
    pub cause: String,
    /// What becomes of the commands that run there.
    pub commands: RunningCommands,
    /// Whether the node still serves its clients, because they may know no other one.
    pub keeps_clients: bool,
}

impl Unfitness {
    /// Whether the node answers 503 at `/healthz`, and refuses its clients.
    pub const fn sends_clients_away(&self) -> bool {
        !self.keeps_clients
    }
}

/// What becomes of the running commands of a worker that has stepped aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunningCommands {
    /// They go on, because they may outlast the fault.
    GoOn,
    /// Their outputs could not be stored, so those that suit another worker move there.
    Move,
    /// The disk hangs, so the worker gives up all of them.
    AreStuck,
}

/// The worker's last tasks have all ended with a fault.
pub const WORKER_FAILING: &str = "worker_failing";
/// Another process keeps trying to attach under the worker's name.
pub const DUPLICATE_WORKER: &str = "duplicate_worker";
/// The worker's token will soon expire.
pub const TOKEN_EXPIRING: &str = "token_expiring";
/// The worker's `--default_image` is not that of its node.
pub const DEFAULT_IMAGE_DIFFERS: &str = "default_image_differs";
/// Writes to the worker's disk do not return, so it has given up its tasks.
pub const DISK_HANGS: &str = "disk_hangs";
