//! Finds the changed files between two Merkle trees of inputs or outputs, to explain a cache miss
//! or nondeterminism. It descends only where digests differ, and stops at fixed limits.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_reapi::{Directory, Tree};
use bbb_rows::Change;
use bbb_store::{Cas, CasExt as _};
use serde::Serialize;

use crate::load::{Error, if_readable, read_directory};
use crate::text_diff::{TextDiff, diff_blobs};
use crate::tree::{TreeEntry, TreeNode, entries};

pub(crate) const MAX_CHANGES: usize = 100;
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

impl TreeDiff {
    /// Whether the trees differ, but no path below their roots can be named.
    pub fn is_opaque(&self) -> bool {
        self.changes.first().is_some_and(|first| first.path == ".")
    }

    /// Compares the contents of the first changed files, and masks them by `rules`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the store fails.
    pub async fn add_lines(&mut self, cas: &dyn Cas, rules: &Arc<Redaction>) -> Result<(), Error> {
        let mut left = MAX_TEXT_DIFFS;
        for change in &mut self.changes {
            if let Some(TreeNode::File { digest: before, .. }) = change.before
                && let Some(TreeNode::File { digest: after, .. }) = change.after
                && before != after
                && left > 0
            {
                left -= 1;
                let (text, invisible) = diff_blobs(cas, rules, before, after).await?;
                (change.text, change.invisible) = (Some(text), invisible);
            }
        }
        Ok(())
    }
}

/// A path that was added, removed or changed. It is a directory only if no differing entry can be
/// named: the directory is empty or not in the cache, or only modes and times differ.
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
    /// What happened to the content, if a reader cannot see it, such as `lost its final newline`.
    pub invisible: Option<&'static str>,
}

impl FileChange {
    pub(crate) fn new(path: String, before: Option<TreeNode>, after: Option<TreeNode>) -> Self {
        Self { path, before, after, text: None, invisible: None }
    }

    /// What happened, to follow the path in a sentence.
    pub fn verb(&self) -> String {
        let (
            Some(TreeNode::File { digest: before, executable: was_executable }),
            Some(TreeNode::File { digest: after, executable }),
        ) = (&self.before, &self.after)
        else {
            return Change::between(self.before.as_ref(), self.after.as_ref()).verb().to_owned();
        };
        let content = (before != after).then(|| self.invisible.unwrap_or("changed"));
        let mode = if *executable { "became executable" } else { "is no longer executable" };
        let mode = (was_executable != executable).then_some(mode);
        content.into_iter().chain(mode).collect::<Vec<_>>().join(" and ")
    }
}

/// Compares the trees below two `Directory` messages. Changed lines are masked by `rules`.
///
/// # Errors
/// [`Error::Unavailable`] if the store fails.
pub async fn diff_trees(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Digest,
    after: Digest,
) -> Result<TreeDiff, Error> {
    let mut diff = changed_paths(cas, before, after).await?;
    diff.add_lines(cas, rules).await?;
    Ok(diff)
}

/// Like [`diff_trees`], but reads no file.
///
/// # Errors
/// As [`diff_trees`].
pub async fn changed_paths(
    cas: &dyn Cas,
    before: Digest,
    after: Digest,
) -> Result<TreeDiff, Error> {
    changed_paths_among(cas, before, after, &|_| true).await
}

/// Says whether a change is of interest. If a directory is not, nothing below it is.
pub type ChangeFilter<'a> = &'a (dyn Fn(&FileChange) -> bool + Sync);

/// Like [`changed_paths`], but has only the changes that are `wanted`.
///
/// # Errors
/// As [`diff_trees`].
pub async fn changed_paths_among(
    cas: &dyn Cas,
    before: Digest,
    after: Digest,
    wanted: ChangeFilter<'_>,
) -> Result<TreeDiff, Error> {
    let root = |digest| vec![TreeEntry { name: ".".into(), node: TreeNode::Directory { digest } }];
    walk(cas, root(before), root(after), wanted).await
}

pub(crate) async fn diff_entries(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Vec<TreeEntry>,
    after: Vec<TreeEntry>,
) -> Result<TreeDiff, Error> {
    let mut diff = walk(cas, before, after, &|_| true).await?;
    diff.add_lines(cas, rules).await?;
    Ok(diff)
}

/// Compares depth first. A differing directory is replaced by its differing entries, and is listed
/// itself only if none can be named.
async fn walk(
    cas: &dyn Cas,
    before: Vec<TreeEntry>,
    after: Vec<TreeEntry>,
    wanted: ChangeFilter<'_>,
) -> Result<TreeDiff, Error> {
    let mut reader = DirectoryReader { cas, embedded: HashMap::new(), directories: 0, bytes: 0 };
    let mut changes = Vec::new();
    let mut has_dropped_paths = false;
    let mut pending = first_reversed(differing(".", before, after));
    while changes.len() < MAX_CHANGES
        && let Some(change) = pending.pop()
    {
        let mut below = Vec::new();
        let mut has_changed_entries = false;
        if let Some((before, after)) = reader.list_both(&change).await? {
            let mut all = differing(&change.path, before, after).peekable();
            let is_in_both = change.before.is_some() && change.after.is_some();
            has_changed_entries = is_in_both && all.peek().is_some();
            below = first_reversed(all.filter(wanted));
        }
        if below.is_empty() && !has_changed_entries {
            changes.push(change);
        }
        pending.append(&mut below);
        // Without a filter, each pending path gives at least one change, so the paths beyond
        // `MAX_CHANGES` can never be shown and are dropped.
        has_dropped_paths |= pending.len() > MAX_CHANGES;
        pending.drain(..pending.len().saturating_sub(MAX_CHANGES + 1));
    }
    Ok(TreeDiff {
        changes,
        truncated: has_dropped_paths || !pending.is_empty() || reader.is_exhausted(),
    })
}

/// The entries that differ, in the order of their names.
fn differing(
    parent: &str,
    before: Vec<TreeEntry>,
    after: Vec<TreeEntry>,
) -> impl Iterator<Item = FileChange> {
    let mut pairs: BTreeMap<_, _> =
        before.into_iter().map(|entry| (entry.name, (Some(entry.node), None))).collect();
    for entry in after {
        let (_, after) = pairs.entry(entry.name).or_default();
        *after = Some(entry.node);
    }
    let pairs = pairs.into_iter().filter(|(_, (before, after))| before != after);
    pairs.map(move |(name, (before, after))| {
        let path = if matches!(parent, "" | ".") { name } else { format!("{parent}/{name}") };
        FileChange::new(path, before, after)
    })
}

/// As many `changes` as can be shown, reversed so that `walk` pops them in their order.
fn first_reversed(changes: impl Iterator<Item = FileChange>) -> Vec<FileChange> {
    let mut first: Vec<_> = changes.take(MAX_CHANGES + 1).collect();
    first.reverse();
    first
}

/// The entries of a directory, and the directories that came with it in a `Tree` message.
#[derive(Default)]
struct Listing {
    entries: Vec<TreeEntry>,
    embedded: Vec<(Digest, Directory)>,
}

/// Reads directories until a limit is reached.
struct DirectoryReader<'a> {
    cas: &'a dyn Cas,
    /// The directories inside the `Tree` messages read so far.
    embedded: HashMap<Digest, Directory>,
    directories: usize,
    bytes: u64,
}

impl DirectoryReader<'_> {
    /// The entries below both sides; `None` if one is no directory or cannot be read. An absent
    /// side has no entries.
    async fn list_both(
        &mut self,
        change: &FileChange,
    ) -> Result<Option<(Vec<TreeEntry>, Vec<TreeEntry>)>, Error> {
        let [before, after] = [change.before.as_ref(), change.after.as_ref()];
        if !before.into_iter().chain(after).all(|node| self.admit(node)) {
            return Ok(None);
        }
        let read = tokio::try_join!(self.read(before), self.read(after));
        let Some((before, after)) = if_readable(read)? else { return Ok(None) };
        self.embedded.extend(before.embedded.into_iter().chain(after.embedded));
        Ok(Some((before.entries, after.entries)))
    }

    /// Counts a directory against the limits. Returns whether it is one, and may be read.
    fn admit(&mut self, node: &TreeNode) -> bool {
        let (TreeNode::Directory { digest } | TreeNode::Tree { digest }) = *node else {
            return false;
        };
        self.directories += 1;
        self.bytes += digest.size_bytes();
        !self.is_exhausted()
    }

    async fn read(&self, node: Option<&TreeNode>) -> Result<Listing, Error> {
        let plain =
            |directory: &Directory| Listing { entries: entries(directory), embedded: Vec::new() };
        Ok(match node {
            Some(&TreeNode::Directory { digest }) => match self.embedded.get(&digest) {
                Some(directory) => plain(directory),
                None => plain(&read_directory(self.cas, digest).await?),
            },
            Some(&TreeNode::Tree { digest }) => {
                let tree = Tree::decode(
                    digest.function(),
                    &self.cas.get_bytes(digest, MAX_READ_BYTES).await?,
                )?;
                Listing { entries: entries(&tree.root), embedded: Vec::from_iter(tree.children) }
            }
            _ => Listing::default(),
        })
    }

    fn is_exhausted(&self) -> bool {
        self.directories > MAX_DIRECTORIES || self.bytes > MAX_READ_BYTES
    }
}
