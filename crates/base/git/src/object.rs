//! The names of git's objects.

use std::{fmt, str::FromStr};

use bbb_digest::{Digest, Function, Hasher};
use serde::{Deserialize, Serialize};

/// The hash function of a repository.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectFormat {
    /// Git's default.
    #[default]
    Sha1,
    /// That of `git init --object-format=sha256`.
    Sha256,
}

/// The name of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ObjectId {
    /// Filled up with zeros.
    bytes: [u8; 32],
    len: u8,
}

/// Computes the name of a blob from its content.
pub struct BlobHasher(Hasher);

impl ObjectFormat {
    /// The length of a raw hash.
    pub const fn hash_bytes(self) -> usize {
        self.function().hash_len()
    }

    /// The name of the blob with this content.
    pub fn blob_id(self, content: &[u8]) -> ObjectId {
        let mut hasher = BlobHasher::new(self, content.len() as u64);
        hasher.update(content);
        hasher.finish()
    }

    pub(crate) fn tree_id(self, content: &[u8]) -> ObjectId {
        let mut hasher = self.hasher();
        hasher.update(format!("tree {}\0", content.len()).as_bytes());
        hasher.update(content);
        ObjectId::of_digest(hasher.finish())
    }

    const fn function(self) -> Function {
        match self {
            Self::Sha1 => Function::Sha1,
            Self::Sha256 => Function::Sha256,
        }
    }

    pub(crate) fn hasher(self) -> Hasher {
        Hasher::new(self.function(), /* size_bytes */ 0)
    }

    /// Appends the checksum with which git's files end.
    pub(crate) fn seal(self, mut bytes: Vec<u8>) -> Vec<u8> {
        let mut hasher = self.hasher();
        hasher.update(&bytes);
        bytes.extend(hasher.finish().hash());
        bytes
    }
}

impl ObjectId {
    /// `None` unless `hash` has the length of an [`ObjectFormat`].
    pub fn from_bytes(hash: &[u8]) -> Option<Self> {
        matches!(hash.len(), 20 | 32).then(|| Self::of(hash))
    }

    /// The raw hash.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }

    pub(crate) fn of_digest(digest: Digest) -> Self {
        Self::of(digest.hash())
    }

    fn of(hash: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes[..hash.len()].copy_from_slice(hash);
        Self { bytes, len: hash.len() as u8 }
    }
}

impl FromStr for ObjectId {
    type Err = &'static str;

    fn from_str(hex: &str) -> Result<Self, Self::Err> {
        let mut bytes = [0; 32];
        let hash = &mut bytes[..(hex.len() / 2).min(32)];
        let decoded = const_hex::decode_to_slice(hex, hash).ok();
        decoded.and_then(|()| Self::from_bytes(hash)).ok_or("not the name of a git object")
    }
}

impl TryFrom<String> for ObjectId {
    type Error = &'static str;

    fn try_from(hex: String) -> Result<Self, Self::Error> {
        hex.parse()
    }
}

impl From<ObjectId> for String {
    fn from(id: ObjectId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&const_hex::encode(self.as_bytes()))
    }
}

impl BlobHasher {
    /// For a content of this length.
    pub fn new(format: ObjectFormat, size_bytes: u64) -> Self {
        let mut hasher = format.hasher();
        hasher.update(format!("blob {size_bytes}\0").as_bytes());
        Self(hasher)
    }

    /// Adds the next part of the content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The blob's name.
    pub fn finish(self) -> ObjectId {
        ObjectId::of_digest(self.0.finish())
    }
}
