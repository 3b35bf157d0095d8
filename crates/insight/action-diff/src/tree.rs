//! One type for the entries of input directories and the outputs of results, so that pages and
//! diffs treat both alike.

use bbb_digest::Digest;
use bbb_reapi::Directory;
use bbb_store::Cas;
use serde::Serialize;

use crate::json;
use crate::load::{Error, read_directory};

/// An entry of a directory, or an output of a result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TreeEntry {
    /// The name in its directory, or the path of an output.
    pub name: String,
    /// The file, directory or link under that name.
    #[serde(flatten)]
    pub node: TreeNode,
}

/// What a path refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum TreeNode {
    /// A regular file in the CAS.
    File {
        /// The digest of its content.
        #[serde(serialize_with = "json::digest")]
        digest: Digest,
        /// Whether it can be executed.
        executable: bool,
    },
    /// A directory whose subdirectories are separate blobs.
    Directory {
        /// The digest of a `Directory` message.
        #[serde(serialize_with = "json::digest")]
        digest: Digest,
    },
    /// An output directory that is stored as one message.
    Tree {
        /// The digest of a `Tree` message.
        #[serde(serialize_with = "json::digest")]
        digest: Digest,
    },
    /// A symbolic link, which is not followed.
    Symlink {
        /// Where it points.
        target: String,
    },
}

impl TreeNode {
    /// The digest, unless this is a symbolic link.
    pub fn digest(&self) -> Option<Digest> {
        match self {
            Self::File { digest, .. } | Self::Directory { digest } | Self::Tree { digest } => {
                Some(*digest)
            }
            Self::Symlink { .. } => None,
        }
    }
}

/// Lists one directory: subdirectories, then files, then links.
///
/// # Errors
/// See [`Error`].
pub async fn list_directory(cas: &dyn Cas, digest: Digest) -> Result<Vec<TreeEntry>, Error> {
    Ok(entries(&read_directory(cas, digest).await?))
}

/// The entries of a directory that is already in memory, in the order of [`list_directory`].
pub fn entries(directory: &Directory) -> Vec<TreeEntry> {
    let directories = directory
        .directories
        .iter()
        .map(|node| (&node.name, TreeNode::Directory { digest: node.digest }));
    let files = directory.files.iter().map(|node| {
        (&node.name, TreeNode::File { digest: node.digest, executable: node.is_executable })
    });
    let links = directory
        .symlinks
        .iter()
        .map(|node| (&node.name, TreeNode::Symlink { target: node.target.clone() }));
    let all = directories.chain(files).chain(links);
    all.map(|(name, node)| TreeEntry { name: name.as_str().to_owned(), node }).collect()
}
