//! Hashes files and folders into a tree of REAPI `Directory` messages. Like tar, it follows only the symbolic links
//! above the given paths.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, Metadata},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::HashedFile;
use prost::Message as _;

use super::paths::Paths;
use crate::blobs::Content;

/// The tree of some paths below a folder. Its maps have relative paths.
pub(super) struct Scan {
    pub(super) root: Digest,
    pub(super) files: HashMap<PathBuf, Digest>,
    /// Of each file, folder and link at or below the paths. It is read before the content, so a file that changes
    /// meanwhile does not look newer than it is.
    pub(super) metadata: BTreeMap<PathBuf, Metadata>,
    /// The files and the `Directory` messages.
    pub(super) blobs: HashMap<Digest, Content>,
    pub(super) content_bytes: u64,
}

enum Node {
    File { is_executable: bool },
    Link(String),
    Folder(BTreeMap<String, Node>),
}

impl Scan {
    /// Scans those of `paths` that exist in `base`.
    pub(super) fn of(base: &Path, paths: &Paths) -> anyhow::Result<Self> {
        let mut root = Node::Folder(BTreeMap::new());
        let mut metadata = BTreeMap::new();
        for path in paths.outermost().filter(|path| base.join(path).symlink_metadata().is_ok()) {
            let Some(listed) = list(base, path, &mut metadata)? else { continue };
            let mut node = &mut root;
            for name in path.iter().map(|name| name.to_string_lossy().into_owned()) {
                let Node::Folder(children) = node else { anyhow::bail!("{path:?} has changed") };
                node = children.entry(name).or_insert(Node::Folder(BTreeMap::new()));
            }
            *node = listed;
        }
        let files = metadata.iter().filter(|(_, it)| it.is_file()).map(|(path, _)| &**path);
        let mut scan = Self {
            root: Digest::empty(Function::Sha256),
            files: hash_all(base, &files.collect::<Vec<_>>())?,
            metadata,
            blobs: HashMap::new(),
            content_bytes: 0,
        };
        if let Node::Folder(children) = root {
            scan.root = scan.add_folder(base, Path::new(""), children);
        }
        Ok(scan)
    }

    fn add_folder(
        &mut self,
        base: &Path,
        folder: &Path,
        children: BTreeMap<String, Node>,
    ) -> Digest {
        let mut directory = reapi::Directory::default();
        for (name, node) in children {
            let path = folder.join(&name);
            match node {
                Node::File { is_executable } => {
                    let digest = self.files[&path];
                    self.content_bytes += digest.size_bytes();
                    self.blobs.entry(digest).or_insert_with(|| Content::File(base.join(path)));
                    let digest = Some(digest.to_proto());
                    let file =
                        reapi::FileNode { name, digest, is_executable, ..Default::default() };
                    directory.files.push(file);
                }
                Node::Link(target) => {
                    directory.symlinks.push(reapi::SymlinkNode {
                        name,
                        target,
                        ..Default::default()
                    });
                }
                Node::Folder(children) => {
                    let digest = Some(self.add_folder(base, &path, children).to_proto());
                    directory.directories.push(reapi::DirectoryNode { name, digest });
                }
            }
        }
        let bytes = directory.encode_to_vec();
        let digest = Digest::of(Function::Sha256, &bytes);
        self.blobs.insert(digest, Content::Bytes(bytes));
        digest
    }
}

/// `None` for a socket, a pipe or a device. Adds all else to `found`.
fn list(
    base: &Path,
    relative: &Path,
    found: &mut BTreeMap<PathBuf, Metadata>,
) -> anyhow::Result<Option<Node>> {
    let path = &base.join(relative);
    let cannot_read = || format!("cannot read {}", path.display());
    let not_text = || format!("a name or link in {} is not UTF-8", path.display());
    let metadata = path.symlink_metadata().with_context(cannot_read)?;
    if !(metadata.is_symlink() || metadata.is_file() || metadata.is_dir()) {
        return Ok(None);
    }
    found.insert(relative.to_owned(), metadata.clone());
    if metadata.is_symlink() {
        let target = path.read_link().with_context(cannot_read)?;
        return Ok(Some(Node::Link(target.to_str().with_context(not_text)?.to_owned())));
    }
    if metadata.is_file() {
        return Ok(Some(Node::File { is_executable: metadata.permissions().mode() & 0o100 != 0 }));
    }
    let mut children = BTreeMap::new();
    for entry in fs::read_dir(path).with_context(cannot_read)? {
        let entry = entry.with_context(cannot_read)?;
        let name = entry.file_name().into_string().ok().with_context(not_text)?;
        children.extend(list(base, &relative.join(&name), found)?.map(|node| (name, node)));
    }
    Ok(Some(Node::Folder(children)))
}

fn hash_all(base: &Path, files: &[&Path]) -> anyhow::Result<HashMap<PathBuf, Digest>> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let hash = |first: usize| -> anyhow::Result<Vec<_>> {
        let share = files.iter().skip(first).step_by(threads).map(|path| {
            let hashed = HashedFile::hash(Function::Sha256, &base.join(path));
            Ok((
                path.to_path_buf(),
                hashed.with_context(|| format!("cannot read {}", path.display()))?.digest(),
            ))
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
