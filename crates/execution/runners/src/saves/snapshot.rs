//! Copies what a job would pass on out of its runner, so that the runner can go on while that is
//! stored. All functions block.

use std::{
    collections::BTreeSet,
    ffi::CStr,
    fs::{File, Metadata},
    io::{self, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function};
use bbb_reapi::{FileName, NodeProperties, TreeBuilder};
use bbb_store::{HashedFile, attributes};
use bbb_worker::{
    parts::{FolderPart, OutputBlobs, OutputNode, SharedFolder, add_directory},
    untrusted::{deeper, names, open_at},
};
use bytes::Bytes;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use super::{PARTS, SaveSize};
use crate::{
    files::{RunnerFiles, os_str, sync::PlacedFolder},
    kept::{Fate, KeptPaths},
};

/// A save that has not been hashed.
pub(super) struct Snapshot {
    /// Has a copy of each file, under its index.
    pub(super) folder: SharedFolder,
    pub(super) size: SaveSize,
    /// Those of the paths that the job has named at which it has made nothing.
    pub(super) absent: BTreeSet<PathBuf>,
    /// The metadata of all items, in the order of their paths.
    items: Vec<Metadata>,
    copies: Vec<PathBuf>,
    parts: Entries,
}

type Entries = Vec<(FileName, OutputNode)>;

impl Snapshot {
    pub(super) fn new(folder: SharedFolder, size: SaveSize, named: BTreeSet<PathBuf>) -> Self {
        Self {
            folder,
            size,
            absent: named,
            items: Vec::new(),
            copies: Vec::new(),
            parts: Vec::new(),
        }
    }

    /// Copies what is `kept`, without the sent files and their repositories.
    pub(super) fn take(mut self, files: &RunnerFiles, kept: &KeptPaths) -> io::Result<Self> {
        self.items.push(files.folder.path().metadata()?);
        for (name, part, path) in PARTS {
            // A runner without an image lacks that part.
            let Ok(top) = File::open(files.folder.part(part)) else { continue };
            self.items.push(top.metadata()?);
            let placed = (part == FolderPart::Root).then_some(&files.placed);
            let entries = self.entries(&top, path.as_ref(), placed, kept)?;
            let part = OutputNode::Directory { entries, properties: NodeProperties::default() };
            self.parts.push((FileName::new(name).map_err(io::Error::other)?, part));
        }
        Ok(self)
    }

    /// Returns the digests of the tree and of the attributes, and all blobs.
    pub(super) fn hash(&self) -> io::Result<([Digest; 2], OutputBlobs)> {
        let mut tree = TreeBuilder::default();
        let mut blobs = OutputBlobs::default();
        let mut digests = Vec::new();
        for copy in &self.copies {
            let file = HashedFile::hash(Function::Sha256, copy)?;
            digests.push(file.digest());
            blobs.add(file.digest(), file);
        }
        let properties = NodeProperties::default();
        let root = add_directory(&mut tree, Function::Sha256, &self.parts, properties, &digests);
        for (digest, directory) in tree.directories() {
            blobs.add(digest, Bytes::copy_from_slice(directory));
        }
        let encoded = attributes::encode(self.items.iter());
        let attributes = Digest::of(Function::Sha256, &encoded);
        blobs.add(attributes, Bytes::from(encoded));
        Ok(([root, attributes], blobs))
    }

    fn entries(
        &mut self,
        at: &File,
        path: &Path,
        placed: Option<&PlacedFolder>,
        kept: &KeptPaths,
    ) -> io::Result<Entries> {
        deeper(path.iter().count())?;
        let mut entries = Vec::new();
        for name in names(at)?.collect::<io::Result<BTreeSet<_>>>()? {
            let inner = placed.and_then(|placed| placed.folders.get(&name));
            let is_sent = placed.is_some_and(|placed| placed.files.contains_key(&name))
                || *name == *c".git" && inner.is_some();
            let path = path.join(os_str(&name));
            if !is_sent && let Some(node) = self.entry((at, &name), &path, inner, kept)? {
                self.absent.remove(&path);
                entries.push((FileName::new(text(&name, &path)?).map_err(io::Error::other)?, node));
            }
        }
        Ok(entries)
    }

    /// Leaves out a special file, such as a socket.
    fn entry(
        &mut self,
        (at, name): (&File, &CStr),
        path: &Path,
        placed: Option<&PlacedFolder>,
        kept: &KeptPaths,
    ) -> io::Result<Option<OutputNode>> {
        let fate = kept.fate(path);
        if fate == Fate::Removed {
            return Ok(None);
        }
        let source = match open_at(at, name, OFlags::RDONLY) {
            Err(Errno::LOOP) => {
                let of_symlink = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                rustix::fs::openat(at, name, of_symlink, Mode::empty())?.into()
            }
            // Bazel makes files that are closed to their own user. The others are special files.
            Err(Errno::ACCESS | Errno::NXIO | Errno::NODEV) => return Ok(None),
            source => source?,
        };
        let metadata = source.metadata()?;
        let is_plain = metadata.is_file() || metadata.is_symlink();
        if !metadata.is_dir() && (fate == Fate::AboveKept || !is_plain) {
            return Ok(None);
        }
        self.size.add(if metadata.is_file() { metadata.len() } else { 0 })?;
        self.items.push(metadata.clone());
        let properties = NodeProperties::default();
        if metadata.is_symlink() {
            let target = rustix::fs::readlinkat(at, name, Vec::new())?;
            let target = text(&target, path)?.to_owned();
            return Ok(Some(OutputNode::Symlink { target, properties }));
        }
        if metadata.is_file() {
            let index = self.copies.len();
            let copy = self.folder.part(FolderPart::Root).join(index.to_string());
            // This makes a reflink where the file system has them.
            io::copy(&mut source.take(metadata.len()), &mut File::create_new(&copy)?)?;
            let is_executable = metadata.mode() & 0o100 != 0;
            self.copies.push(copy);
            return Ok(Some(OutputNode::File { index, is_executable, properties }));
        }
        let entries = self.entries(&source, path, placed, kept)?;
        if fate == Fate::AboveKept && entries.is_empty() {
            self.items.pop();
            return Ok(None);
        }
        Ok(Some(OutputNode::Directory { entries, properties }))
    }
}

fn text<'a>(name: &'a CStr, path: &Path) -> io::Result<&'a str> {
    name.to_str().map_err(|_| io::Error::other(format!("{path:?} or its target is not UTF-8")))
}
