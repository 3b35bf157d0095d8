//! Writes what a job inherits of a save into the empty folder of a new runner. The files come from
//! the worker's stores like inputs, so a worker fetches only those that it lacks.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_store::{
    CasExt as _, Stores, TransferPlan,
    attributes::{self, Attributes, ModeAndMtime},
    bundle::{MAX_BUNDLE_BYTES, Place},
    saved_tree::EntryKind,
};
use bbb_worker::{
    Error,
    parts::{FolderPart, SharedFolder, blocking_io},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::{runtime::Handle, sync::Semaphore};

use super::{PARTS, Save, SaveSize, listing::Listing};
use crate::{
    call::Call,
    files::copy_blob,
    kept::{Fate, KeptPaths},
};

const WHAT: &str = "restore a save";

/// A larger file is written while it is read.
const MAX_BUFFERED_BYTES: u64 = MAX_BUNDLE_BYTES;

const CONCURRENT_WRITES: usize = 8;

/// The items of a save that one job inherits. Their paths are relative to the runner's folder.
pub(crate) struct Restore {
    pub(crate) size: SaveSize,
    /// Parents come first.
    items: Vec<Item>,
    /// The files that are in bundles.
    places: HashMap<Digest, Place>,
    stores: Stores,
    concurrency: usize,
}

struct Item {
    path: PathBuf,
    kind: Kind,
    attributes: ModeAndMtime,
}

enum Kind {
    File(Digest),
    /// To the file at this path.
    HardLink(PathBuf),
    Symlink(String),
    Folder,
}

/// The files that come from one blob: the position of each among the items, and its digest.
type FilesOfBlob = Vec<(usize, Digest)>;

/// One pass over the listing of a save.
struct Selection {
    restore: Restore,
    kept: KeptPaths,
    has_image: bool,
    /// By the number of its first name in the save, the place of each file among the chosen items.
    originals: HashMap<usize, usize>,
}

impl Restore {
    /// Reads the list of the files of `save`, and chooses those that the job of `call` inherits.
    pub(crate) async fn plan(call: &Call, save: &Save) -> Result<Self, Error> {
        let stores = call.runners.worker.coordinator.stores_of_caller(call.prepared.task());
        let Listing { items, attributes, places } =
            Listing::read(&stores, save.stored.digests).await?;
        let concurrency = call.runners.worker.settings.download_concurrency;
        let size = call.runners.empty_save();
        let mut selection = Selection {
            restore: Self { size, items: Vec::new(), places, stores, concurrency },
            kept: call.kept_paths(),
            has_image: call.prepared.has_image(),
            originals: HashMap::new(),
        };
        let select = move || {
            for (number, ((path, kind), attributes)) in
                items.into_iter().zip(attributes).enumerate()
            {
                if let Some(path) = selection.destination(&path, &kind) {
                    selection.choose(number, path, kind, &attributes)?;
                }
            }
            io::Result::Ok(selection.restore)
        };
        blocking_io(WHAT, select).await
    }

    /// No process may have run in `folder`. A listing repeats no name, so no path leads through a
    /// symlink of the save.
    pub(crate) async fn write(self: Arc<Self>, folder: &SharedFolder) -> Result<(), Error> {
        let this = Arc::clone(&self);
        let top = Arc::clone(folder);
        let make_folders = move || {
            let mut folders = this.items.iter().filter(|item| matches!(item.kind, Kind::Folder));
            folders.try_for_each(|item| fs::create_dir(top.path().join(&item.path)))
        };
        blocking_io(WHAT, make_folders).await?;
        let (blobs, files) = self.files_by_blob();
        let writes = Semaphore::new(CONCURRENT_WRITES);
        let write = |at: usize| self.write_files(folder, blobs[at], files[at].clone(), &writes);
        TransferPlan::batched(&blobs, self.concurrency)
            .run(write)
            .boxed()
            .try_collect::<()>()
            .await?;
        let top = Arc::clone(folder);
        // A folder gets its mode and its time after all that is in it.
        let finish = move || self.items.iter().rev().try_for_each(|item| item.finish(top.path()));
        blocking_io(WHAT, finish).await
    }

    /// The blobs to read, in the order of the save, and the files of each.
    fn files_by_blob(&self) -> (Vec<Digest>, Vec<FilesOfBlob>) {
        let mut blobs = Vec::new();
        let mut files = Vec::<FilesOfBlob>::new();
        let mut positions = HashMap::new();
        for (index, item) in self.items.iter().enumerate() {
            let Kind::File(digest) = item.kind else { continue };
            let blob = self.places.get(&digest).map_or(digest, |place| place.bundle);
            let position = *positions.entry(blob).or_insert(blobs.len());
            if position == blobs.len() {
                blobs.push(blob);
                files.push(Vec::new());
            }
            files[position].push((index, digest));
        }
        (blobs, files)
    }

    async fn write_files(
        self: &Arc<Self>,
        folder: &SharedFolder,
        blob: Digest,
        files: FilesOfBlob,
        writes: &Semaphore,
    ) -> Result<(), Error> {
        let buffered = match blob.size_bytes() {
            0 => Some(Bytes::new()),
            1..=MAX_BUFFERED_BYTES => {
                let bytes = self.stores.cas.get_bytes(blob, MAX_BUFFERED_BYTES).await;
                Some(bytes.map_err(|error| Error::fault(WHAT, error))?)
            }
            _ => None,
        };
        let _turn = writes.acquire().await;
        let this = Arc::clone(self);
        let folder = Arc::clone(folder);
        let runtime = Handle::current();
        let write = move || {
            for (index, digest) in files {
                let Item { path, attributes, .. } = &this.items[index];
                let mut file = File::create_new(folder.path().join(path))?;
                match &buffered {
                    Some(bytes) => file.write_all(this.content_in(bytes, digest)?)?,
                    None => runtime.block_on(copy_blob(&*this.stores.cas, digest, &mut file))?,
                }
                attributes.apply(&file)?;
            }
            io::Result::Ok(())
        };
        blocking_io(WHAT, write).await
    }

    /// The content of `file` in the bytes of its blob.
    fn content_in<'a>(&self, blob: &'a [u8], file: Digest) -> io::Result<&'a [u8]> {
        let Some(place) = self.places.get(&file) else { return Ok(blob) };
        place.content(file, blob).ok_or_else(|| io::Error::other("a bundle lacks one of its files"))
    }
}

impl Selection {
    /// The path in the runner's folder of an item that the job inherits. The job then also inherits
    /// the folders above the item.
    fn destination(&self, path: &Path, kind: &EntryKind) -> Option<PathBuf> {
        let mut names = path.iter();
        let top = names.next()?;
        let below = names.as_path();
        let (_, part, seen_at) = PARTS.iter().find(|(name, ..)| top == *name)?;
        if below.as_os_str().is_empty() || *part == FolderPart::ImageUpper && !self.has_image {
            return None;
        }
        let is_inherited = match self.kept.fate(&Path::new(seen_at).join(below)) {
            Fate::Kept | Fate::PartlyKept => true,
            Fate::AboveKept => *kind == EntryKind::Folder,
            Fate::Removed => false,
        };
        is_inherited.then(|| Path::new(part.name()).join(below))
    }

    fn choose(
        &mut self,
        number: usize,
        path: PathBuf,
        kind: EntryKind,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let Restore { items, size, .. } = &mut self.restore;
        let kind = match kind {
            EntryKind::File { digest, .. } => {
                let first = attributes.hard_link.unwrap_or(number);
                let original = items.get(*self.originals.entry(first).or_insert(items.len()));
                original.map_or(Kind::File(digest), |item| Kind::HardLink(item.path.clone()))
            }
            EntryKind::Symlink(target) => Kind::Symlink(target),
            EntryKind::Folder => Kind::Folder,
        };
        size.add(if let Kind::File(digest) = kind { digest.size_bytes() } else { 0 })?;
        items.push(Item { path, kind, attributes: attributes.mode_and_mtime });
        Ok(())
    }
}

impl Item {
    fn finish(&self, top: &Path) -> io::Result<()> {
        let path = top.join(&self.path);
        match &self.kind {
            Kind::File(_) => Ok(()),
            Kind::HardLink(original) => fs::hard_link(top.join(original), path),
            Kind::Folder => self.attributes.apply(&File::open(path)?),
            Kind::Symlink(target) => {
                symlink(target, &path)?;
                attributes::set_modified(&path, self.attributes.modified)
            }
        }
    }
}
