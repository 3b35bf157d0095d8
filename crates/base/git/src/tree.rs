//! Makes the trees of an index, as `git write-tree` does.

use std::io::Write as _;

use crate::{ObjectFormat, ObjectId};

const FOLDER_MODE: u32 = 0o40_000;

/// Takes the entries of stage 0 in the order of the index, and makes a tree for each folder. The
/// client and the worker both do that, so these trees are not sent.
pub struct IndexTrees<'a> {
    format: ObjectFormat,
    /// The folders around the latest entry, each with its name and its content so far.
    open: Vec<(&'a str, Vec<u8>)>,
    root: Vec<u8>,
    finished: Vec<(ObjectId, Vec<u8>)>,
}

impl<'a> IndexTrees<'a> {
    /// Begins with an empty index.
    pub const fn new(format: ObjectFormat) -> Self {
        Self { format, open: Vec::new(), root: Vec::new(), finished: Vec::new() }
    }

    /// Adds the next entry.
    pub fn add(&mut self, path: &'a str, mode: u32, object: ObjectId) {
        let mut folders = path.split('/');
        let name = folders.next_back().unwrap_or(path);
        let open = self.open.iter().map(|(name, _)| *name);
        let shared = open.zip(folders.clone()).take_while(|(open, wanted)| open == wanted).count();
        self.close_below(shared);
        self.open.extend(folders.skip(shared).map(|name| (name, Vec::new())));
        self.append(mode, name, object);
    }

    /// The name and the content of each tree. The root comes last.
    pub fn finish(mut self) -> Vec<(ObjectId, Vec<u8>)> {
        self.close_below(0);
        self.finished.push((self.format.tree_id(&self.root), self.root));
        self.finished
    }

    fn close_below(&mut self, depth: usize) {
        while self.open.len() > depth
            && let Some((name, content)) = self.open.pop()
        {
            let id = self.format.tree_id(&content);
            self.finished.push((id, content));
            self.append(FOLDER_MODE, name, id);
        }
    }

    fn append(&mut self, mode: u32, name: &str, object: ObjectId) {
        let content = self.open.last_mut().map_or(&mut self.root, |(_, content)| content);
        let _infallible = write!(content, "{mode:o} {name}\0");
        content.extend(object.as_bytes());
    }
}
