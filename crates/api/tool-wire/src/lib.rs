//! The JSON messages of the commands `cache save`, `cache restore` and `gocacheprog`. The client
//! (`bbb-client`) and the node (`bbb-tool-caches`) share these definitions. The crate knows no
//! files and no stores.

pub mod files;
pub mod go;

use bbb_digest::{Digest, DigestError, Function};
use serde::{Deserialize, Serialize};

/// A SHA-256 digest that has not been validated.
#[derive(Debug, Deserialize, Serialize)]
pub struct WireDigest {
    hash: String,
    /// In bytes.
    pub size: i64,
}

impl WireDigest {
    /// The wire form of a SHA-256 digest.
    #[must_use]
    pub fn of(digest: Digest) -> Self {
        Self { hash: digest.hex().to_string(), size: digest.size_bytes().cast_signed() }
    }

    /// Validates the digest.
    ///
    /// # Errors
    /// If the hash is no SHA-256 hash, or the size is negative.
    pub fn digest(&self) -> Result<Digest, DigestError> {
        Digest::parse(Function::Sha256, &self.hash, self.size)
    }
}
