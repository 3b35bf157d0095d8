//! The in-memory mirror of a staged tree: its directories, and which files are written. It holds no
//! paths, so it stays valid when a directory or a file is moved to another layer.

use std::{
    collections::HashSet,
    ptr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use bbb_digest::Digest;
use bbb_disk::TreeWatch;
use bbb_reads::SubtreeEntry;
use bbb_reapi::{Directory, FileNode, NodeProperties};
use bbb_sync::lock;

use crate::size::StagingCost;

/// A staged directory.
pub(crate) struct StagedDirectory {
    pub(crate) digest: Digest,
    pub(crate) directory: Arc<Directory>,
    pub(crate) size: StagingCost,
    /// In the order of `directory.files`.
    pub(crate) files: Vec<Arc<FileState>>,
    /// In the order of `directory.directories`.
    pub(crate) below: Vec<Arc<StagedDirectory>>,
    /// For a directory that a delta merges with the base: whether the base provides each entry, in
    /// the order of [`SubtreeEntry::all_of`].
    pub(crate) from_base: Option<Vec<bool>>,
    /// Set once all files at and below it are known to be written.
    pub(crate) is_complete: AtomicBool,
    /// Reports deletions by other programs. It would report ours too, so it must be ended before
    /// an entry leaves the directory. Dropping is not enough: older trees may still have the node.
    pub(crate) watch: Mutex<Option<TreeWatch>>,
    /// In a pooled folder: tells the directory from another that a command has put in its place.
    pub(crate) inode: OnceLock<u64>,
    /// Set if it differs from its `Directory` message, or anything below it does.
    pub(crate) is_changed: AtomicBool,
}

/// Whether a staged file has its content yet. No action sees the file before that.
#[derive(Default)]
pub(crate) struct FileState {
    is_written: AtomicBool,
    writing: Mutex<()>,
    /// Set if a command may have changed the file.
    pub(crate) is_changed: AtomicBool,
}

/// A staged file or directory, which can move to another layer.
#[derive(Clone)]
pub(crate) enum MovableEntry {
    File(FileNode, Arc<FileState>),
    Directory(Arc<StagedDirectory>),
}

/// Entries with equal keys can replace each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ContentKey {
    File { digest: Digest, is_executable: bool, properties: NodeProperties },
    Directory(Digest),
}

impl StagedDirectory {
    /// Whether the base provides `files[index]`.
    pub(crate) fn is_file_in_base(&self, index: usize) -> bool {
        self.from_base.as_ref().is_some_and(|entries| entries[index])
    }

    /// Whether the base provides all of `below[index]`.
    pub(crate) fn is_directory_in_base(&self, index: usize) -> bool {
        let first = self.files.len() + self.directory.symlinks.len();
        self.from_base.as_ref().is_some_and(|entries| entries[first + index])
    }

    /// A rename needs the permission to write to the parent, and to a directory that is moved.
    pub(crate) fn is_writable(&self) -> bool {
        self.directory.properties.unix_mode.is_none_or(|mode| mode & 0o200 != 0)
    }

    /// This root and all directories below it, with their paths. Parents come first.
    pub(crate) fn walk(&self) -> impl Iterator<Item = (String, &Self)> {
        let mut pending = vec![(String::new(), self)];
        std::iter::from_fn(move || {
            let (path, node) = pending.pop()?;
            let below = node.directory.directories.iter().zip(&node.below);
            pending
                .extend(below.map(|(entry, below)| (join(&path, entry.name.as_str()), &**below)));
            Some((path, node))
        })
    }

    /// Ends the watch on this directory alone.
    pub(crate) fn end_watch(&self) {
        lock(&self.watch).take();
    }

    /// Its subdirectories, except those that the base provides.
    pub(crate) fn own_directories(&self) -> impl Iterator<Item = &Arc<Self>> {
        let own = (0..self.below.len()).filter(|index| !self.is_directory_in_base(*index));
        own.map(|index| &self.below[index])
    }

    /// Ends the watches at and below it, except on the directories that `kept` has too.
    pub(crate) fn end_watches_outside(&self, kept: &Self) {
        let kept: HashSet<_> = kept.walk().map(|(_, node)| ptr::from_ref(node)).collect();
        for (_, node) in self.walk().filter(|(_, node)| !kept.contains(&ptr::from_ref(node))) {
            node.end_watch();
        }
    }

    /// Ends the watches at and below it, except in the base.
    pub(crate) fn end_watches(&self) {
        let mut pending = vec![self];
        while let Some(node) = pending.pop() {
            node.end_watch();
            pending.extend(node.own_directories().map(Arc::as_ref));
        }
    }
}

impl FileState {
    pub(crate) fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Acquire)
    }

    /// Calls `write` unless an earlier call has succeeded. Blocks while another thread writes.
    pub(crate) fn write_once<E>(&self, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let _writing = lock(&self.writing);
        if !self.is_written() {
            write()?;
            self.is_written.store(true, Ordering::Release);
        }
        Ok(())
    }
}

impl MovableEntry {
    pub(crate) fn directory(&self) -> Option<&Arc<StagedDirectory>> {
        let Self::Directory(node) = self else { return None };
        Some(node)
    }

    pub(crate) fn key(&self) -> ContentKey {
        match self {
            Self::File(file, _) => ContentKey::of_file(file),
            Self::Directory(node) => ContentKey::Directory(node.digest),
        }
    }

    pub(crate) fn size(&self) -> StagingCost {
        match self {
            Self::File(file, _) => StagingCost::of_file(file),
            Self::Directory(node) => node.size,
        }
    }
}

impl ContentKey {
    pub(crate) fn of_file(&FileNode { digest, is_executable, properties, .. }: &FileNode) -> Self {
        Self::File { digest, is_executable, properties }
    }

    pub(crate) fn of_entry(entry: SubtreeEntry<'_>) -> Option<Self> {
        match entry {
            SubtreeEntry::File(file) => Some(Self::of_file(file)),
            SubtreeEntry::Symlink(_) => None,
            SubtreeEntry::Directory(tree) => Some(Self::Directory(tree.digest())),
        }
    }
}

/// The path of `name` in `directory`. Paths are relative to the input root, whose own is empty.
pub(crate) fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { [directory, name].join("/") }
}

/// The inverse of [`join`].
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// `path`, its parent, and so on up to the root.
pub(crate) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| (!path.is_empty()).then(|| split(path).0))
}
