//! Turns the files that git lists into the input tree of a call, and uploads what the node lacks.
//! No symlink is followed, so a link in the place of a folder cannot lead to ignored files.
//!
//! An untracked file may be the output of a build, which make judges by its time. So the untracked
//! files, and all that are newer than one of them, carry their times, whose order the runner keeps.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_platform::decimal::format_bytes;
use bbb_reapi::{Directory, ToProto as _, proto::reapi, to_timestamp};
use bbb_store::HashedFile;
use bytes::Bytes;
use prost::Message as _;
use rustix::{
    fs::{AtFlags, FileType},
    io::Errno,
};

use super::{
    CHECKOUT,
    digests::{KnownDigests, Stamp},
    git::{Checkout, Listing},
};
use crate::{
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
};

/// A larger file is more likely a forgotten dump or image than a source.
const MAX_FILE_BYTES: u64 = 1 << 30;

const MAX_FILES: usize = 1_000_000;

const NOT_SENT: &str = "cannot send the files, so the command has not started";

/// The input tree of a call.
pub(super) struct InputTree {
    pub(super) root: Digest,
    checkout_root: PathBuf,
    /// Each encoded `Directory`, with its path in the input root.
    directories: Vec<(String, Digest, Bytes)>,
    /// The content of the files that are not in the checkout.
    generated: HashMap<Digest, LocalBlob>,
}

/// The digest of each file, and whether it is executable.
pub(super) type SentFiles = HashMap<PathBuf, (Digest, bool)>;

/// The entries of one folder of the checkout, in the order of their names.
#[derive(Default)]
struct Folder<'a> {
    /// Relative to the checkout.
    path: &'a str,
    files: Vec<File<'a>>,
    symlinks: Vec<reapi::SymlinkNode>,
}

struct File<'a> {
    name: &'a str,
    is_executable: bool,
    stamp: Stamp,
    modified: SystemTime,
    /// `None` until the file is hashed.
    digest: Option<Digest>,
}

impl InputTree {
    /// Scans the checkout, and adds the `generated` files at their paths in the input root.
    pub(super) fn scan(
        checkout: &Checkout,
        mut generated: Vec<(String, Vec<u8>)>,
    ) -> anyhow::Result<Self> {
        let known = KnownDigests::read(&checkout.git_folder);
        let mut listing = checkout.list()?;
        generated.extend(listing.index.take().map(|it| (format!("{CHECKOUT}/.git/index"), it)));
        let count = listing.files.len();
        anyhow::ensure!(
            count <= MAX_FILES,
            "the checkout has {count} files, and run sends at most {MAX_FILES}; let git ignore some"
        );
        let root = &checkout.root;
        let names = Vec::from_iter(names_by_folder(root, &listing));
        let mut folders =
            in_parallel(&names, |(path, names)| Folder::read(root, path, names, &known))?;
        hash_unknown(root, &mut folders, known)?;
        // Git compares a symlink with its blob, and not with the hash in the index.
        let links = folders.iter().flat_map(|folder| &folder.symlinks);
        for target in BTreeSet::from_iter(links.map(|link| &link.target)) {
            let (path, object) = checkout.loose_object("blob", target.as_bytes())?;
            generated.push((format!("{CHECKOUT}/.git/{path}"), object));
        }
        let timed_from = oldest_untracked(&listing, &folders);
        let directories = in_parallel(&folders, |folder| Ok(folder.directory(timed_from)))?;
        let mut directories = BTreeMap::from_iter(directories);
        directories.entry(checkout.working_directory()).or_default();
        let mut blobs = HashMap::new();
        for (path, bytes) in generated {
            let (parent, name) = split(&path);
            let digest = Digest::of(Function::Sha256, &bytes);
            let files = &mut directories.entry(parent.to_owned()).or_default().files;
            files.push(file_node(name, digest, /* is_executable */ false));
            files.sort_by(|left, right| left.name.cmp(&right.name));
            blobs.insert(digest, LocalBlob::Bytes(bytes.into()));
        }
        let directories = encode(directories);
        let (_, digest, _) = directories.last().context("the tree has no root")?;
        Ok(Self { root: *digest, checkout_root: root.clone(), directories, generated: blobs })
    }

    /// The files at or below `paths`, which are relative to `folder` of the input root.
    pub(super) fn files_at(&self, folder: &str, paths: &[String]) -> anyhow::Result<SentFiles> {
        let mut files = SentFiles::new();
        for (path, _, bytes) in &self.directories {
            let Ok(path) = Path::new(path).strip_prefix(folder) else { continue };
            if paths.iter().any(|it| path.starts_with(it) || Path::new(it).parent() == Some(path)) {
                for file in Directory::decode(Function::Sha256, bytes)?.files {
                    files.insert(path.join(file.name.as_str()), (file.digest, file.is_executable));
                }
            }
        }
        Ok(files)
    }

    /// Uploads `blobs` and the tree. With `trusts_directories`, the node is taken to have the files
    /// of each directory that it has, which saves asking for all of them.
    pub(super) async fn upload(
        &self,
        cas: &RemoteCas,
        mut blobs: HashMap<Digest, LocalBlob>,
        trusts_directories: bool,
    ) -> anyhow::Result<()> {
        let mut wanted = Vec::from_iter(self.directories.iter().map(|(_, digest, _)| *digest));
        if trusts_directories {
            wanted = cas.missing(&wanted).await.context(NOT_SENT)?;
        }
        let wanted = HashSet::<_>::from_iter(wanted);
        for (path, digest, bytes) in self.directories.iter().filter(|it| wanted.contains(&it.1)) {
            blobs.insert(*digest, LocalBlob::Bytes(bytes.clone()));
            let folder = self
                .checkout_root
                .join(Path::new(path).strip_prefix(CHECKOUT).unwrap_or(Path::new("")));
            for file in reapi::Directory::decode(&**bytes)?.files {
                let digest = bbb_reapi::digest(Function::Sha256, &file.digest.unwrap_or_default())?;
                let blob = self.generated.get(&digest).cloned();
                blobs.insert(
                    digest,
                    blob.unwrap_or_else(|| LocalBlob::File(folder.join(file.name))),
                );
            }
        }
        cas.upload(&blobs, &Progress::new("Sending")).await.context(NOT_SENT)
    }
}

/// The listed names in each folder that only real folders lead to.
fn names_by_folder<'a>(root: &Path, listing: &'a Listing) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut folders = BTreeMap::<_, Vec<_>>::new();
    let paths = Vec::from_iter(listing.files.iter().map(|path| split(path)));
    for group in paths.chunk_by(|left, right| left.0 == right.0) {
        folders.entry(group[0].0).or_default().extend(group.iter().map(|(_, name)| *name));
    }
    for submodule in &listing.submodules {
        folders.entry(submodule).or_default();
    }
    let mut checked = HashMap::from([("", true)]);
    folders.retain(|path, _| {
        let prefixes = path.match_indices('/').map(|(end, _)| &path[..end]).chain([*path]);
        prefixes.into_iter().all(|prefix| {
            // A folder that cannot be examined stays, so that reading it reports the error.
            let is_folder = || match root.join(prefix).symlink_metadata() {
                Ok(found) => found.is_dir(),
                Err(error) => error.kind() != std::io::ErrorKind::NotFound,
            };
            *checked.entry(prefix).or_insert_with(is_folder)
        })
    });
    folders
}

impl<'a> Folder<'a> {
    fn read(
        root: &Path,
        path: &'a str,
        names: &[&'a str],
        known: &KnownDigests,
    ) -> anyhow::Result<Self> {
        let absolute = root.join(path);
        let opened = fs::File::open(&absolute)
            .with_context(|| format!("cannot read {}", absolute.display()))?;
        let mut names = names.to_vec();
        // A file with a conflict is listed several times.
        names.sort_unstable();
        names.dedup();
        let mut folder = Self { path, ..Self::default() };
        for name in names {
            let cannot_send = || format!("cannot send {}", Path::new(path).join(name).display());
            let stat = match rustix::fs::statat(&opened, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => stat.with_context(cannot_send)?,
            };
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => {
                    let stamp = Stamp::of(&stat);
                    if stamp.size_bytes > MAX_FILE_BYTES {
                        let [size, limit] = [stamp.size_bytes, MAX_FILE_BYTES].map(format_bytes);
                        anyhow::bail!(
                            "{}: it has {size}, and the limit is {limit}; let git ignore it",
                            cannot_send()
                        );
                    }
                    let is_executable = stat.st_mode & 0o100 != 0;
                    let seconds = stat.st_mtime.max(0).cast_unsigned();
                    let modified =
                        SystemTime::UNIX_EPOCH + Duration::new(seconds, stat.st_mtime_nsec as u32);
                    let digest = known.get(&stamp);
                    folder.files.push(File { name, is_executable, stamp, modified, digest });
                }
                FileType::Symlink => {
                    let target = rustix::fs::readlinkat(&opened, name, Vec::new())
                        .with_context(cannot_send)?;
                    let target = target.into_string().with_context(cannot_send)?;
                    folder.symlinks.push(reapi::SymlinkNode {
                        name: name.to_owned(),
                        target,
                        ..Default::default()
                    });
                }
                _ => {}
            }
        }
        Ok(folder)
    }

    /// Its path in the input root, and its message without subdirectories.
    fn directory(&self, timed_from: Option<SystemTime>) -> (String, reapi::Directory) {
        let node = |file: &File<'_>| {
            let mut node = file_node(file.name, file.digest?, file.is_executable);
            if timed_from.is_some_and(|from| file.modified >= from) {
                node.node_properties.get_or_insert_default().mtime =
                    Some(to_timestamp(file.modified));
            }
            Some(node)
        };
        let files = self.files.iter().filter_map(node).collect();
        let path = format!("{CHECKOUT}/{}", self.path).trim_end_matches('/').to_owned();
        (path, reapi::Directory { files, symlinks: self.symlinks.clone(), ..Default::default() })
    }
}

/// `folders` are in the order of their paths.
fn oldest_untracked(listing: &Listing, folders: &[Folder<'_>]) -> Option<SystemTime> {
    let modified = |(path, name)| {
        let files = &folders[folders.binary_search_by_key(&path, |it| it.path).ok()?].files;
        Some(files[files.binary_search_by_key(&name, |it| it.name).ok()?].modified)
    };
    listing.untracked.iter().map(|path| split(path)).filter_map(modified).min()
}

/// Gives every file its digest, and remembers the new ones.
fn hash_unknown(
    root: &Path,
    folders: &mut [Folder<'_>],
    known: KnownDigests,
) -> anyhow::Result<()> {
    let mut unknown = Vec::new();
    for Folder { path, files, .. } in folders.iter_mut() {
        let files = files.iter_mut().filter(|file| file.digest.is_none());
        unknown.extend(files.map(|file| (root.join(*path).join(file.name), file)));
    }
    let digests = in_parallel(&unknown, |(path, _)| {
        let hashed = HashedFile::hash(Function::Sha256, path);
        let hashed = hashed.map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => anyhow::anyhow!("it has changed meanwhile"),
            _ => error.into(),
        });
        Ok(hashed.with_context(|| format!("cannot read {}", path.display()))?.digest())
    })?;
    let mut has_news = false;
    for ((_, file), digest) in unknown.into_iter().zip(digests) {
        file.digest = Some(digest);
        has_news |= known.record(&file.stamp, digest).is_some();
    }
    if has_news {
        let files = folders.iter().flat_map(|folder| &folder.files);
        let records = files.filter_map(|file| known.record(&file.stamp, file.digest?)).collect();
        known.replace(records);
    }
    Ok(())
}

/// Links the directories to their parents, and encodes them. The root comes last.
fn encode(mut directories: BTreeMap<String, reapi::Directory>) -> Vec<(String, Digest, Bytes)> {
    let mut encoded = Vec::new();
    // A path sorts after its parent's.
    while let Some((path, mut directory)) = directories.pop_last() {
        directory.directories.sort_by(|left, right| left.name.cmp(&right.name));
        let bytes = directory.encode_to_vec();
        let digest = Digest::of(Function::Sha256, &bytes);
        if !path.is_empty() {
            let (parent, name) = split(&path);
            let node =
                reapi::DirectoryNode { name: name.to_owned(), digest: Some(digest.to_proto()) };
            directories.entry(parent.to_owned()).or_default().directories.push(node);
        }
        encoded.push((path, digest, bytes.into()));
    }
    encoded
}

fn file_node(name: &str, digest: Digest, is_executable: bool) -> reapi::FileNode {
    let digest = Some(digest.to_proto());
    reapi::FileNode { name: name.to_owned(), digest, is_executable, ..Default::default() }
}

/// The parent and the name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Maps `items` on a thread for each processor, and keeps their order.
fn in_parallel<'a, T: Sync, U: Send>(
    items: &'a [T],
    work: impl Fn(&'a T) -> anyhow::Result<U> + Sync,
) -> anyhow::Result<Vec<U>> {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let start = |share: &'a [T]| {
            scope.spawn(|| share.iter().map(&work).collect::<anyhow::Result<Vec<_>>>())
        };
        let running = Vec::from_iter(items.chunks(items.len().div_ceil(threads).max(1)).map(start));
        let mut all = Vec::with_capacity(items.len());
        for thread in running {
            all.extend(thread.join().ok().context("a thread that reads files has failed")??);
        }
        Ok(all)
    })
}
