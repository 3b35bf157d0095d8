//! Hashes local files and folders into a [saved tree](bbb_store::saved_tree). `cache save` uploads
//! the tree, and `cache restore` uses it to skip unchanged files. Like tar, the scan follows only
//! the symbolic links above the given paths.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_store::{
    HashedFile,
    bundle::{Bundle, Bundler, MAX_MEMBER_BYTES, read_member},
    saved_tree::{self, EntryKind, Item},
};

use super::paths::SavedPaths;
use crate::remote_cas::{LocalBlob, MadeBlob};

/// The tree of some paths below a folder. Its maps have relative paths.
pub(super) struct TreeScan {
    pub(super) root: Digest,
    /// The blob with the times, modes and hard links.
    pub(super) attributes: Digest,
    pub(super) files: HashMap<PathBuf, Digest>,
    /// The metadata of each file, folder and link at or below the paths. It is read before the
    /// content, so a file that changes meanwhile does not look newer than it is.
    pub(super) metadata: BTreeMap<PathBuf, Metadata>,
    /// All that a save of the tree needs.
    pub(super) blobs: HashMap<Digest, LocalBlob>,
    pub(super) content_bytes: u64,
    /// The paths that were removed or resized during the scan, and are not in the tree.
    pub(super) vanished: BTreeSet<PathBuf>,
}

/// The first half of a scan, which has read no file yet.
#[derive(Default)]
pub(super) struct TreeListing {
    metadata: BTreeMap<PathBuf, Metadata>,
    /// The target of each symlink.
    targets: HashMap<PathBuf, String>,
    vanished: BTreeSet<PathBuf>,
}

/// Walks the folders below `base`.
struct DirectoryWalker<'a> {
    base: &'a Path,
    excluded: &'a BTreeSet<PathBuf>,
    listing: TreeListing,
}

/// The files of a scan that were read.
#[derive(Default)]
struct HashedFiles {
    digests: HashMap<PathBuf, Digest>,
    /// The bundles of the small files, in order.
    bundles: Vec<Digest>,
    /// Those bundles, and the larger files.
    blobs: HashMap<Digest, LocalBlob>,
}

/// A bundle of the files at these paths, which are read again for its upload.
#[derive(Debug)]
struct UnreadBundle(Vec<PathBuf>);

impl TreeListing {
    /// Lists those of `paths` that exist in `base`, as if the files `excluded` did not exist.
    pub(super) fn of(
        base: &Path,
        paths: &SavedPaths,
        excluded: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<Self> {
        let mut walker = DirectoryWalker { base, excluded, listing: Self::default() };
        for path in paths.outermost().filter(|path| base.join(path).symlink_metadata().is_ok()) {
            walker.list(path)?;
        }
        Ok(walker.listing)
    }

    /// The number of files, folders and links.
    pub(super) fn item_count(&self) -> usize {
        self.metadata.len()
    }

    /// The path and the size of the largest file.
    pub(super) fn largest_file(&self) -> Option<(&Path, u64)> {
        let files = self.metadata.iter().filter(|(_, metadata)| metadata.is_file());
        files.map(|(path, metadata)| (&**path, metadata.len())).max_by_key(|(_, size)| *size)
    }
}

impl TreeScan {
    /// Scans those of `paths` that exist in `base`.
    pub(super) fn of(base: &Path, paths: &SavedPaths) -> anyhow::Result<Self> {
        Self::hash(base, TreeListing::of(base, paths, &BTreeSet::new())?)
    }

    /// Reads the files of `listing`.
    pub(super) fn hash(base: &Path, listing: TreeListing) -> anyhow::Result<Self> {
        let TreeListing { mut metadata, targets, mut vanished } = listing;
        let HashedFiles { digests: files, bundles, mut blobs } = HashedFiles::of(base, &metadata)?;
        let unhashed =
            metadata.extract_if(.., |path, found| found.is_file() && !files.contains_key(path));
        vanished.extend(unhashed.map(|(path, _)| path));
        let items = items_of(&metadata, &files, targets);
        let encoded = saved_tree::encode(&items, bundles, metadata.values());
        blobs
            .extend(encoded.blobs.into_iter().map(|(blob, bytes)| (blob, LocalBlob::Bytes(bytes))));
        Ok(Self {
            root: encoded.root,
            attributes: encoded.attributes,
            content_bytes: files.values().map(Digest::size_bytes).sum(),
            files,
            metadata,
            blobs,
            vanished,
        })
    }

    /// The files that were written, replaced or removed since the scan listed them.
    pub(super) fn changed_files(&self, base: &Path) -> BTreeSet<PathBuf> {
        let version = |it: &Metadata| (it.ino(), it.len(), it.ctime(), it.ctime_nsec());
        let has_changed = |path: &&PathBuf| {
            let current = base.join(path).symlink_metadata().ok();
            current.as_ref().map(version) != self.metadata.get(*path).map(version)
        };
        self.files.keys().filter(has_changed).cloned().collect()
    }
}

impl DirectoryWalker<'_> {
    /// Leaves out a socket, a pipe, a device, and what is gone or excluded.
    fn list(&mut self, relative: &Path) -> anyhow::Result<()> {
        if self.excluded.contains(relative) {
            return Ok(());
        }
        match self.list_existing(relative) {
            Err(error) if error.downcast_ref().is_some_and(is_gone) => {
                self.listing.metadata.retain(|path, _| !path.starts_with(relative));
                self.listing.vanished.insert(relative.to_owned());
                Ok(())
            }
            listed => listed,
        }
    }

    fn list_existing(&mut self, relative: &Path) -> anyhow::Result<()> {
        let path = &self.base.join(relative);
        let cannot_read = || format!("cannot read {}", path.display());
        anyhow::ensure!(relative.to_str().is_some(), "the name {path:?} is not UTF-8");
        let metadata = path.symlink_metadata().with_context(cannot_read)?;
        let kind = metadata.file_type();
        if kind.is_symlink() || kind.is_file() || kind.is_dir() {
            self.listing.metadata.insert(relative.to_owned(), metadata);
        }
        if kind.is_symlink() {
            let target = path.read_link().with_context(cannot_read)?;
            let target =
                target.to_str().with_context(|| format!("the target of {path:?} is not UTF-8"))?;
            self.listing.targets.insert(relative.to_owned(), target.to_owned());
        } else if kind.is_dir() {
            for entry in fs::read_dir(path).with_context(cannot_read)? {
                let name = entry.with_context(cannot_read)?.file_name();
                self.list(&relative.join(name))?;
            }
        }
        Ok(())
    }
}

impl HashedFiles {
    /// Omits the files that are gone, and those that have passed the size limit of a bundle's
    /// members since they were listed.
    fn of(base: &Path, metadata: &BTreeMap<PathBuf, Metadata>) -> anyhow::Result<Self> {
        let files = metadata.iter().filter(|(_, found)| found.is_file());
        let (small, large): (Vec<_>, Vec<_>) =
            files.partition(|(_, found)| found.len() <= MAX_MEMBER_BYTES);
        let large = Vec::from_iter(large.iter().map(|(path, _)| path.as_path()));
        let mut hashed = Self { digests: hash_all(base, &large)?, ..Self::default() };
        hashed.digests.retain(|_, digest| digest.size_bytes() > MAX_MEMBER_BYTES);
        for (path, digest) in &hashed.digests {
            hashed.blobs.insert(*digest, LocalBlob::File(base.join(path)));
        }
        let mut bundler = Bundler::default();
        let mut paths = HashMap::new();
        for (path, _) in small {
            let content = match read_member(&base.join(path)) {
                Ok(Some(content)) => content,
                Err(error) if !is_gone(&error) => {
                    return Err(error).context(format!("cannot read {}", path.display()));
                }
                Ok(None) | Err(_) => continue,
            };
            let digest = Digest::of(Function::Sha256, &content);
            hashed.digests.insert(path.clone(), digest);
            paths.insert(digest, path.as_path());
            if let Some(bundle) = bundler.add(digest, &content) {
                hashed.add_bundle(&bundle, base, &paths);
            }
        }
        if let Some(bundle) = bundler.finish() {
            hashed.add_bundle(&bundle, base, &paths);
        }
        Ok(hashed)
    }

    fn add_bundle(&mut self, bundle: &Bundle, base: &Path, paths: &HashMap<Digest, &Path>) {
        let members = bundle.members.iter().map(|member| base.join(paths[member]));
        self.blobs
            .insert(bundle.digest, LocalBlob::Made(Arc::new(UnreadBundle(members.collect()))));
        self.bundles.push(bundle.digest);
    }
}

impl MadeBlob for UnreadBundle {
    /// The node refuses the bundle if a file has changed since the scan.
    fn make(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for path in &self.0 {
            let content = read_member(path).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
            })?;
            bytes.extend(content.unwrap_or_default());
        }
        Ok(bytes)
    }
}

/// All that has `metadata`, and the folders above it.
fn items_of(
    metadata: &BTreeMap<PathBuf, Metadata>,
    files: &HashMap<PathBuf, Digest>,
    mut targets: HashMap<PathBuf, String>,
) -> Vec<Item> {
    let mut items = Vec::<Item>::with_capacity(metadata.len());
    for (path, found) in metadata {
        // The folders that the previous item is in are listed already.
        let is_new =
            |folder: &&Path| items.last().is_none_or(|(last, _)| !last.starts_with(folder));
        let above = Vec::from_iter(path.ancestors().skip(1).take_while(is_new));
        items.extend(above.into_iter().rev().map(|folder| (folder.to_owned(), EntryKind::Folder)));
        let kind = match files.get(path) {
            Some(&digest) => EntryKind::File { digest, is_executable: found.mode() & 0o100 != 0 },
            None => targets.remove(path).map_or(EntryKind::Folder, EntryKind::Symlink),
        };
        items.push((path.clone(), kind));
    }
    items
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

/// Omits the files that are gone.
fn hash_all(base: &Path, files: &[&Path]) -> anyhow::Result<HashMap<PathBuf, Digest>> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let hash = |first: usize| -> anyhow::Result<Vec<_>> {
        let share = files.iter().skip(first).step_by(threads).filter_map(|path| {
            match HashedFile::hash(Function::Sha256, &base.join(path)) {
                Ok(hashed) => Some(Ok((path.to_path_buf(), hashed.digest()))),
                Err(error) if is_gone(&error) => None,
                Err(error) => Some(Err(error).context(format!("cannot read {}", path.display()))),
            }
        });
        share.collect()
    };
    thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|first| scope.spawn(move || hash(first))).collect();
        let mut digests = HashMap::with_capacity(files.len());
        for thread in running {
            digests.extend(thread.join().ok().context("a thread that hashes files has failed")??);
        }
        Ok(digests)
    })
}
