//! What the client and the worker tell each other for `run --apply`. All paths in the messages are
//! relative to the checkout, and those of folders end with a slash unless they are empty.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The file in the input root that holds a [`ChangesRequest`] as JSON.
pub const CHANGES_REQUEST_FILE: &str = ".bbb-apply.json";

/// The output in the input root that holds a list of [`Change`] as JSON, the oldest first.
pub const CHANGES_FILE: &str = ".bbb-changes.json";

/// The output in the input root with the content of the changed files, under any names.
pub const CHANGED_CONTENT_FOLDER: &str = ".bbb-changes";

/// Asks how the runner's checkout differs from the sent files after the command. Beside the
/// `.gitignore` files there, it has all that decides which new files git ignores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesRequest {
    /// The checkout's folder in the input root.
    pub checkout: String,
    /// The folder of each repository, with its `core.excludesFile` and then its `info/exclude`.
    pub excludes: BTreeMap<String, String>,
    /// The `.gitignore` files that are ignored themselves and were not sent, by their folders.
    pub unsent_rules: BTreeMap<String, String>,
    /// The tracked files that the caller has deleted. Git ignores no tracked file.
    pub deleted: BTreeSet<String>,
    /// Whether small files may come in bundles.
    #[serde(default)]
    pub accepts_bundles: bool,
}

/// A path at which the runner's checkout differs from the sent files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Not validated.
    pub path: String,
    /// `None` if neither a file nor a symlink is there now.
    pub content: Option<ChangedContent>,
}

/// What is at a changed path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangedContent {
    /// A regular file.
    File {
        /// Its SHA-256 in hexadecimal.
        hash: String,
        /// Its length.
        size_bytes: u64,
        /// Whether it has the executable bit.
        is_executable: bool,
        /// Without this, the file is a blob of its own.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        bundle: Option<BundlePlace>,
    },
    /// A symlink with this target.
    Symlink(String),
}

/// Where the content of a changed file is in a blob that joins several of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundlePlace {
    /// The SHA-256 of that blob in hexadecimal.
    pub hash: String,
    /// Its length.
    pub size_bytes: u64,
    /// The position of the file's first byte.
    pub offset: u64,
}
