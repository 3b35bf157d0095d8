//! [`SpareEntries`]: an index of the directories and large files that a new layer can take from an
//! idle one. Renaming them is cheaper than staging them again.
//!
//! The index also ends the watches of its layer, so that the pool's own renames and deletions do
//! not look like those of another program.

use std::{collections::HashMap, sync::Arc};

use crate::{
    node::{ContentKey, MovableEntry, StagedDirectory, ancestors, join, split},
    size::StagingCost,
    times::holds_generated,
};

/// An entry's weight is its staging time, in small files. A lighter entry than this is staged again
/// about as fast as it is found and moved.
pub(super) const MIN_MOVABLE_WEIGHT: u64 = 8;

/// An entry can move to a path at which it has the same key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SpareKey {
    content: ContentKey,
    /// A generated input may have another time than a source.
    is_generated: bool,
}

impl SpareKey {
    pub(super) fn new(content: ContentKey, path: &str) -> Self {
        let directory = match content {
            ContentKey::File { .. } => split(path).0,
            ContentKey::Directory(_) => path,
        };
        Self { content, is_generated: holds_generated(directory) }
    }
}

/// The movable entries of one layer that are still complete.
#[derive(Default)]
pub(super) struct SpareEntries {
    /// The outermost complete entries, by path. Taking an entry from inside one replaces it by its
    /// remaining children.
    whole: HashMap<String, MovableEntry>,
    /// The paths of all movable entries, made at the first search. Some may have been taken since.
    paths: Option<HashMap<SpareKey, Vec<String>>>,
    /// The directories of a delta that are outside of `whole`, and stay until it is removed.
    unmovable: Vec<Arc<StagedDirectory>>,
}

impl SpareEntries {
    /// The movable entries of a new base or delta.
    pub(super) fn of(root: &Arc<StagedDirectory>) -> Self {
        let mut whole = HashMap::new();
        let mut unmovable = Vec::new();
        let mut pending = vec![(String::new(), MovableEntry::Directory(Arc::clone(root)))];
        while let Some((path, entry)) = pending.pop() {
            match &entry {
                MovableEntry::Directory(node) if node.from_base.is_some() => {
                    unmovable.extend(unmovable_directories(node).cloned());
                    pending.extend(movable_children(&path, &entry));
                }
                _ => drop(whole.insert(path, entry)),
            }
        }
        Self { whole, paths: None, unmovable }
    }

    /// Like [`Self::of`], but prepares the search now, so that no action waits for that.
    pub(super) fn indexed(root: &Arc<StagedDirectory>) -> Self {
        let spares = Self::of(root);
        Self { paths: Some(index(&spares.whole)), ..spares }
    }

    /// The root, if the layer is a whole tree and so can be a base.
    pub(super) fn root(&self) -> Option<&Arc<StagedDirectory>> {
        self.whole.get("")?.directory()
    }

    pub(super) fn weight(&self) -> u64 {
        weight_of(self.whole.values())
    }

    /// Ends the watches on all that is left in the layer.
    pub(super) fn end_watches(&self) {
        let whole = self.whole.values().filter_map(MovableEntry::directory);
        whole.chain(&self.unmovable).for_each(|node| node.end_watches());
    }

    /// Takes out an entry with `key`, and returns it with its path. That breaks up the directories
    /// around it, whose light entries are then of no more use; they must not outweigh `max_loss`.
    pub(super) fn take(&mut self, key: SpareKey, max_loss: u64) -> Option<(MovableEntry, String)> {
        let paths = self.paths.get_or_insert_with(|| index(&self.whole)).get_mut(&key)?;
        while let Some(path) = paths.last() {
            let Some((outer_path, outer)) =
                ancestors(path).find_map(|path| self.whole.get_key_value(path))
            else {
                paths.pop();
                continue;
            };
            let mut pieces = HashMap::from([(outer_path.clone(), outer.clone())]);
            let parents: Vec<_> = ancestors(path).skip(1).collect();
            let mut broken_up = Vec::new();
            for parent in parents.into_iter().rev() {
                if let Some(entry) = pieces.remove(parent) {
                    pieces.extend(movable_children(parent, &entry));
                    broken_up.push(entry);
                }
            }
            if outer.size().weight.saturating_sub(weight_of(pieces.values())) > max_loss {
                return None;
            }
            let entry = pieces.remove(path)?;
            for node in broken_up.iter().filter_map(MovableEntry::directory) {
                node.end_watch();
                unmovable_directories(node).for_each(|below| below.end_watches());
            }
            self.whole.remove(&outer_path.clone());
            self.whole.extend(pieces);
            return Some((entry, paths.pop()?));
        }
        None
    }
}

fn index(whole: &HashMap<String, MovableEntry>) -> HashMap<SpareKey, Vec<String>> {
    let mut paths = HashMap::<_, Vec<_>>::new();
    let mut pending = Vec::from_iter(whole.clone());
    while let Some((path, entry)) = pending.pop() {
        pending.extend(movable_children(&path, &entry));
        // The root is the layer's own folder.
        if !path.is_empty() {
            paths.entry(SpareKey::new(entry.key(), &path)).or_default().push(path);
        }
    }
    paths
}

/// The children of `entry`, which has `path`, that lie in its layer and are worth moving.
fn movable_children(path: &str, entry: &MovableEntry) -> Vec<(String, MovableEntry)> {
    let mut children = Vec::new();
    let MovableEntry::Directory(node) = entry else { return children };
    if !node.is_writable() {
        return children;
    }
    for (index, file) in node.directory.files.iter().enumerate() {
        if StagingCost::of_file(file).weight >= MIN_MOVABLE_WEIGHT && !node.is_file_in_base(index) {
            let entry = MovableEntry::File(file.clone(), Arc::clone(&node.files[index]));
            children.push((join(path, file.name.as_str()), entry));
        }
    }
    for (index, below) in node.below.iter().enumerate() {
        if is_movable(node, below) && !node.is_directory_in_base(index) {
            let name = node.directory.directories[index].name.as_str();
            children.push((join(path, name), MovableEntry::Directory(Arc::clone(below))));
        }
    }
    children
}

fn unmovable_directories(node: &StagedDirectory) -> impl Iterator<Item = &Arc<StagedDirectory>> {
    node.own_directories().filter(|below| !is_movable(node, below))
}

fn is_movable(parent: &StagedDirectory, directory: &StagedDirectory) -> bool {
    parent.is_writable() && directory.is_writable() && directory.size.weight >= MIN_MOVABLE_WEIGHT
}

fn weight_of<'a>(children: impl Iterator<Item = &'a MovableEntry>) -> u64 {
    children.map(|entry| entry.size().weight).fold(0, u64::saturating_add)
}
