//! Copies what a job would pass on out of its runner, so that the runner can go on while that is
//! stored. All functions block.

use std::{
    collections::BTreeSet,
    ffi::CStr,
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use bbb_digest::{Digest, Function};
use bbb_store::{
    HashedFile,
    saved_tree::{self, EntryKind},
};
use bbb_worker::{
    parts::{FolderPart, OutputBlobs, SharedFolder},
    untrusted::{deeper, names, open_at},
};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use super::{PARTS, SaveSize};
use crate::{
    copies::{Copies, FileContent},
    files::{RunnerFiles, os_str, sync::PlacedFolder},
    kept::{Fate, KeptPaths},
};

/// A save whose large files have not been hashed.
pub(super) struct Snapshot {
    /// Has the copies of the files.
    pub(super) folder: SharedFolder,
    pub(super) size: SaveSize,
    /// Those of the paths that the job has named at which it has made nothing.
    pub(super) absent: BTreeSet<PathBuf>,
    /// In the order of their paths.
    items: Vec<Item>,
    copies: Copies,
}

struct Item {
    /// Its path in the save.
    path: PathBuf,
    content: Content,
    metadata: Metadata,
}

enum Content {
    Known(EntryKind),
    /// A large file, with the path of its copy.
    Unhashed(PathBuf),
}

/// An entry of a runner.
#[derive(Clone, Copy)]
struct Position<'a> {
    /// Its path in the save.
    saved_at: &'a Path,
    /// The path at which a command sees it.
    seen_at: &'a Path,
    placed: Option<&'a PlacedFolder>,
}

impl Snapshot {
    pub(super) fn new(folder: SharedFolder, size: SaveSize, named: BTreeSet<PathBuf>) -> Self {
        let copies = Copies::new(folder.part(FolderPart::Root));
        Self { folder, size, absent: named, items: Vec::new(), copies }
    }

    /// Copies what is `kept`, without the sent files and their repositories.
    pub(super) fn take(mut self, files: &RunnerFiles, kept: &KeptPaths) -> io::Result<Self> {
        self.add(Path::new(""), Content::Known(EntryKind::Folder), files.folder.path().metadata()?);
        for (name, part, seen_at) in PARTS {
            // A runner without an image lacks that part.
            let Ok(top) = File::open(files.folder.part(part)) else { continue };
            self.add(name.as_ref(), Content::Known(EntryKind::Folder), top.metadata()?);
            let placed = (part == FolderPart::Root).then_some(&files.placed);
            let position = Position { saved_at: name.as_ref(), seen_at: seen_at.as_ref(), placed };
            self.entries(&top, position, kept)?;
        }
        Ok(self)
    }

    /// Returns the digests of the tree and of the attributes, and all blobs.
    pub(super) fn hash(self) -> io::Result<([Digest; 2], OutputBlobs)> {
        let mut blobs = OutputBlobs::default();
        let mut listed = Vec::with_capacity(self.items.len());
        let mut all_metadata = Vec::with_capacity(self.items.len());
        for Item { path, content, metadata } in self.items {
            let kind = match content {
                Content::Known(kind) => kind,
                Content::Unhashed(copy) => {
                    let file = HashedFile::hash(Function::Sha256, &copy)?;
                    let digest = file.digest();
                    blobs.add(digest, file);
                    file_kind(digest, &metadata)
                }
            };
            listed.push((path, kind));
            all_metadata.push(metadata);
        }
        let bundles = self.copies.finish()?.files;
        let contents = bundles.iter().map(HashedFile::digest).collect();
        bundles.into_iter().for_each(|bundle| blobs.add(bundle.digest(), bundle));
        let encoded = saved_tree::encode(&listed, contents, all_metadata.iter());
        encoded.blobs.into_iter().for_each(|(digest, bytes)| blobs.add(digest, bytes));
        Ok(([encoded.root, encoded.attributes], blobs))
    }

    fn add(&mut self, path: &Path, content: Content, metadata: Metadata) {
        self.items.push(Item { path: path.to_owned(), content, metadata });
    }

    fn entries(&mut self, at: &File, folder: Position<'_>, kept: &KeptPaths) -> io::Result<()> {
        deeper(folder.seen_at.iter().count())?;
        for name in names(at)?.collect::<io::Result<BTreeSet<_>>>()? {
            let placed = folder.placed.and_then(|placed| placed.folders.get(&name));
            let is_sent = folder.placed.is_some_and(|placed| placed.files.contains_key(&name))
                || *name == *c".git" && placed.is_some();
            if is_sent {
                continue;
            }
            let saved_at = &folder.saved_at.join(os_str(&name));
            let seen_at = &folder.seen_at.join(os_str(&name));
            let count = self.items.len();
            self.entry((at, &name), Position { saved_at, seen_at, placed }, kept)?;
            if self.items.len() > count {
                text(&name, seen_at)?;
                self.absent.remove(seen_at);
            }
        }
        Ok(())
    }

    /// Leaves out a special file, such as a socket.
    fn entry(
        &mut self,
        (at, name): (&File, &CStr),
        position @ Position { saved_at, seen_at, .. }: Position<'_>,
        kept: &KeptPaths,
    ) -> io::Result<()> {
        let fate = kept.fate(seen_at);
        if fate == Fate::Removed {
            return Ok(());
        }
        let source = match open_at(at, name, OFlags::RDONLY) {
            Err(Errno::LOOP) => {
                let of_symlink = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                rustix::fs::openat(at, name, of_symlink, Mode::empty())?.into()
            }
            // Bazel makes files that are closed to their own user. The others are special files.
            Err(Errno::ACCESS | Errno::NXIO | Errno::NODEV) => return Ok(()),
            source => source?,
        };
        let metadata = source.metadata()?;
        let is_plain = metadata.is_file() || metadata.is_symlink();
        if !metadata.is_dir() && (fate == Fate::AboveKept || !is_plain) {
            return Ok(());
        }
        self.size.add(if metadata.is_file() { metadata.len() } else { 0 })?;
        if metadata.is_symlink() {
            let target = rustix::fs::readlinkat(at, name, Vec::new())?;
            let target = text(&target, seen_at)?.to_owned();
            self.add(saved_at, Content::Known(EntryKind::Symlink(target)), metadata);
        } else if metadata.is_file() {
            let content = self.copy(source, &metadata)?;
            self.add(saved_at, content, metadata);
        } else {
            self.add(saved_at, Content::Known(EntryKind::Folder), metadata);
            let count = self.items.len();
            self.entries(&source, position, kept)?;
            if fate == Fate::AboveKept && self.items.len() == count {
                self.items.pop();
            }
        }
        Ok(())
    }

    fn copy(&mut self, source: File, metadata: &Metadata) -> io::Result<Content> {
        match self.copies.read(source, metadata.len())? {
            FileContent::Small { digest, bytes } => {
                self.copies.add_to_bundle(digest, &bytes)?;
                Ok(Content::Known(file_kind(digest, metadata)))
            }
            FileContent::Large(copy) => Ok(Content::Unhashed(copy)),
        }
    }
}

fn file_kind(digest: Digest, metadata: &Metadata) -> EntryKind {
    EntryKind::File { digest, is_executable: metadata.mode() & 0o100 != 0 }
}

fn text<'a>(name: &'a CStr, path: &Path) -> io::Result<&'a str> {
    name.to_str().map_err(|_| io::Error::other(format!("{path:?} or its target is not UTF-8")))
}
