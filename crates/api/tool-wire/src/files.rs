//! The JSON messages with which `cache save` and `cache restore` store a CI job's folders on a node
//! and find them again.
//!
//! Each side has its own type `P` for a set of paths: a node accepts any text, while the commands
//! refuse a path that leaves their folder. A node also stores a [`SavedTree`] as JSON, so no field
//! may be renamed.

use serde::{Deserialize, Serialize};

use crate::WireDigest;

/// The name of these commands' cache in a node's routes and entries.
pub const TOOL: &str = "files";

/// A saved tree: the request body of `POST save`.
#[derive(Debug, Deserialize, Serialize)]
pub struct SavedTree<P> {
    /// The name that the user gave.
    pub key: String,
    /// The root `Directory`.
    #[serde(flatten)]
    pub root: WireDigest,
    /// The files' times and modes, which only the commands read. `None` in version 1 of the
    /// entries.
    pub attributes: Option<WireDigest>,
    /// The paths that the user saved.
    pub paths: P,
    /// The size of all files.
    pub content_bytes: u64,
    /// What a worker has noted about a save of `run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Set by the worker that reports a save of `run`. It is never stored with the entry, because
    /// the action leads to the files of the call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call: Option<SavingCall>,
}

/// The call that has made a save of `run`, from which the cluster has spares prepared.
#[derive(Debug, Deserialize, Serialize)]
pub struct SavingCall {
    /// The digest of its action.
    pub action: WireDigest,
    /// Equal for the calls whose spares replace each other.
    pub series: u64,
}

/// The request body of `POST restore`.
#[derive(Debug, Deserialize, Serialize)]
pub struct RestoreRequest<P> {
    /// The name of the save.
    pub key: String,
    /// Prefixes of other keys, which are tried in this order.
    pub fallbacks: Vec<String>,
    /// The paths to restore. Empty for all that were saved under the key.
    pub paths: P,
    /// Set by a worker that looks for a save of `run`, which counts as neither a hit nor a miss.
    #[serde(default)]
    pub is_of_worker: bool,
}

/// The saves of one key, as `POST restore` returns them. A miss is `null`.
#[derive(Debug, Deserialize, Serialize)]
pub struct RestoreResponse<P> {
    /// The latest save.
    #[serde(flatten)]
    pub latest: SavedTree<P>,
    /// The other saves, oldest first.
    pub earlier: Vec<SavedTree<P>>,
}
