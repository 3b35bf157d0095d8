//! The settings of the services for clients, which the node derives from its flags.

use bbb_tracker::Tracker;

/// Settings of the client-facing services.
#[derive(Clone)]
pub struct Settings {
    /// Whether clients may write action results.
    pub client_results: bool,
    /// Whether actions can be run.
    pub exec_enabled: bool,
    /// The maximum blob size in bytes.
    pub max_blob_bytes: u64,
    /// Records cache lookups and transfers.
    pub tracker: Tracker,
}
