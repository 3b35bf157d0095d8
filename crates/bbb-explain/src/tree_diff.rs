//! Compares two Merkle trees, descending only where digests differ.

use std::collections::{BTreeMap, HashMap};

use bbb_cas::{Cas, CasExt as _};
use bbb_digest::Digest;
use bbb_reapi::{Directory, Tree};
use serde::Serialize;

use crate::load::{Error, if_readable, read_directory};
use crate::text_diff::{TextDiff, diff_blobs};
use crate::tree::{TreeEntry, TreeNode, entries};

const MAX_CHANGES: usize = 100;
const MAX_TEXT_DIFFS: usize = 10;
const MAX_DIRECTORIES: usize = 1000;
/// The most bytes of directory messages that one comparison reads.
const MAX_READ_BYTES: u64 = 16 << 20;

/// The paths at which two trees differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TreeDiff {
    /// At most 100 changes, ordered by path.
    pub changes: Vec<FileChange>,
    /// Whether the comparison stopped at a limit.
    pub truncated: bool,
}

/// A path that was added, removed or changed. It is a directory only if no differing entry can be named: the
/// directory is empty or not in the cache, or only modes and times differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileChange {
    /// The path from the root; `.` for the root.
    pub path: String,
    /// `None` if the path was added.
    pub before: Option<TreeNode>,
    /// `None` if the path was removed.
    pub after: Option<TreeNode>,
    /// The difference in content, for the first ten changed files.
    pub text: Option<TextDiff>,
}

impl FileChange {
    /// What happened, to follow the path in a sentence.
    pub fn verb(&self) -> &'static str {
        match (&self.before, &self.after) {
            (None, _) => "was added",
            (_, None) => "was removed",
            (
                Some(TreeNode::File { digest: before, .. }),
                Some(TreeNode::File { digest, executable }),
            ) if before == digest => {
                if *executable {
                    "became executable"
                } else {
                    "is no longer executable"
                }
            }
            _ => "changed",
        }
    }
}

/// Compares the trees below two `Directory` messages.
///
/// # Errors
/// [`Error::Unavailable`] if the store fails.
pub async fn diff_trees(cas: &dyn Cas, before: Digest, after: Digest) -> Result<TreeDiff, Error> {
    let root = |digest| vec![TreeEntry { name: ".".into(), node: TreeNode::Directory { digest } }];
    diff_entries(cas, root(before), root(after)).await
}

pub(crate) async fn diff_entries(
    cas: &dyn Cas,
    before: Vec<TreeEntry>,
    after: Vec<TreeEntry>,
) -> Result<TreeDiff, Error> {
    let mut reader = Reader { cas, embedded: HashMap::new(), directories: 0, bytes: 0 };
    let mut changes = Vec::new();
    let mut pending = differing(".", before, after);
    while changes.len() < MAX_CHANGES
        && let Some(change) = pending.pop()
    {
        let mut below = Vec::new();
        if let Some(before) = reader.list(change.before.as_ref()).await?
            && let Some(after) = reader.list(change.after.as_ref()).await?
        {
            below = differing(&change.path, before, after);
        }
        if below.is_empty() {
            changes.push(change);
        }
        pending.append(&mut below);
        // Each pending path gives at least one change, so the others can never be shown.
        pending.drain(..pending.len().saturating_sub(MAX_CHANGES + 1));
    }
    add_text_diffs(cas, &mut changes).await?;
    Ok(TreeDiff { changes, truncated: !pending.is_empty() || reader.is_exhausted() })
}

/// The first entries that differ, in reverse order.
fn differing(parent: &str, before: Vec<TreeEntry>, after: Vec<TreeEntry>) -> Vec<FileChange> {
    let mut pairs: BTreeMap<_, _> =
        before.into_iter().map(|entry| (entry.name, (Some(entry.node), None))).collect();
    for entry in after {
        pairs.entry(entry.name).or_default().1 = Some(entry.node);
    }
    let pairs =
        pairs.into_iter().filter(|(_, (before, after))| before != after).take(MAX_CHANGES + 1);
    let mut changes = Vec::new();
    for (name, (before, after)) in pairs {
        let path = if matches!(parent, "" | ".") { name } else { format!("{parent}/{name}") };
        changes.push(FileChange { path, before, after, text: None });
    }
    changes.reverse();
    changes
}

async fn add_text_diffs(cas: &dyn Cas, changes: &mut [FileChange]) -> Result<(), Error> {
    let mut left = MAX_TEXT_DIFFS;
    for change in changes {
        if let Some(TreeNode::File { digest: before, .. }) = change.before
            && let Some(TreeNode::File { digest: after, .. }) = change.after
            && before != after
            && left > 0
        {
            left -= 1;
            change.text = Some(diff_blobs(cas, before, after).await?);
        }
    }
    Ok(())
}

/// Reads directories until a limit is reached.
struct Reader<'a> {
    cas: &'a dyn Cas,
    /// The directories inside the `Tree` messages read so far.
    embedded: HashMap<Digest, Directory>,
    directories: usize,
    bytes: u64,
}

impl Reader<'_> {
    /// The entries below a node; `None` if it is no directory or cannot be read. An absent node has no entries.
    async fn list(&mut self, node: Option<&TreeNode>) -> Result<Option<Vec<TreeEntry>>, Error> {
        let Some(node) = node else { return Ok(Some(Vec::new())) };
        let (TreeNode::Directory { digest } | TreeNode::Tree { digest }) = *node else {
            return Ok(None);
        };
        self.directories += 1;
        self.bytes += digest.size_bytes();
        if self.is_exhausted() {
            return Ok(None);
        }
        let directory = match (node, self.embedded.get(&digest)) {
            (TreeNode::Tree { .. }, _) => self.read_tree(digest).await,
            (_, Some(directory)) => return Ok(Some(entries(directory))),
            (_, None) => read_directory(self.cas, digest).await,
        };
        Ok(if_readable(directory)?.as_ref().map(entries))
    }

    async fn read_tree(&mut self, digest: Digest) -> Result<Directory, Error> {
        let tree =
            Tree::decode(digest.function(), &self.cas.get_bytes(digest, MAX_READ_BYTES).await?)?;
        self.embedded.extend(tree.children);
        Ok(tree.root)
    }

    fn is_exhausted(&self) -> bool {
        self.directories > MAX_DIRECTORIES || self.bytes > MAX_READ_BYTES
    }
}
