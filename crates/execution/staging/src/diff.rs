//! Compares an input tree with a base layer (a tree that is already staged), to find the entries
//! and whiteouts that a delta layer above it needs. Directories with equal digests are not entered.

use std::{
    collections::{HashMap, HashSet},
    iter,
    sync::{Arc, atomic::Ordering},
};

use bbb_reads::SubtreeEntry;
use bbb_reapi::FileName;
use bbb_store::Subtree;

use crate::{
    node::{ContentKey, FileState, StagedDirectory},
    size::StagingCost,
};

/// Whiteouts are hard links to one inode, so this many cost as much as a file.
const WHITEOUTS_PER_WEIGHT: u64 = 4;

/// The base's entry with the same name as an input.
#[derive(Clone, Copy)]
pub(crate) enum BaseEntry<'a> {
    SameFile(&'a Arc<FileState>),
    SameSymlink,
    SameDirectory(&'a Arc<StagedDirectory>),
    /// A directory with other contents, which the overlay merges with the delta's.
    OtherDirectory(&'a StagedDirectory),
    /// Nothing, or something that the delta's entry covers.
    Unusable,
}

/// How one directory differs from the base's directory at its path.
#[derive(Default)]
pub(crate) struct DirectoryDiff<'a> {
    /// In the order of [`SubtreeEntry::all_of`].
    pub(crate) entries: Vec<BaseEntry<'a>>,
    /// The names that only the base has.
    pub(crate) whiteouts: Vec<FileName>,
    pub(crate) names_differ_from_base: bool,
}

impl BaseEntry<'_> {
    /// What is left of the match if the entry is to be moved, instead of shown through an overlay.
    pub(crate) fn for_moving(self, may_move: bool) -> Self {
        match self {
            Self::SameFile(file) if may_move && !file.is_changed.load(Ordering::Relaxed) => self,
            Self::SameDirectory(node)
                if may_move && node.is_writable() && !node.is_changed.load(Ordering::Relaxed) =>
            {
                self
            }
            Self::SameDirectory(node) => Self::OtherDirectory(node),
            Self::OtherDirectory(_) => self,
            Self::SameFile(_) | Self::SameSymlink | Self::Unusable => Self::Unusable,
        }
    }
}

impl<'a> DirectoryDiff<'a> {
    pub(crate) fn between(base: &'a StagedDirectory, tree: &Subtree) -> Self {
        let old = &*base.directory;
        let new = &**tree.directory();
        let files = pair_by_name(&old.files, &new.files, |file| &file.name).map(|(file, at)| {
            let at =
                at.filter(|at| ContentKey::of_file(&old.files[*at]) == ContentKey::of_file(file))?;
            Some(BaseEntry::SameFile(&base.files[at]))
        });
        let symlinks = pair_by_name(&old.symlinks, &new.symlinks, |link| &link.name)
            .map(|(link, at)| (old.symlinks[at?] == *link).then_some(BaseEntry::SameSymlink));
        let directories =
            pair_by_name(&old.directories, &new.directories, |directory| &directory.name).map(
                |(directory, at)| match &base.below[at?] {
                    node if node.digest == directory.digest => Some(BaseEntry::SameDirectory(node)),
                    node => Some(BaseEntry::OtherDirectory(node)),
                },
            );
        let entries = files.chain(symlinks).chain(directories);
        let entries = entries.map(|found| found.unwrap_or(BaseEntry::Unusable)).collect();

        let names_differ_from_base = !old.names().eq(new.names());
        let mut whiteouts = Vec::new();
        if names_differ_from_base {
            let wanted: HashSet<_> = new.names().collect();
            whiteouts.extend(old.names().filter(|name| !wanted.contains(name)).cloned());
        }
        Self { entries, whiteouts, names_differ_from_base }
    }
}

/// The size of the delta that shows `tree` above `base`; `None` if it exceeds `max_weight`, the
/// time to stage that many small files.
pub(crate) fn delta_size(
    base: &StagedDirectory,
    tree: &Subtree,
    max_weight: u64,
) -> Option<StagingCost> {
    let mut size = StagingCost::default();
    let mut pending = vec![(base, tree)];
    while let Some((base, tree)) = pending.pop() {
        let diff = DirectoryDiff::between(base, tree);
        size += StagingCost::ONE_ENTRY;
        size.weight += diff.whiteouts.len() as u64 / WHITEOUTS_PER_WEIGHT;
        for ((_, entry), in_base) in SubtreeEntry::all_of(tree).zip(diff.entries) {
            match (in_base, entry) {
                (BaseEntry::Unusable, _) => size += StagingCost::of_entry(entry),
                (BaseEntry::OtherDirectory(base), SubtreeEntry::Directory(tree)) => {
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

/// Pairs each entry of `new` with the index of the entry of `old` that has its name. Neither need
/// be sorted.
fn pair_by_name<'a, T>(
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
