//! Finds the staged inputs that are gone from the disk. All functions block.

use std::{collections::BTreeSet, io, path::Path};

use bbb_disk::TreeWatch;
use bbb_sync::lock;
use rustix::fs::AtFlags;

use crate::{
    inputs::StagedInputs,
    node::{StagedDirectory, join},
    tree_writer::TreeWriter,
};

impl StagedInputs {
    /// The paths that are gone from directories without a watch. Retires the layers of an overlay
    /// that lack any, because no command can delete from those.
    pub fn missing(&self) -> BTreeSet<String> {
        let mut missing = BTreeSet::new();
        let mut layers = [false, true].map(|is_base| self.open_layer(is_base));
        let mut pending = vec![(String::new(), &*self.root, self.is_root_in_base())];
        while let Some((path, node, is_in_base)) = pending.pop() {
            if !lock(&node.watch).as_ref().is_some_and(TreeWatch::is_active) {
                for (index, name) in names(node).enumerate() {
                    let is_in_base = is_in_base || node.is_entry_in_base(index);
                    if is_gone(&mut layers[usize::from(is_in_base)], &path, name) {
                        missing.insert(join(&path, name));
                    }
                }
            }
            for (index, entry) in node.directory.directories.iter().enumerate() {
                let is_in_base = is_in_base || node.is_directory_in_base(index);
                pending.push((join(&path, entry.name.as_str()), &node.below[index], is_in_base));
            }
        }
        if self.base.is_some() && !missing.is_empty() {
            self.retire();
        }
        missing.extend(self.below.iter().flat_map(|below| below.missing()));
        missing
    }

    /// Whether the folder `copy` has all of the inputs.
    pub fn are_all_in(&self, copy: &Path) -> bool {
        let mut folder = TreeWriter::open(copy);
        let mut directories = self.root.walk();
        directories.all(|(path, node)| !names(node).any(|name| is_gone(&mut folder, &path, name)))
            && self.below.iter().all(|below| below.are_all_in(copy))
    }
}

/// In the order of [`StagedDirectory::from_base`].
fn names(StagedDirectory { directory, .. }: &StagedDirectory) -> impl Iterator<Item = &str> {
    let files = directory.files.iter().map(|file| file.name.as_str());
    let symlinks = directory.symlinks.iter().map(|link| link.name.as_str());
    files.chain(symlinks).chain(directory.directories.iter().map(|below| below.name.as_str()))
}

/// Other errors come from what the command has done, such as changing the mode of a directory.
fn is_gone(folder: &mut io::Result<TreeWriter>, directory: &str, name: &str) -> bool {
    let mut stat = || -> io::Result<_> {
        let folder = folder.as_mut().map_err(|error| error.kind())?;
        Ok(rustix::fs::statat(folder.directory(directory)?, name, AtFlags::SYMLINK_NOFOLLOW)?)
    };
    stat().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}
