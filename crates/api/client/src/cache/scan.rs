//! Hashes files and folders into a tree of REAPI `Directory` messages. It follows no symbolic link.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::HashedFile;
use prost::Message as _;

use crate::blobs::Content;

/// The tree of some paths below a folder.
pub(super) struct Scan {
    pub(super) root: Digest,
    /// The digest of each file, and whether it is executable.
    pub(super) files: HashMap<PathBuf, (Digest, bool)>,
    pub(super) folders: HashMap<PathBuf, Digest>,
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
    /// Scans those of `paths` that [exist](exists). They are relative to `folder`, and in normal form.
    pub(super) fn of(folder: &Path, paths: &[String]) -> anyhow::Result<Self> {
        let mut root = Node::Folder(BTreeMap::new());
        let mut files = Vec::new();
        for path in paths.iter().filter(|path| exists(folder, path)) {
            let mut node = &mut root;
            for name in path.split('/').filter(|name| !name.is_empty()) {
                let Node::Folder(children) = node else { anyhow::bail!("{path:?} has changed") };
                node = children.entry(name.to_owned()).or_insert(Node::Folder(BTreeMap::new()));
            }
            *node = list(&folder.join(path), &mut files)?
                .with_context(|| format!("{path:?} is no file, folder or link"))?;
        }
        let mut scan = Self {
            root: Digest::empty(Function::Sha256),
            files: HashMap::new(),
            folders: HashMap::new(),
            blobs: HashMap::new(),
            content_bytes: 0,
        };
        if let Node::Folder(children) = root {
            scan.root = scan.add_folder(folder, children, &hash_all(&files)?);
        }
        Ok(scan)
    }

    fn add_folder(
        &mut self,
        folder: &Path,
        children: BTreeMap<String, Node>,
        digests: &HashMap<&Path, Digest>,
    ) -> Digest {
        let mut directory = reapi::Directory::default();
        for (name, node) in children {
            let path = folder.join(&name);
            match node {
                Node::File { is_executable } => {
                    let digest = digests[&*path];
                    self.content_bytes += digest.size_bytes();
                    self.blobs.entry(digest).or_insert_with(|| Content::File(path.clone()));
                    self.files.insert(path, (digest, is_executable));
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
                    let digest = Some(self.add_folder(&path, children, digests).to_proto());
                    directory.directories.push(reapi::DirectoryNode { name, digest });
                }
            }
        }
        let bytes = directory.encode_to_vec();
        let digest = Digest::of(Function::Sha256, &bytes);
        self.blobs.insert(digest, Content::Bytes(bytes));
        self.folders.insert(folder.to_owned(), digest);
        digest
    }
}

/// Whether `path` is there, with no symbolic link between it and `folder`.
pub(super) fn exists(folder: &Path, path: &str) -> bool {
    let is_folder = |parent| folder.join(parent).symlink_metadata().is_ok_and(|it| it.is_dir());
    Path::new(path).ancestors().skip(1).all(is_folder)
        && folder.join(path).symlink_metadata().is_ok()
}

/// `None` for a socket, a pipe or a device. Adds the regular files to `files`.
fn list(path: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<Option<Node>> {
    let cannot_read = || format!("cannot read {}", path.display());
    let not_text = || format!("a name or link in {} is not UTF-8", path.display());
    let metadata = path.symlink_metadata().with_context(cannot_read)?;
    if metadata.is_symlink() {
        let target = path.read_link().with_context(cannot_read)?;
        return Ok(Some(Node::Link(target.to_str().with_context(not_text)?.to_owned())));
    }
    if metadata.is_file() {
        files.push(path.to_owned());
        return Ok(Some(Node::File { is_executable: metadata.permissions().mode() & 0o100 != 0 }));
    }
    if !metadata.is_dir() {
        return Ok(None);
    }
    let mut children = BTreeMap::new();
    for entry in fs::read_dir(path).with_context(cannot_read)? {
        let entry = entry.with_context(cannot_read)?;
        let name = entry.file_name().into_string().ok().with_context(not_text)?;
        children.extend(list(&entry.path(), files)?.map(|node| (name, node)));
    }
    Ok(Some(Node::Folder(children)))
}

fn hash_all(files: &[PathBuf]) -> anyhow::Result<HashMap<&Path, Digest>> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let hash = |first: usize| -> anyhow::Result<Vec<_>> {
        let share = files.iter().skip(first).step_by(threads).map(|path| {
            let hashed = HashedFile::hash(Function::Sha256, path);
            Ok((
                &**path,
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
