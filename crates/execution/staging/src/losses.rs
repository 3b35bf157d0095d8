//! Finds out whether staged inputs were deleted from directories that have no watch. All functions
//! block.

use std::{io, path::Path, time::SystemTime};

use bbb_disk::TreeWatch;
use bbb_sandbox_api::ExecRoot;
use bbb_sync::lock;

use crate::{
    inputs::StagedInputs,
    node::{StagedDirectory, join},
};

impl StagedInputs {
    /// Whether an entry is gone from the layers of an overlay, which no command can change.
    pub fn has_lost_shared_entry(&self) -> bool {
        let Some(base) = &self.base else {
            return self.below.as_ref().is_some_and(|below| below.has_lost_shared_entry());
        };
        let mut pending = vec![(String::new(), &*self.root, self.is_root_in_base())];
        while let Some((path, node, is_in_base)) = pending.pop() {
            let is_gone = |(index, name)| {
                let is_in_base = is_in_base || node.is_entry_in_base(index);
                let layer = if is_in_base { &base.layer.path } else { &self.top };
                was_deleted(&layer.join(join(&path, name)), /* staged */ None)
            };
            let is_watched = lock(&node.watch).as_ref().is_some_and(TreeWatch::is_active);
            if !is_watched && names(node).enumerate().any(is_gone) {
                return true;
            }
            for (index, entry) in node.directory.directories.iter().enumerate() {
                let is_in_base = is_in_base || node.is_directory_in_base(index);
                pending.push((join(&path, entry.name.as_str()), &node.below[index], is_in_base));
            }
        }
        false
    }

    /// Whether an entry of the plain folder was deleted or replaced since it was `staged`, or a
    /// directory is gone that was made for the command.
    pub fn has_lost_own_entry(&self, staged: SystemTime) -> bool {
        let (ExecRoot::Plain(folder) | ExecRoot::Overlay { upper: folder, .. }) = &self.exec_root;
        if self.base.is_some() {
            return self.lacks_directory(folder, /* staged */ None);
        }
        lacks_entry(folder, &self.root, Some(staged))
            || self.lacks_directory(folder, Some(staged))
            || self.below.as_ref().is_some_and(|below| below.has_lost_own_entry(staged))
    }

    /// Whether an entry of a `copy` of all inputs was deleted or replaced.
    pub fn has_copy_lost_entry(&self, copy: &Path, copied: SystemTime) -> bool {
        lacks_entry(copy, &self.root, Some(copied))
            || self.below.as_ref().is_some_and(|below| below.has_copy_lost_entry(copy, copied))
    }

    /// Overlays have none.
    pub fn has_decoy(&self) -> bool {
        self.decoy.is_some()
    }

    /// Whether there is a decoy, from which an entry is gone.
    pub fn has_decoy_lost_entry(&self) -> bool {
        self.decoy.as_ref().is_some_and(|decoy| self.is_incomplete(decoy))
    }

    /// Whether an entry is gone from a `folder` that no command has used.
    pub(crate) fn is_incomplete(&self, folder: &Path) -> bool {
        lacks_entry(folder, &self.root, /* staged */ None)
            || self.lacks_directory(folder, /* staged */ None)
    }

    fn lacks_directory(&self, folder: &Path, staged: Option<SystemTime>) -> bool {
        let mut paths = self.directories.iter().map(|path| folder.join(path.as_str()));
        paths.any(|path| path.is_symlink() || was_deleted(&path, staged))
    }
}

/// Parents come first, so this ends at a symlink that has replaced a directory.
fn lacks_entry(folder: &Path, root: &StagedDirectory, staged: Option<SystemTime>) -> bool {
    root.walk().any(|(path, node)| {
        let directory = folder.join(path);
        directory.is_symlink() || names(node).any(|name| was_deleted(&directory.join(name), staged))
    })
}

/// In the order of [`StagedDirectory::from_base`].
fn names(StagedDirectory { directory, .. }: &StagedDirectory) -> impl Iterator<Item = &str> {
    let files = directory.files.iter().map(|file| file.name.as_str());
    let symlinks = directory.symlinks.iter().map(|link| link.name.as_str());
    files.chain(symlinks).chain(directory.directories.iter().map(|below| below.name.as_str()))
}

/// An entry that is newer than `staged` counts too: a command that appends to a deleted input
/// creates it again. So does one that the command may have put out of reach.
fn was_deleted(path: &Path, staged: Option<SystemTime>) -> bool {
    match path.symlink_metadata() {
        Ok(found) => {
            // Not every file system records births. Outputs change the mtime of their directory.
            let modified = found.modified().ok().filter(|_| !found.is_dir());
            staged.is_some() && found.created().ok().or(modified) > staged
        }
        Err(error) => staged.is_some() || error.kind() == io::ErrorKind::NotFound,
    }
}
