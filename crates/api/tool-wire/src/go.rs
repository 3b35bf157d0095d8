//! The JSON messages with which `gocacheprog` looks up and stores entries of Go's build cache on a
//! node. The command also stores an [`Output`] as JSON, so no field may be renamed.

use serde::{Deserialize, Serialize};

use crate::WireDigest;

/// The name of Go's cache in a node's routes and entries.
pub const TOOL: &str = "go";

/// The most actions that one request may name.
pub const MAX_BATCH: usize = 256;

/// An action's output. `POST store` takes a list of these. `POST lookup` takes a list of actions,
/// and returns an output or `null` for each.
#[derive(Debug, Deserialize, Serialize)]
pub struct Output {
    /// Go's id of the action.
    pub action: String,
    /// The content.
    #[serde(flatten)]
    pub blob: WireDigest,
    /// Go's id of the output.
    pub id: String,
    /// How long the action took.
    pub made_in_us: u64,
    /// When the output was built, in Unix nanoseconds. Zero if unknown, which is safe: Go then
    /// takes a test result as older than any `go clean -testcache`, and ignores it.
    #[serde(default)]
    pub made_at_ns: u64,
}
