//! Syncs the inputs in a persistent worker's exec root to those of the next action. Files that are
//! already correct stay untouched.
//!
//! Every input is checked, because the tool may have changed it.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::{CStr, CString},
    fs::File,
    io,
    path::Path,
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_disk::input_mode;
use bbb_reapi::{FileNode, NodeProperties, OutputPath, SymlinkNode};
use bbb_sandbox_api::OpenFolders;
use bbb_store::Subtree;
use rustix::fs::{FileType, OFlags};

use crate::untrusted::{
    FileStamp, clear, create_file, create_folder, deeper, open_at, open_folder, remove_if_unused,
    reset_mode,
};

/// Writes the content of the input at a path into an empty file.
pub(super) type Fill<'a> = dyn Fn(&Path, &FileNode, &mut File) -> io::Result<()> + 'a;

/// How many files and symlinks an update has changed.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::run::persistent) struct Changes {
    /// Entries that were written in place.
    pub(in crate::run::persistent) edited: usize,
    /// Entries that were added, replaced or removed.
    pub(in crate::run::persistent) added_or_removed: usize,
}

/// The entries that the node has put into a folder, as opposed to the tool's own.
#[derive(Default)]
pub(super) struct PlacedFolder {
    /// `None` for a symlink.
    files: HashMap<CString, Option<PlacedFile>>,
    folders: HashMap<CString, PlacedFolder>,
    /// False if the tool has created the folder, which then stays when no action needs it.
    is_created_by_node: bool,
}

struct PlacedFile {
    digest: Digest,
    mode: u32,
    modified: SystemTime,
    /// The metadata after the node wrote the file.
    stamp: FileStamp,
}

/// One pass over the exec root.
pub(super) struct InputSync<'a> {
    inputs: &'a Subtree,
    /// The names of the folders that the command needs, by their parent.
    needed: HashMap<&'a Path, Vec<&'a str>>,
    fill: &'a Fill<'a>,
    open: &'a OpenFolders,
    /// The time of the files that are written.
    modified: SystemTime,
    changes: Changes,
}

impl<'a> InputSync<'a> {
    pub(super) fn new(
        inputs: &'a Subtree,
        directories: &'a [OutputPath],
        fill: &'a Fill<'a>,
        open: &'a OpenFolders,
        modified: SystemTime,
    ) -> Self {
        let mut needed = HashMap::<_, Vec<_>>::new();
        for path in directories {
            let (parent, name) = path.as_str().rsplit_once('/').unwrap_or(("", path.as_str()));
            needed.entry(Path::new(parent)).or_default().push(name);
        }
        Self { inputs, needed, fill, open, modified, changes: Changes::default() }
    }

    pub(super) fn run(mut self, root: &File, placed: &mut PlacedFolder) -> io::Result<Changes> {
        self.folder(root, Path::new(""), Some(self.inputs), placed, 0)?;
        Ok(self.changes)
    }

    /// Updates the folder `at`, which has `path`. If `inputs` is `None`, all earlier inputs are
    /// removed from it.
    fn folder(
        &mut self,
        at: &File,
        path: &Path,
        inputs: Option<&'a Subtree>,
        placed: &mut PlacedFolder,
        depth: usize,
    ) -> io::Result<()> {
        reset_mode(at)?;
        self.files(at, path, inputs, placed)?;
        let needed = self.needed.remove(path).unwrap_or_default();
        let mut wanted: BTreeMap<_, _> = needed.into_iter().map(|name| (name, None)).collect();
        let below = inputs.into_iter().flat_map(Subtree::children);
        wanted.extend(below.map(|(node, tree)| (node.name.as_str(), Some(&**tree))));
        let mut earlier = std::mem::take(&mut placed.folders);
        for (name, inputs) in wanted {
            let path = path.join(name);
            let name = CString::new(name)?;
            let mut inner = earlier.remove(&name).unwrap_or_default();
            let existing = open_folder(at, &name)?;
            let is_new = existing.is_none();
            let folder = existing.map_or_else(|| create_folder(at, &name), Ok)?;
            self.folder(&folder, &path, inputs, &mut inner, deeper(depth)?)?;
            if is_new {
                inner.is_created_by_node = true;
                folder.set_modified(self.modified)?;
            }
            placed.folders.insert(name, inner);
        }
        for (name, mut inner) in earlier {
            let Some(folder) = open_folder(at, &name)? else {
                // Unless an input has taken the name, this is a file or symlink of the tool.
                if !placed.files.contains_key(&name) {
                    clear(at, &name)?;
                }
                continue;
            };
            let path = path.join(&*name.to_string_lossy());
            self.folder(&folder, &path, None, &mut inner, deeper(depth)?)?;
            if inner.is_created_by_node {
                remove_if_unused(at, &name, &folder, self.open)?;
            }
            if rustix::fs::fstat(&folder)?.st_nlink > 0 {
                placed.folders.insert(name, inner);
            }
        }
        Ok(())
    }

    /// Updates the files and symlinks directly in a folder.
    fn files(
        &mut self,
        at: &File,
        path: &Path,
        inputs: Option<&Subtree>,
        placed: &mut PlacedFolder,
    ) -> io::Result<()> {
        let mut earlier = std::mem::take(&mut placed.files);
        if let Some(directory) = inputs.map(Subtree::directory) {
            let has_time = |file: &FileNode| file.properties.mtime.is_some();
            if directory.properties != NodeProperties::default()
                || directory.files.iter().any(has_time)
                || directory.symlinks.iter().any(|link| link.properties.mtime.is_some())
            {
                return Err(io::Error::other("an input declares its time, or a folder its mode"));
            }
            for node in &directory.files {
                let name = CString::new(node.name.as_str())?;
                let file = self.file(at, path, &name, node, earlier.remove(&name).flatten())?;
                placed.files.insert(name, Some(file));
            }
            for node in &directory.symlinks {
                let name = CString::new(node.name.as_str())?;
                earlier.remove(&name);
                self.symlink(at, &name, node)?;
                placed.files.insert(name, None);
            }
        }
        self.changes.added_or_removed += earlier.len();
        earlier.keys().try_for_each(|name| clear(at, name))
    }

    fn file(
        &mut self,
        at: &File,
        folder_path: &Path,
        name: &CStr,
        node: &FileNode,
        earlier: Option<PlacedFile>,
    ) -> io::Result<PlacedFile> {
        let digest = node.digest;
        let mode = node.properties.unix_mode.unwrap_or(input_mode(node.is_executable));
        let mut modified = self.modified;
        let mut in_place = None;
        if let Some(earlier) = earlier {
            let found = FileStamp::at(at, name);
            if earlier.digest == digest && earlier.mode == mode {
                if found.as_ref() == Some(&earlier.stamp) {
                    return Ok(earlier);
                }
                // A hard link changes only the `ctime`, but so does a write whose mtime was set
                // back. The file is therefore rewritten, but keeps its mtime.
                if found.is_some_and(|found| found.mtime == earlier.stamp.mtime) {
                    modified = earlier.modified;
                }
            }
            in_place = open_in_place(at, name, earlier.stamp.inode);
        }
        let mut file = if let Some(file) = in_place {
            self.changes.edited += 1;
            file
        } else {
            self.changes.added_or_removed += 1;
            create_file(at, name, mode)?
        };
        (self.fill)(&folder_path.join(node.name.as_str()), node, &mut file)?;
        rustix::fs::fchmod(&file, bbb_staging::mode(mode))?;
        file.set_modified(modified)?;
        let stamp = FileStamp::of(&rustix::fs::fstat(&file)?);
        Ok(PlacedFile { digest, mode, modified, stamp })
    }

    fn symlink(&mut self, at: &File, name: &CStr, node: &SymlinkNode) -> io::Result<()> {
        let target = rustix::fs::readlinkat(at, name, Vec::new());
        if !target.is_ok_and(|target| target.as_bytes() == node.target.as_bytes()) {
            self.changes.added_or_removed += 1;
            clear(at, name)?;
            rustix::fs::symlinkat(node.target.as_str(), at, name)?;
        }
        Ok(())
    }
}

/// Opens and empties the file with `inode`, so that watches on it last. `None` if it must be
/// replaced: it is another file by now, is being executed, or has a second name under which it must
/// not change.
fn open_in_place(at: &File, name: &CStr, inode: u64) -> Option<File> {
    let file = open_at(at, name, OFlags::WRONLY).ok()?;
    let stat = rustix::fs::fstat(&file).ok()?;
    let is_same = FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_ino == inode;
    (is_same && stat.st_nlink == 1 && file.set_len(0).is_ok()).then_some(file)
}
