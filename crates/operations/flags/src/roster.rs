//! The roster: the machines that a cluster should have. `deploy` puts it on each node, and the
//! nodes compare it with the members that they find.

use serde::{Deserialize, Serialize};

/// Where `deploy` puts the roster, as JSON.
pub const FILE: &str = "/etc/buildbuildbuild/roster";

/// The last component of [`FILE`].
pub fn file_name() -> &'static str {
    FILE.rsplit('/').next().unwrap_or(FILE)
}

/// The machines as of one run of `deploy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Counts the runs of `deploy` that have changed something. The machine that has this file has
    /// the settings of that run.
    pub deploy: u64,
    /// The nodes and the external workers.
    pub machines: Vec<RosterEntry>,
}

/// A machine that should be in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    /// As the operator names it to `deploy`.
    pub host: String,
    /// Its `--node_name`. `None` until its node or worker has first started.
    pub name: Option<String>,
    /// Whether it runs an external worker, which is no member.
    pub is_worker: bool,
    /// Whether `deploy --skip` has left it with earlier settings.
    pub is_skipped: bool,
}
