//! [`InodeTable`]: resolves the FUSE layer's lookups in the input tree, and records them in the
//! command's read set.
//!
//! An overlay with `xino` looks up every entry of a directory that is listed. If that counted as a
//! read, Python, which lists each package that it imports from, would read all its modules. So the
//! layer serves such files itself and forbids the kernel to cache them, and after each listing one
//! lookup of each file goes unrecorded. Any further request for the file counts.

use std::{collections::HashMap, mem, sync::Arc};

use bbb_reads::{AccessMarks, PathId, ReadSet, SubtreeEntry};
use bbb_staging::{Error, InputDirectory, InputFile};
use bbb_store::Subtree;
use fuser::FileAttr;

use crate::attributes;

/// The `last_listing` of a file that is in the read set, so that no later listing hides a lookup.
const RECORDED: u64 = u64::MAX;
/// A larger file in a listed directory counts as read, because serving it would cost too much.
const MAX_SERVED_BYTES: u64 = 1 << 20;

/// No inode is forgotten, so there is at most one for each entry of the tree.
pub(crate) struct InodeTable {
    reads: ReadSet,
    directories: HashMap<u64, Directory>,
    files: HashMap<u64, ServedFile>,
}

struct Directory {
    tree: Arc<Subtree>,
    staged: InputDirectory,
    attributes: FileAttr,
    /// The directory's id in the read set; `None` once that has overflowed.
    path: Option<PathId>,
    /// How often it was listed.
    listings: u64,
    /// The indices of its entries in the order of their names; empty until the first lookup.
    by_name: Vec<usize>,
    /// The inodes of the files that were looked up, by index; `None` for those of the layers below.
    /// The kernel repeats a lookup that it has forgotten, and the answer must not change.
    files: HashMap<usize, Option<u64>>,
}

struct ServedFile {
    staged: InputFile,
    attributes: FileAttr,
    parent: Option<PathId>,
    /// The last listing of its directory to which a lookup was attributed, or [`RECORDED`].
    last_listing: u64,
}

/// The answer to a lookup.
pub(crate) enum LookupResult {
    /// The layers below have the entry, or none has.
    NotHere,
    Recorded(FileAttr),
    /// The lookup is attributed to a listing. The kernel must ask again whenever the command uses
    /// the entry.
    Unrecorded(FileAttr),
}

impl InodeTable {
    pub(crate) fn new(tree: &Arc<Subtree>, staged: InputDirectory) -> Self {
        let root = Directory::new(tree, staged, attributes::ROOT, Some(PathId::ROOT));
        let directories = HashMap::from([(attributes::ROOT.ino.0, root)]);
        Self { reads: ReadSet::default(), directories, files: HashMap::new() }
    }

    /// Records a lookup. Blocks briefly.
    pub(crate) fn look_up(&mut self, parent: u64, name: &str) -> Result<LookupResult, Error> {
        let Some(parent) = self.directories.get_mut(&parent) else {
            return Ok(LookupResult::NotHere);
        };
        let index = parent.index_of(name);
        let message = Arc::clone(parent.tree.directory());
        if let Some(index) = index.filter(|index| *index < message.files.len())
            && let Some(file) = parent.served_file(index, &mut self.files)?
        {
            if file.last_listing >= parent.listings {
                file.record(&mut self.reads);
                return Ok(LookupResult::Recorded(file.attributes));
            }
            file.last_listing = parent.listings;
            // If the command has left the listing early, this lookup may be its own. The overlay
            // can then refuse `access(2)` by the mode alone, without a further request. So the
            // modes in this directory count as read.
            parent.path.into_iter().for_each(|path| self.reads.mark(path, AccessMarks::MODES));
            return Ok(LookupResult::Unrecorded(file.attributes));
        }
        let path =
            parent.path.and_then(|parent| self.reads.look_up(parent, name, AccessMarks::NONE));
        let index =
            index.and_then(|it| it.checked_sub(message.files.len() + message.symlinks.len()));
        let Some((index, (_, tree))) = index.and_then(|it| Some((it, parent.tree.child_at(it)?)))
        else {
            return Ok(LookupResult::NotHere);
        };
        let staged = parent.staged.directory(index);
        let attributes = attributes::of_directory(
            tree.directory().properties,
            staged.modified(),
            &staged.metadata()?,
        );
        let directory = Directory::new(tree, staged, attributes, path);
        Ok(LookupResult::Recorded(
            self.directories.entry(attributes.ino.0).or_insert(directory).attributes,
        ))
    }

    /// Records a `stat`.
    pub(crate) fn attributes(&mut self, inode: u64) -> Option<FileAttr> {
        let Some(file) = self.files.get_mut(&inode) else {
            return Some(self.directories.get(&inode)?.attributes);
        };
        file.record(&mut self.reads);
        Some(file.attributes)
    }

    /// Records the start of a listing.
    pub(crate) fn list(&mut self, inode: u64) -> Option<()> {
        let directory = self.directories.get_mut(&inode)?;
        directory.listings += 1;
        directory.path.into_iter().for_each(|path| self.reads.mark(path, AccessMarks::LISTED));
        Some(())
    }

    /// Records that a file's content is read.
    pub(crate) fn read(&mut self, inode: u64) -> Option<InputFile> {
        let file = self.files.get_mut(&inode)?;
        if let Some(path) = file.record(&mut self.reads) {
            self.reads.unmark(path, AccessMarks::UNREAD);
        }
        Some(file.staged.clone())
    }

    /// Ends the recording, and lets go of the staged inputs. Later requests find nothing.
    pub(crate) fn take_reads(&mut self) -> ReadSet {
        self.directories.clear();
        self.files.clear();
        mem::take(&mut self.reads)
    }
}

impl Directory {
    fn new(
        tree: &Arc<Subtree>,
        staged: InputDirectory,
        attributes: FileAttr,
        path: Option<PathId>,
    ) -> Self {
        let tree = Arc::clone(tree);
        Self {
            tree,
            staged,
            attributes,
            path,
            listings: 0,
            by_name: Vec::new(),
            files: HashMap::new(),
        }
    }

    fn index_of(&mut self, name: &str) -> Option<usize> {
        let name_at = |index: &usize| SubtreeEntry::at(&self.tree, *index).map(|(name, _)| name);
        if self.by_name.is_empty() {
            self.by_name.extend(0..self.tree.directory().names().count());
            self.by_name.sort_by_key(name_at);
        }
        Some(self.by_name[self.by_name.binary_search_by_key(&Some(name), name_at).ok()?])
    }

    /// The file at `index`, unless the command gets it from the layers below.
    fn served_file<'a>(
        &mut self,
        index: usize,
        served: &'a mut HashMap<u64, ServedFile>,
    ) -> Result<Option<&'a mut ServedFile>, Error> {
        if let Some(decided) = self.files.get(&index) {
            return Ok(decided.and_then(|inode| served.get_mut(&inode)));
        }
        let staged = self.staged.file(index);
        let is_small = staged.declared().digest.size_bytes() <= MAX_SERVED_BYTES;
        if staged.is_written() && !(self.listings > 0 && is_small) {
            self.files.insert(index, None);
            return Ok(None);
        }
        let attributes = attributes::of_file(&staged, &staged.metadata()?);
        self.files.insert(index, Some(attributes.ino.0));
        let file = ServedFile { staged, attributes, parent: self.path, last_listing: 0 };
        Ok(Some(served.entry(attributes.ino.0).or_insert(file)))
    }
}

impl ServedFile {
    fn record(&mut self, reads: &mut ReadSet) -> Option<PathId> {
        self.last_listing = RECORDED;
        reads.look_up(self.parent?, self.staged.declared().name.as_str(), AccessMarks::UNREAD)
    }
}
