//! The in-memory form of a tree, used to validate and stage an action's inputs. Equal directories
//! of an instance share one value, within and across trees.

mod index;

use std::{
    mem,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, InstanceName};
use bbb_reapi::{Directory, DirectoryNode, NodeProperties, TreeBuilder};

use self::index::INDEX_ENTRY_BYTES;
pub(super) use self::index::SubtreeIndex;
use super::memory::Reservation;

/// A directory with all its descendants loaded.
///
/// A subtree and its descendants count against the tree memory budget while referenced, so avoid
/// holding many for a long time.
#[derive(Debug)]
pub struct Subtree {
    digest: Digest,
    directory: Arc<Directory>,
    /// The subdirectories, in the order of `directory.directories`.
    below: Box<[Arc<Subtree>]>,
    totals: Totals,
    confirmed_at: AtomicU64,
    index_ref: IndexRef,
    _memory: Reservation,
}

/// The index that lists a subtree while it is alive.
#[derive(Clone, Debug)]
pub(super) struct IndexRef {
    pub(super) instance: InstanceName,
    pub(super) index: Weak<SubtreeIndex>,
}

/// Statistics of a subtree. A shared directory counts once per occurrence, and sums saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Files.
    pub files: u64,
    /// Files, symlinks and directories, excluding the root.
    pub nodes: u64,
    /// The sizes of all files, in bytes.
    pub bytes: u64,
    /// The maximum directory depth, including the root.
    pub depth: u32,
    /// The length in bytes of the longest path relative to the root.
    pub path_len: usize,
    /// Whether a declared mode keeps even the owner from reading a file or entering a directory.
    pub has_unreadable_entries: bool,
    /// Whether any file is marked as part of a tool.
    pub has_tools: bool,
    /// The size in memory, in bytes.
    pub memory_bytes: u64,
}

impl Subtree {
    /// `below` must be in the order of `directory.directories`, and `memory` must cover
    /// [`memory_bytes`].
    pub(super) fn new(
        digest: Digest,
        directory: Arc<Directory>,
        below: Box<[Arc<Self>]>,
        index_ref: IndexRef,
        memory: Reservation,
    ) -> Self {
        let totals = Totals::of(&directory, &below);
        Self {
            digest,
            directory,
            below,
            totals,
            confirmed_at: AtomicU64::new(0),
            index_ref,
            _memory: memory,
        }
    }

    /// The digest of the root directory.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The root directory.
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// The subdirectories, in message order.
    pub fn children(&self) -> impl Iterator<Item = (&DirectoryNode, &Arc<Self>)> {
        self.directory.directories.iter().zip(&self.below)
    }

    /// The subdirectory at `index` of [`Self::children`].
    pub fn child_at(&self, index: usize) -> Option<(&DirectoryNode, &Arc<Self>)> {
        self.directory.directories.get(index).zip(self.below.get(index))
    }

    /// The subdirectory called `name`.
    pub fn child(&self, name: &str) -> Option<&Arc<Self>> {
        self.children().find_map(|(node, below)| (node.name.as_str() == name).then_some(below))
    }

    /// This tree with only those entries of its root whose names `keeps` accepts. The new root is
    /// in no store.
    pub fn filtered(&self, keeps: impl Fn(&str) -> bool) -> Arc<Self> {
        let mut directory = Directory::clone(&self.directory);
        directory.files.retain(|node| keeps(node.name.as_str()));
        directory.symlinks.retain(|node| keeps(node.name.as_str()));
        directory.directories.retain(|node| keeps(node.name.as_str()));
        let kept = self.children().filter(|(node, _)| keeps(node.name.as_str()));
        let below = kept.map(|(_, below)| Arc::clone(below)).collect();
        let digest = TreeBuilder::default().add(self.digest.function(), directory.clone());
        let unlisted = IndexRef { instance: self.instance().clone(), index: Weak::new() };
        Arc::new(Self::new(digest, directory.into(), below, unlisted, Reservation::default()))
    }

    /// The tree that this one stands for, with `directory` and the subdirectories `below` in its
    /// order. It keeps this digest, and is in no store.
    pub fn expanded(&self, directory: Arc<Directory>, below: Box<[Arc<Self>]>) -> Arc<Self> {
        let unlisted = IndexRef { instance: self.instance().clone(), index: Weak::new() };
        Arc::new(Self::new(self.digest, directory, below, unlisted, Reservation::default()))
    }

    /// The statistics of the whole subtree.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn instance(&self) -> &InstanceName {
        &self.index_ref.instance
    }

    /// When all blobs were last confirmed to exist, as a time of `PresenceClock`. 0 if never.
    pub(super) fn confirmed_at(&self) -> u64 {
        self.confirmed_at.load(Ordering::Relaxed)
    }

    /// Records a successful existence check. If two calls race, either value is valid.
    pub(super) fn set_confirmed_at(&self, at: u64) {
        self.confirmed_at.store(at, Ordering::Relaxed);
    }
}

impl Drop for Subtree {
    fn drop(&mut self) {
        // Drop iteratively, because recursion could overflow the stack.
        let mut dropped = Vec::from(mem::take(&mut self.below));
        while let Some(below) = dropped.pop() {
            if let Some(mut last) = Arc::into_inner(below) {
                dropped.extend(mem::take(&mut last.below));
            }
        }
        if let Some(index) = self.index_ref.index.upgrade() {
            index.unregister(&self.index_ref.instance, self.digest);
        }
    }
}

/// A subtree's size in memory, excluding its descendants.
pub(super) fn memory_bytes(directory: &Directory) -> u64 {
    /// The allocator's overhead per string.
    const ALLOCATION_OVERHEAD_BYTES: usize = 16;
    let names: usize =
        directory.names().map(|name| name.as_str().len() + ALLOCATION_OVERHEAD_BYTES).sum();
    let targets: usize = directory
        .symlinks
        .iter()
        .map(|link| link.target.capacity() + ALLOCATION_OVERHEAD_BYTES)
        .sum();
    let nodes = vec_bytes(&directory.files)
        + vec_bytes(&directory.directories)
        + vec_bytes(&directory.symlinks);
    let below = directory.directories.len() * size_of::<Arc<Subtree>>();
    let own = size_of::<Subtree>() + size_of::<Directory>();
    INDEX_ENTRY_BYTES + (own + nodes + names + targets + below) as u64
}

fn vec_bytes<T>(nodes: &Vec<T>) -> usize {
    nodes.capacity() * size_of::<T>()
}

impl Totals {
    fn of(directory: &Directory, below: &[Arc<Subtree>]) -> Self {
        let longest = directory.names().map(|name| name.as_str().len()).max().unwrap_or_default();
        let lacks = |properties: NodeProperties, bits| {
            properties.unix_mode.is_some_and(|mode| mode & bits != bits)
        };
        let own = Self {
            files: directory.files.len() as u64,
            nodes: directory.names().count() as u64,
            bytes: directory
                .files
                .iter()
                .map(|file| file.digest.size_bytes())
                .fold(0, u64::saturating_add),
            depth: 1,
            path_len: longest,
            has_unreadable_entries: lacks(directory.properties, 0o500)
                || directory.files.iter().any(|file| lacks(file.properties, 0o400)),
            has_tools: directory.files.iter().any(|file| file.is_tool),
            memory_bytes: memory_bytes(directory),
        };
        directory.directories.iter().zip(below).fold(own, |sum, (node, below)| Self {
            files: sum.files.saturating_add(below.totals.files),
            nodes: sum.nodes.saturating_add(below.totals.nodes),
            bytes: sum.bytes.saturating_add(below.totals.bytes),
            depth: sum.depth.max(below.totals.depth + 1),
            path_len: sum.path_len.max(node.name.as_str().len() + 1 + below.totals.path_len),
            has_unreadable_entries: sum.has_unreadable_entries
                || below.totals.has_unreadable_entries,
            has_tools: sum.has_tools || below.totals.has_tools,
            memory_bytes: sum.memory_bytes.saturating_add(below.totals.memory_bytes),
        })
    }
}
