//! What a machine knows of the runs of `deploy`. The record is a stored format.

use serde::{Deserialize, Serialize};

/// What each machine keeps besides its settings, so that a folder can be rebuilt from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) machines: String,
    pub(super) workers: String,
    /// `BBB_WORKER_SLOTS` of the folder, which a machine's own number replaces in its settings.
    pub(super) slots: Option<String>,
    pub(super) server: Option<String>,
    pub(super) ca: Option<String>,
    /// The folder's unit, if the user has taken it over.
    pub(super) unit: Option<String>,
    /// The last is the one whose settings the machine has.
    pub(super) deploys: Vec<DeployId>,
}

/// A run that has changed the contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeployId {
    pub(super) number: u64,
    /// Tells apart the runs from two copies of a folder.
    pub(super) random: u32,
    pub(super) by: String,
}

/// Who runs this program, for the messages that other operators get.
pub(super) fn operator() -> String {
    let system = rustix::system::uname();
    let user = std::env::var("USER").unwrap_or_else(|_| "somebody".to_owned());
    format!("{user}@{}", system.nodename().to_string_lossy())
}
