//! Whether an asset is a blob or a directory. Requests, record keys and records all depend on it.

/// What an asset is: the Remote Asset API has separate calls for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AssetKind {
    /// A single blob.
    Blob,
    /// A directory tree.
    Directory,
}
