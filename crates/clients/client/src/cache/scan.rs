//! Hashes local files and folders into a tree of REAPI `Directory` messages. `cache save` uploads
//! the tree, and `cache restore` uses it to skip unchanged files. Like tar, the scan follows only
//! the symbolic links above the given paths.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs::{self, Metadata},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    thread,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::HashedFile;
use prost::Message as _;

use super::{attributes, paths::SavedPaths};
use crate::remote_cas::LocalBlob;

/// The tree of some paths below a folder. Its maps have relative paths.
pub(super) struct TreeScan {
    pub(super) root: Digest,
    pub(super) files: HashMap<PathBuf, Digest>,
    /// The metadata of each file, folder and link at or below the paths. It is read before the
    /// content, so a file that changes meanwhile does not look newer than it is.
    pub(super) metadata: BTreeMap<PathBuf, Metadata>,
    /// The files and the `Directory` messages.
    pub(super) blobs: HashMap<Digest, LocalBlob>,
    pub(super) content_bytes: u64,
    /// The paths that were removed during the scan, and are not in the tree.
    pub(super) vanished: BTreeSet<PathBuf>,
}

/// The first half of a scan, which has read no file yet.
pub(super) struct TreeListing {
    root: TreeNode,
    metadata: BTreeMap<PathBuf, Metadata>,
    vanished: BTreeSet<PathBuf>,
}

/// Walks the folders below `base`.
struct DirectoryWalker<'a> {
    base: &'a Path,
    excluded: &'a BTreeSet<PathBuf>,
    found: BTreeMap<PathBuf, Metadata>,
    vanished: BTreeSet<PathBuf>,
}

enum TreeNode {
    File { is_executable: bool },
    Symlink(String),
    Folder(BTreeMap<String, TreeNode>),
}

impl TreeListing {
    /// Lists those of `paths` that exist in `base`, as if the files `excluded` did not exist.
    pub(super) fn of(
        base: &Path,
        paths: &SavedPaths,
        excluded: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<Self> {
        let mut root = TreeNode::Folder(BTreeMap::new());
        let mut walker =
            DirectoryWalker { base, excluded, found: BTreeMap::new(), vanished: BTreeSet::new() };
        for path in paths.outermost().filter(|path| base.join(path).symlink_metadata().is_ok()) {
            let Some(listed) = walker.list(path)? else { continue };
            let mut node = &mut root;
            for name in path.iter().map(|name| name.to_string_lossy().into_owned()) {
                let TreeNode::Folder(children) = node else {
                    anyhow::bail!("{path:?} has changed")
                };
                node = children.entry(name).or_insert(TreeNode::Folder(BTreeMap::new()));
            }
            *node = listed;
        }
        Ok(Self { root, metadata: walker.found, vanished: walker.vanished })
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
        let TreeListing { root, mut metadata, mut vanished } = listing;
        let files = metadata.iter().filter(|(_, it)| it.is_file()).map(|(path, _)| &**path);
        let files = hash_all(base, &files.collect::<Vec<_>>())?;
        let unhashed =
            metadata.extract_if(.., |path, it| it.is_file() && !files.contains_key(path));
        vanished.extend(unhashed.map(|(path, _)| path));
        let mut scan = Self {
            root: Digest::empty(Function::Sha256),
            files,
            vanished,
            metadata,
            blobs: HashMap::new(),
            content_bytes: 0,
        };
        if let TreeNode::Folder(children) = root {
            scan.root = scan.add_folder(base, Path::new(""), children);
        }
        Ok(scan)
    }

    /// Adds the blob with the times, modes and hard links, and returns its digest.
    pub(super) fn add_attributes(&mut self) -> Digest {
        let encoded = attributes::encode(self.metadata.values());
        let digest = Digest::of(Function::Sha256, &encoded);
        self.blobs.insert(digest, LocalBlob::Bytes(encoded.into()));
        digest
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

    fn add_folder(
        &mut self,
        base: &Path,
        folder: &Path,
        children: BTreeMap<String, TreeNode>,
    ) -> Digest {
        let mut directory = reapi::Directory::default();
        for (name, node) in children {
            let path = folder.join(&name);
            match node {
                TreeNode::File { is_executable } => {
                    let Some(&digest) = self.files.get(&path) else { continue };
                    self.content_bytes += digest.size_bytes();
                    self.blobs.entry(digest).or_insert_with(|| LocalBlob::File(base.join(path)));
                    let digest = Some(digest.to_proto());
                    let file =
                        reapi::FileNode { name, digest, is_executable, ..Default::default() };
                    directory.files.push(file);
                }
                TreeNode::Symlink(target) => {
                    directory.symlinks.push(reapi::SymlinkNode {
                        name,
                        target,
                        ..Default::default()
                    });
                }
                TreeNode::Folder(children) => {
                    let digest = Some(self.add_folder(base, &path, children).to_proto());
                    directory.directories.push(reapi::DirectoryNode { name, digest });
                }
            }
        }
        let bytes = directory.encode_to_vec();
        let digest = Digest::of(Function::Sha256, &bytes);
        self.blobs.insert(digest, LocalBlob::Bytes(bytes.into()));
        digest
    }
}

impl DirectoryWalker<'_> {
    /// `None` for a socket, a pipe, a device, and what is gone or left out. Adds all else to
    /// `found`.
    fn list(&mut self, relative: &Path) -> anyhow::Result<Option<TreeNode>> {
        if self.excluded.contains(relative) {
            return Ok(None);
        }
        match self.list_existing(relative) {
            Err(error) if error.downcast_ref().is_some_and(is_gone) => {
                self.found.retain(|path, _| !path.starts_with(relative));
                self.vanished.insert(relative.to_owned());
                Ok(None)
            }
            listed => listed,
        }
    }

    fn list_existing(&mut self, relative: &Path) -> anyhow::Result<Option<TreeNode>> {
        let path = &self.base.join(relative);
        let cannot_read = || format!("cannot read {}", path.display());
        let not_text = || format!("a name or link in {} is not UTF-8", path.display());
        let metadata = path.symlink_metadata().with_context(cannot_read)?;
        if !(metadata.is_symlink() || metadata.is_file() || metadata.is_dir()) {
            return Ok(None);
        }
        self.found.insert(relative.to_owned(), metadata.clone());
        if metadata.is_symlink() {
            let target = path.read_link().with_context(cannot_read)?;
            return Ok(Some(TreeNode::Symlink(target.to_str().with_context(not_text)?.to_owned())));
        }
        if metadata.is_file() {
            let is_executable = metadata.permissions().mode() & 0o100 != 0;
            return Ok(Some(TreeNode::File { is_executable }));
        }
        let mut children = BTreeMap::new();
        for entry in fs::read_dir(path).with_context(cannot_read)? {
            let entry = entry.with_context(cannot_read)?;
            let name = entry.file_name().into_string().ok().with_context(not_text)?;
            children.extend(self.list(&relative.join(&name))?.map(|node| (name, node)));
        }
        Ok(Some(TreeNode::Folder(children)))
    }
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
