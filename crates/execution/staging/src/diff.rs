//! Compares an input tree with a base. Directories with equal digests are not entered. Pure.

use std::{
    collections::{HashMap, HashSet},
    iter,
    sync::Arc,
};

use bbb_reads::Entry;
use bbb_reapi::FileName;
use bbb_store::Subtree;

use crate::{
    node::{FileState, Node, PartKey},
    size::Size,
};

/// Whiteouts are hard links to one inode, so this many cost as much as a file.
const WHITEOUTS_PER_WEIGHT: u64 = 4;

/// What the base has under the name of an input.
#[derive(Clone, Copy)]
pub(crate) enum InBase<'a> {
    SameFile(&'a Arc<FileState>),
    SameSymlink,
    SameDirectory(&'a Arc<Node>),
    /// The overlay merges it with the delta's directory.
    OtherDirectory(&'a Node),
    /// Nothing, or something that the delta's entry covers.
    NothingOfUse,
}

/// How one directory differs from the base's directory at its path.
#[derive(Default)]
pub(crate) struct DirectoryDiff<'a> {
    /// In the order of [`Entry::all_of`].
    pub(crate) entries: Vec<InBase<'a>>,
    /// The names that only the base has.
    pub(crate) whiteouts: Vec<FileName>,
    pub(crate) has_other_names: bool,
}

impl<'a> DirectoryDiff<'a> {
    pub(crate) fn between(base: &'a Node, tree: &Subtree) -> Self {
        let old = &*base.directory;
        let new = &**tree.directory();
        let files = pair(&old.files, &new.files, |file| &file.name).map(|(file, at)| {
            let at = at.filter(|at| PartKey::of_file(&old.files[*at]) == PartKey::of_file(file))?;
            Some(InBase::SameFile(&base.files[at]))
        });
        let symlinks = pair(&old.symlinks, &new.symlinks, |link| &link.name)
            .map(|(link, at)| (old.symlinks[at?] == *link).then_some(InBase::SameSymlink));
        let directories = pair(&old.directories, &new.directories, |directory| &directory.name)
            .map(|(directory, at)| match &base.below[at?] {
                node if node.digest == directory.digest => Some(InBase::SameDirectory(node)),
                node => Some(InBase::OtherDirectory(node)),
            });
        let entries = files.chain(symlinks).chain(directories);
        let entries = entries.map(|found| found.unwrap_or(InBase::NothingOfUse)).collect();

        let has_other_names = !old.names().eq(new.names());
        let mut whiteouts = Vec::new();
        if has_other_names {
            let wanted: HashSet<_> = new.names().collect();
            whiteouts.extend(old.names().filter(|name| !wanted.contains(name)).cloned());
        }
        Self { entries, whiteouts, has_other_names }
    }
}

/// The size of the delta that shows `tree` above `base`; `None` if it exceeds `max_weight`.
pub(crate) fn delta_size(base: &Node, tree: &Subtree, max_weight: u64) -> Option<Size> {
    let mut size = Size::default();
    let mut pending = vec![(base, tree)];
    while let Some((base, tree)) = pending.pop() {
        let diff = DirectoryDiff::between(base, tree);
        size += Size::ONE_ENTRY;
        size.weight += diff.whiteouts.len() as u64 / WHITEOUTS_PER_WEIGHT;
        for ((_, entry), in_base) in Entry::all_of(tree).zip(diff.entries) {
            match (in_base, entry) {
                (InBase::NothingOfUse, _) => size += Size::of_entry(entry),
                (InBase::OtherDirectory(base), Entry::Directory(tree)) => {
                    pending.push((base, tree));
                }
                _ => {}
            }
        }
        if size.weight > max_weight {
            return None;
        }
    }
    Some(size)
}

/// Each of `new`, with the index of the one of `old` that has its name. Neither need be sorted.
fn pair<'a, T>(
    old: &'a [T],
    new: &'a [T],
    name: fn(&T) -> &FileName,
) -> impl Iterator<Item = (&'a T, Option<usize>)> {
    // Most edits keep all names, and then need no table.
    let prefix = iter::zip(old, new).take_while(|(old, new)| name(old) == name(new)).count();
    let rest: HashMap<_, _> = old[prefix..].iter().map(name).zip(prefix..).collect();
    new.iter().enumerate().map(move |(at, entry)| {
        (entry, if at < prefix { Some(at) } else { rest.get(name(entry)).copied() })
    })
}
