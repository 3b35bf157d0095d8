//! Presents the files, symlinks and subdirectories of a REAPI `Directory` as one list, for lookups
//! by name or by position.

use std::sync::Arc;

use bbb_reapi::{FileNode, SymlinkNode};
use bbb_store::Subtree;

/// An entry of a directory.
#[derive(Clone, Copy, Debug)]
pub enum SubtreeEntry<'a> {
    /// A regular file.
    File(&'a FileNode),
    /// A symbolic link.
    Symlink(&'a SymlinkNode),
    /// A subdirectory.
    Directory(&'a Arc<Subtree>),
}

impl<'a> SubtreeEntry<'a> {
    /// The entries of `tree` with their names, in a fixed order.
    pub fn all_of(tree: &'a Subtree) -> impl Iterator<Item = (&'a str, Self)> {
        (0..).map_while(|index| Self::at(tree, index))
    }

    /// The entry of `tree` with this name.
    pub fn named(tree: &'a Subtree, name: &str) -> Option<Self> {
        // Search subdirectories first: most path segments name one, and they are fewer than files.
        let any = || {
            Self::all_of(tree).find_map(|(entry_name, entry)| (entry_name == name).then_some(entry))
        };
        tree.child(name).map(Self::Directory).or_else(any)
    }

    /// The entry at `index` of [`Self::all_of`].
    pub fn at(tree: &'a Subtree, index: usize) -> Option<(&'a str, Self)> {
        let directory = tree.directory();
        if let Some(file) = directory.files.get(index) {
            return Some((file.name.as_str(), Self::File(file)));
        }
        let index = index - directory.files.len();
        if let Some(symlink) = directory.symlinks.get(index) {
            return Some((symlink.name.as_str(), Self::Symlink(symlink)));
        }
        let (node, subtree) = tree.child_at(index - directory.symlinks.len())?;
        Some((node.name.as_str(), Self::Directory(subtree)))
    }
}
