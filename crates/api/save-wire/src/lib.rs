//! The JSON messages between the commands `cache save` and `cache restore` and a node.
//!
//! Each side has its own type `P` for a set of paths. A node keeps any text, while the commands refuse a path that
//! leaves their folder. A node also stores a [`Saved`] as JSON, so no field may be renamed.

use bbb_digest::{Digest, DigestError, Function};
use serde::{Deserialize, Serialize};

/// The name of these commands' cache in a node's routes and entries.
pub const TOOL: &str = "files";

/// One save, as `POST save` takes it.
#[derive(Debug, Deserialize, Serialize)]
pub struct Saved<P> {
    /// The name that the user gave.
    pub key: String,
    /// The root `Directory`.
    #[serde(flatten)]
    pub root: BlobName,
    /// The files' times and modes, which only the commands read. Clients and nodes up to f8e1ca7f store none.
    pub attributes: Option<BlobName>,
    /// What was saved of the tree.
    pub paths: P,
    /// The size of all files.
    pub content_bytes: u64,
}

/// What `POST restore` takes.
#[derive(Debug, Deserialize, Serialize)]
pub struct Wanted<P> {
    /// The name of the save.
    pub key: String,
    /// Prefixes of other keys, which are tried in this order.
    pub fallbacks: Vec<String>,
    /// Empty for all that were saved under the key.
    #[serde(default)]
    pub paths: P,
}

/// The saves of one key, as `POST restore` returns them. A miss is `null`.
#[derive(Debug, Deserialize, Serialize)]
pub struct Found<P> {
    /// The last one.
    #[serde(flatten)]
    pub latest: Saved<P>,
    /// The others, oldest first.
    #[serde(default = "Vec::new")]
    pub earlier: Vec<Saved<P>>,
}

/// A SHA-256 digest that has not been validated.
#[derive(Debug, Deserialize, Serialize)]
pub struct BlobName {
    hash: String,
    size: i64,
}

impl BlobName {
    /// The name of a SHA-256 digest.
    #[must_use]
    pub fn of(digest: Digest) -> Self {
        Self { hash: digest.hex().to_string(), size: digest.size_bytes().cast_signed() }
    }

    /// Validates the name.
    ///
    /// # Errors
    /// If the hash is no SHA-256 hash, or the size is negative.
    pub fn digest(&self) -> Result<Digest, DigestError> {
        Digest::parse(Function::Sha256, &self.hash, self.size)
    }
}
