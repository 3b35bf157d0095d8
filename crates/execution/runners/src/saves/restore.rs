//! Writes what a job inherits of a save into the empty folder of a new runner. The files come from
//! the worker's stores like inputs, so a worker fetches only those that it lacks.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_digest::Digest;
use bbb_store::{
    CasExt as _, Stores, Subtree, TransferPlan,
    attributes::{self, Attributes, ModeAndMtime},
};
use bbb_worker::{
    Error,
    parts::{FolderPart, SharedFolder, blocking_io},
};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::{runtime::Handle, sync::Semaphore};

use super::{MAX_ITEMS, PARTS, Save, SaveSize};
use crate::{
    call::Call,
    files::copy_blob,
    kept::{Fate, KeptPaths},
};

const WHAT: &str = "restore a save";

/// A larger file is written while it is read.
const MAX_BUFFERED_BYTES: u64 = 256 << 10;

const CONCURRENT_WRITES: usize = 8;

/// The items of a save that one job inherits. Their paths are relative to the runner's folder.
pub(crate) struct Restore {
    pub(crate) size: SaveSize,
    /// Parents come first.
    items: Vec<Item>,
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

enum Entry<'a> {
    Leaf(Kind),
    Folder(&'a Subtree),
}

/// One pass over the tree of a save.
struct Selection {
    restore: Restore,
    kept: KeptPaths,
    /// One for each item that is still to come, with its number.
    attributes: std::iter::Enumerate<std::vec::IntoIter<Attributes>>,
    /// By the number of its first name in the save, the place of each file among the chosen items.
    originals: HashMap<usize, usize>,
}

impl Restore {
    /// Reads the list of the files of `save`, and chooses those that the job of `call` inherits.
    pub(crate) async fn plan(call: &Call, save: &Save) -> Result<Self, Error> {
        let stores = call.runners.worker.coordinator.stores_of_caller(call.prepared.task());
        let [root, list] = save.stored.digests;
        let tree = stores.trees.subtree(root).await.map_err(|error| Error::fault(WHAT, error))?;
        let count = tree.totals().nodes.min(MAX_ITEMS + PARTS.len() as u64) + 1;
        let list = stores.cas.get_bytes(list, count * attributes::MAX_ITEM_BYTES).await;
        let list = list.map_err(|error| Error::fault(WHAT, error))?;
        let concurrency = call.runners.worker.settings.download_concurrency;
        let restore = Self { size: call.runners.empty_save(), items: vec![], stores, concurrency };
        let kept = call.kept_paths();
        let has_image = call.prepared.has_image();
        let select = move || {
            let list = attributes::decode(&list, tree.totals().nodes as usize + 1);
            let list = list.ok_or_else(|| io::Error::other("its attributes are not valid"))?;
            let mut attributes = list.into_iter().enumerate();
            let originals = HashMap::new();
            let _of_root = attributes.next();
            let mut selection = Selection { restore, kept, attributes, originals };
            for (name, entry) in entries_of(&tree) {
                let part = PARTS.iter().find(|(known, ..)| *known == name);
                let part = part.filter(|(_, part, _)| has_image || *part != FolderPart::ImageUpper);
                match (part, entry) {
                    (Some((_, part, seen_at)), Entry::Folder(below)) => {
                        selection.attributes.next();
                        selection.folder(below, part.name().as_ref(), seen_at.as_ref())?;
                    }
                    (_, entry) => selection.skip(&entry),
                }
            }
            io::Result::Ok(selection.restore)
        };
        blocking_io(WHAT, select).await
    }

    /// No process may have run in `folder`. A tree repeats no name, so no path leads through a
    /// symlink of the save.
    pub(crate) async fn write(self: Arc<Self>, folder: &SharedFolder) -> Result<(), Error> {
        let this = Arc::clone(&self);
        let top = Arc::clone(folder);
        let make_folders = move || {
            let mut folders = this.items.iter().filter(|item| matches!(item.kind, Kind::Folder));
            folders.try_for_each(|item| fs::create_dir(top.path().join(&item.path)))
        };
        blocking_io(WHAT, make_folders).await?;
        let files = self.items.iter().enumerate().filter_map(|(index, item)| match item.kind {
            Kind::File(digest) => Some((index, digest)),
            _ => None,
        });
        let (indices, digests): (Vec<_>, Vec<_>) = files.unzip();
        let writes = Semaphore::new(CONCURRENT_WRITES);
        let write = |at: usize| self.write_file(folder, (indices[at], digests[at]), &writes);
        TransferPlan::batched(&digests, self.concurrency)
            .run(write)
            .boxed()
            .try_collect::<()>()
            .await?;
        let top = Arc::clone(folder);
        // A folder gets its mode and its time after all that is in it.
        let finish = move || self.items.iter().rev().try_for_each(|item| item.finish(top.path()));
        blocking_io(WHAT, finish).await
    }

    async fn write_file(
        self: &Arc<Self>,
        folder: &SharedFolder,
        (index, digest): (usize, Digest),
        writes: &Semaphore,
    ) -> Result<(), Error> {
        let mut small = None;
        if !digest.is_empty() && digest.size_bytes() <= MAX_BUFFERED_BYTES {
            let bytes = self.stores.cas.get_bytes(digest, MAX_BUFFERED_BYTES).await;
            small = Some(bytes.map_err(|error| Error::fault(WHAT, error))?);
        }
        let _turn = writes.acquire().await;
        let this = Arc::clone(self);
        let folder = Arc::clone(folder);
        let runtime = Handle::current();
        let write = move || {
            let Item { path, attributes, .. } = &this.items[index];
            let mut file = File::create_new(folder.path().join(path))?;
            match small {
                Some(bytes) => file.write_all(&bytes)?,
                None => runtime.block_on(copy_blob(&*this.stores.cas, digest, &mut file))?,
            }
            attributes.apply(&file)
        };
        blocking_io(WHAT, write).await
    }
}

impl Selection {
    /// Chooses among the entries of a folder, which a command sees at `seen_at`.
    fn folder(&mut self, tree: &Subtree, path: &Path, seen_at: &Path) -> io::Result<()> {
        for (name, entry) in entries_of(tree) {
            let path = path.join(name);
            let seen_at = seen_at.join(name);
            match (self.kept.fate(&seen_at), entry) {
                (Fate::Removed, entry) | (Fate::AboveKept, entry @ Entry::Leaf(_)) => {
                    self.skip(&entry);
                }
                (_, Entry::Leaf(kind)) => self.choose(path, kind)?,
                (_, Entry::Folder(below)) => {
                    self.choose(path.clone(), Kind::Folder)?;
                    self.folder(below, &path, &seen_at)?;
                }
            }
        }
        Ok(())
    }

    fn choose(&mut self, path: PathBuf, mut kind: Kind) -> io::Result<()> {
        let (number, attributes) = self.attributes.next().ok_or(io::ErrorKind::InvalidData)?;
        let Restore { items, size, .. } = &mut self.restore;
        if let Kind::File(digest) = kind {
            let first = attributes.hard_link.unwrap_or(number);
            let original = items.get(*self.originals.entry(first).or_insert(items.len()));
            kind = original.map_or(Kind::File(digest), |item| Kind::HardLink(item.path.clone()));
        }
        size.add(if let Kind::File(digest) = kind { digest.size_bytes() } else { 0 })?;
        items.push(Item { path, kind, attributes: attributes.mode_and_mtime });
        Ok(())
    }

    fn skip(&mut self, entry: &Entry<'_>) {
        let below = if let Entry::Folder(tree) = entry { tree.totals().nodes } else { 0 };
        self.attributes.nth(below as usize);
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

/// In the order of the attributes.
fn entries_of(tree: &Subtree) -> BTreeMap<&str, Entry<'_>> {
    let directory = tree.directory();
    let files = directory.files.iter().map(|node| (&node.name, Kind::File(node.digest)));
    let symlinks =
        directory.symlinks.iter().map(|node| (&node.name, Kind::Symlink(node.target.clone())));
    let leaves = files.chain(symlinks).map(|(name, kind)| (name.as_str(), Entry::Leaf(kind)));
    let folders = tree.children().map(|(node, below)| (node.name.as_str(), Entry::Folder(below)));
    leaves.chain(folders).collect()
}
