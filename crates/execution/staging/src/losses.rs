//! Finds out whether staged inputs were deleted from directories that have no watch. All functions
//! block.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, symlink},
    path::Path,
    time::SystemTime,
};

use bbb_disk::TreeWatch;
use bbb_sync::lock;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use crate::{
    inputs::StagedInputs,
    node::{StagedDirectory, join},
    tree_writer::TreeWriter,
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

    /// Whether an entry of the plain folder was deleted or replaced since it was `staged`.
    pub fn has_lost_own_entry(&self, staged: SystemTime) -> bool {
        self.base.is_none() && lacks_entry(&self.top, &self.root, Some(staged))
    }

    /// The same for a `copy` of all inputs.
    pub fn has_copy_lost_entry(&self, copy: &Path, copied: SystemTime) -> bool {
        lacks_entry(copy, &self.root, Some(copied))
            || self.below.as_ref().is_some_and(|below| below.has_copy_lost_entry(copy, copied))
    }

    /// Imitates the plain folder, if there is one, with sparse files of the same names, sizes and
    /// times. A clean-up job that deletes an input deletes its likeness too.
    ///
    /// # Errors
    /// If the file system fails, or an input is gone already.
    pub fn make_decoy(&self, decoy: &Path) -> io::Result<()> {
        if self.base.is_some() {
            return Ok(());
        }
        fs::create_dir(decoy)?;
        for (path, node) in self.root.walk() {
            let (from, to) = (self.top.join(&path), decoy.join(&path));
            let pair = |name| (from.join(name), to.join(name));
            for below in &node.directory.directories {
                unless_out_of_reach(fs::create_dir(to.join(below.name.as_str())))?;
            }
            for link in &node.directory.symlinks {
                let (original, likeness) = pair(link.name.as_str());
                unless_out_of_reach(symlink(&link.target, &likeness))?;
                unless_out_of_reach(self.match_times(&original, &likeness))?;
            }
            for file in &node.directory.files {
                let (original, likeness) = pair(file.name.as_str());
                let created = File::create_new(&likeness);
                unless_out_of_reach(created.and_then(|it| it.set_len(file.digest.size_bytes())))?;
                unless_out_of_reach(self.match_times(&original, &likeness))?;
            }
            unless_out_of_reach(self.match_times(&from, &to))?;
        }
        match &self.loan {
            Some(loan) => loan.hand_over(&mut TreeWriter::open(&self.top)?),
            None => Ok(()),
        }
    }

    /// No likeness can have the old ctime of a pooled entry, so that entry gets a new one.
    fn match_times(&self, original: &Path, likeness: &Path) -> io::Result<()> {
        let found = original.symlink_metadata()?;
        let time = Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, likeness, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        if self.loan.is_some() {
            rustix::fs::utimensat(CWD, original, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    /// Whether an entry is gone from the folder of [`Self::make_decoy`].
    pub fn has_decoy_lost_entry(&self, decoy: &Path) -> bool {
        self.base.is_none() && lacks_entry(decoy, &self.root, /* staged */ None)
    }
}

/// A path may be too long, or lie in a directory whose declared mode denies access.
fn unless_out_of_reach(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| match error.kind() {
        io::ErrorKind::InvalidFilename | io::ErrorKind::PermissionDenied => Ok(()),
        _ => Err(error),
    })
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
