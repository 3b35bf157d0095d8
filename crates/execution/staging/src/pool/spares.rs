//! [`Spares`]: the directories and large files that a layer can give to others once it is idle. Pure.

use std::{collections::HashMap, sync::Arc};

use crate::{
    node::{Node, Part, PartKey, ancestors, join},
    size::Size,
};

/// A lighter part is staged again about as fast as it is found and moved.
pub(super) const MIN_PART_WEIGHT: u64 = 8;

/// The parts of one layer that are still whole.
pub(super) struct Spares {
    /// The outermost ones, by path. Taking a part from within one leaves its other parts here.
    whole: HashMap<String, Part>,
    /// The paths of all parts, made at the first search. Some may have been taken since.
    paths: Option<HashMap<PartKey, Vec<String>>>,
}

impl Spares {
    /// The parts of a new base or delta.
    pub(super) fn of(root: &Arc<Node>) -> Self {
        let mut whole = HashMap::new();
        let mut pending = vec![(String::new(), Part::Directory(Arc::clone(root)))];
        while let Some((path, part)) = pending.pop() {
            match &part {
                Part::Directory(node) if node.from_base.is_some() => {
                    pending.extend(parts_in(&path, &part));
                }
                _ => drop(whole.insert(path, part)),
            }
        }
        Self { whole, paths: None }
    }

    /// The root, if the layer is a whole tree and so can be a base.
    pub(super) fn root(&self) -> Option<&Arc<Node>> {
        let Part::Directory(root) = self.whole.get("")? else { return None };
        Some(root)
    }

    pub(super) fn weight(&self) -> u64 {
        weight_of(self.whole.values())
    }

    /// Takes out a part with `key`, and returns it with its path. That breaks up the directories
    /// around it, whose light entries are then of no more use; they must not outweigh `max_loss`.
    pub(super) fn take(&mut self, key: PartKey, max_loss: u64) -> Option<(Part, String)> {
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
            for parent in parents.into_iter().rev() {
                if let Some(part) = pieces.remove(parent) {
                    pieces.extend(parts_in(parent, &part));
                }
            }
            if outer.size().weight.saturating_sub(weight_of(pieces.values())) > max_loss {
                return None;
            }
            let part = pieces.remove(path)?;
            self.whole.remove(&outer_path.clone());
            self.whole.extend(pieces);
            return Some((part, paths.pop()?));
        }
        None
    }
}

fn index(whole: &HashMap<String, Part>) -> HashMap<PartKey, Vec<String>> {
    let mut paths = HashMap::<_, Vec<_>>::new();
    let mut pending = Vec::from_iter(whole.clone());
    while let Some((path, part)) = pending.pop() {
        pending.extend(parts_in(&path, &part));
        // The root is the layer's own folder.
        if !path.is_empty() {
            paths.entry(part.key()).or_default().push(path);
        }
    }
    paths
}

/// The entries of `part`, which has `path`, that lie in its layer and are worth moving.
fn parts_in(path: &str, part: &Part) -> Vec<(String, Part)> {
    // A rename needs the right to write to the parent, and to a directory that is moved.
    let is_writable =
        |node: &Node| node.directory.properties.unix_mode.is_none_or(|it| it & 0o200 != 0);
    let mut parts = Vec::new();
    let Part::Directory(node) = part else { return parts };
    if !is_writable(node) {
        return parts;
    }
    for (index, file) in node.directory.files.iter().enumerate() {
        if Size::of_file(file).weight >= MIN_PART_WEIGHT && !node.is_file_in_base(index) {
            let part = Part::File(file.clone(), Arc::clone(&node.files[index]));
            parts.push((join(path, file.name.as_str()), part));
        }
    }
    for (index, below) in node.below.iter().enumerate() {
        if below.size.weight >= MIN_PART_WEIGHT
            && is_writable(below)
            && !node.is_directory_in_base(index)
        {
            let name = node.directory.directories[index].name.as_str();
            parts.push((join(path, name), Part::Directory(Arc::clone(below))));
        }
    }
    parts
}

fn weight_of<'a>(parts: impl Iterator<Item = &'a Part>) -> u64 {
    parts.map(|part| part.size().weight).fold(0, u64::saturating_add)
}
