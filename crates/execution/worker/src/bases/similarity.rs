//! Summarizes a tree by its largest directories, so that the base cache can estimate similarity
//! without comparing whole trees. Pure.

use std::{
    collections::BinaryHeap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_store::Subtree;

/// The maximum number of directories in a summary.
const MAX_SUMMARY_ENTRIES: usize = 16;

/// Smaller directories are left out of the summary, except the root.
const MIN_NODES: u64 = 16;

/// Divides the score of directories with the same path but different digests. Such directories are
/// usually similar, but that is not certain.
const UNEQUAL_SHARE: u64 = 8;

/// The largest directories of a tree, sorted by path hash.
#[derive(Debug)]
pub(crate) struct TreeSummary(Box<[SummaryEntry]>);

#[derive(Clone, Copy, Debug)]
struct SummaryEntry {
    /// The hash of the path. A collision only worsens the estimate.
    path: u64,
    digest: Digest,
    nodes: u64,
}

impl TreeSummary {
    pub(crate) fn of(tree: &Arc<Subtree>) -> Self {
        let mut tree_summary = Vec::new();
        let mut heap = BinaryHeap::from([ByNodeCount { path: 0, tree }]);
        while tree_summary.len() < MAX_SUMMARY_ENTRIES
            && let Some(ByNodeCount { path, tree }) = heap.pop()
        {
            tree_summary.push(SummaryEntry { path, digest: tree.digest(), nodes: nodes(tree) });
            let large = tree.below().filter(|(_, below)| nodes(below) >= MIN_NODES);
            heap.extend(large.map(|(node, below)| {
                let mut hasher = DefaultHasher::new();
                (path, node.name.as_str()).hash(&mut hasher);
                ByNodeCount { path: hasher.finish(), tree: below }
            }));
        }
        tree_summary.sort_unstable_by_key(|entry| entry.path);
        Self(tree_summary.into())
    }

    /// A similarity score. Higher means that the trees probably share more nodes.
    pub(crate) fn similarity(&self, other: &Self) -> u64 {
        let mut others = other.0.iter().peekable();
        let shared = self.0.iter().filter_map(|one| {
            while others.next_if(|other| other.path < one.path).is_some() {}
            let other = others.next_if(|other| other.path == one.path)?;
            Some(if one.digest == other.digest {
                one.nodes
            } else {
                one.nodes.min(other.nodes) / UNEQUAL_SHARE
            })
        });
        shared.fold(0, u64::saturating_add)
    }
}

/// A directory, ordered by node count.
struct ByNodeCount<'a> {
    path: u64,
    tree: &'a Subtree,
}

/// The node count, including the directory itself.
fn nodes(tree: &Subtree) -> u64 {
    tree.totals().nodes.saturating_add(1)
}

impl Ord for ByNodeCount<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (nodes(self.tree), self.path).cmp(&(nodes(other.tree), other.path))
    }
}

impl PartialOrd for ByNodeCount<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByNodeCount<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByNodeCount<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_trees::NodeSpec;

    /// A directory of so many files.
    fn files(of: &str, count: usize) -> NodeSpec {
        let names: Vec<_> = (0..count).map(|file| format!("f{file}")).collect();
        NodeSpec::directory(names.iter().map(|name| (name.as_str(), NodeSpec::file(of))))
    }

    async fn tree_summary(
        nodes: impl IntoIterator<Item = (&'static str, NodeSpec)>,
    ) -> TreeSummary {
        TreeSummary::of(&NodeSpec::directory(nodes).build().await)
    }

    #[tokio::test]
    async fn trees_that_share_more_nodes_score_higher() {
        let tree = tree_summary([("sdk", files("sdk", 100)), ("src", files("one", 20))]).await;
        let similar = tree_summary([("sdk", files("sdk", 100)), ("src", files("two", 20))]).await;
        let other_sdk = tree_summary([("sdk", files("new", 100)), ("src", files("one", 20))]).await;
        let moved = tree_summary([("lib", files("sdk", 100)), ("src", files("two", 20))]).await;
        let [similar, other_sdk, moved] =
            [similar, other_sdk, moved].map(|it| it.similarity(&tree));
        assert!(
            similar > other_sdk && other_sdk > moved && moved > 0,
            "{similar} {other_sdk} {moved}"
        );
    }

    #[tokio::test]
    async fn summary_size_is_bounded() {
        let names: Vec<_> = (0..100).map(|directory| format!("d{directory}")).collect();
        let nodes = names.iter().map(|name| (name.as_str(), files(name, 20)));
        let tree_summary = TreeSummary::of(&NodeSpec::directory(nodes).build().await);
        assert_eq!(tree_summary.0.len(), MAX_SUMMARY_ENTRIES);
        assert_eq!(TreeSummary::of(&files("few", 3).build().await).0.len(), 1);
    }
}
