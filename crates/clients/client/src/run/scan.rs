//! Reads the metadata of the files that git lists, and hashes the changed ones. No symlink is
//! followed, so a link in the place of a folder cannot lead to ignored files.
//!
//! An untracked file may be the output of a build, which make judges by its time. So the untracked
//! files, and all that are newer than one of them, carry their times, whose order the runner keeps.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    io::Read as _,
    path::Path,
    thread,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function, Hasher};
use bbb_git::{BlobHasher, ObjectFormat, ObjectId, mode};
use bbb_platform::decimal::format_bytes;
use bbb_reapi::{ToProto as _, proto::reapi, to_timestamp};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags},
    io::Errno,
};

use super::{
    CHECKOUT,
    digests::{Hashes, KnownDigests, Stamp},
    git::Checkout,
    listing::Listing,
};

/// A larger file is more likely a forgotten dump or image than a source.
const MAX_FILE_BYTES: u64 = 1 << 30;

const MAX_FILES: usize = 1_000_000;

const READ_BYTES: u64 = 256 << 10;

/// The files and symlinks that are sent.
pub(super) struct ScannedFiles<'a> {
    /// In the order of their paths.
    folders: Vec<Folder<'a>>,
    format: ObjectFormat,
    /// The files from this time on carry their times.
    timed_from: Option<SystemTime>,
}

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
    hashes: Option<Hashes>,
}

impl<'a> ScannedFiles<'a> {
    /// `known` was read before `listing` was made.
    pub(super) fn of(
        checkout: &Checkout,
        listing: &'a Listing,
        known: KnownDigests,
    ) -> anyhow::Result<Self> {
        let count = listing.files.len();
        anyhow::ensure!(
            count <= MAX_FILES,
            "the checkout has {count} files, and run sends at most {MAX_FILES}; let git ignore some"
        );
        let Checkout { root, format, .. } = checkout;
        let names = Vec::from_iter(names_by_folder(root, listing));
        let mut folders =
            in_parallel(&names, |(path, names)| Folder::read(root, path, names, &known))?;
        hash_unknown(checkout, &mut folders, known)?;
        let mut files = Self { folders, format: *format, timed_from: None };
        let untracked = listing.untracked.iter().filter_map(|path| files.file(path));
        files.timed_from = untracked.map(|file| file.modified).min();
        Ok(files)
    }

    /// The mode and the blob that git would store for what is sent at `path`, without any filter.
    pub(super) fn as_git_entry(&self, path: &str) -> Option<(u32, ObjectId)> {
        if let Some(file) = self.file(path) {
            let mode = if file.is_executable { mode::EXECUTABLE } else { mode::FILE };
            return Some((mode, file.hashes?.blob));
        }
        let (folder, name) = split(path);
        let links = &self.folder(folder)?.symlinks;
        let link = &links[links.binary_search_by_key(&name, |it| &it.name).ok()?];
        Some((mode::SYMLINK, self.format.blob_id(link.target.as_bytes())))
    }

    /// The message of each folder without its subdirectories, by its path in the input root.
    pub(super) fn directories(&self) -> anyhow::Result<BTreeMap<String, reapi::Directory>> {
        let all = in_parallel(&self.folders, |folder| Ok(folder.directory(self.timed_from)))?;
        Ok(all.into_iter().collect())
    }

    fn folder(&self, path: &str) -> Option<&Folder<'a>> {
        Some(&self.folders[self.folders.binary_search_by_key(&path, |it| it.path).ok()?])
    }

    fn file(&self, path: &str) -> Option<&File<'a>> {
        let (folder, name) = split(path);
        let files = &self.folder(folder)?.files;
        Some(&files[files.binary_search_by_key(&name, |it| it.name).ok()?])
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
                    let hashes = known.get(&stamp);
                    folder.files.push(File { name, is_executable, stamp, modified, hashes });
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
            let mut node = file_node(file.name, file.hashes?.digest, file.is_executable);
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

/// Gives every file its hashes, and remembers the new ones.
fn hash_unknown(
    checkout: &Checkout,
    folders: &mut [Folder<'_>],
    known: KnownDigests,
) -> anyhow::Result<()> {
    let mut unknown = Vec::new();
    for Folder { path, files, .. } in folders.iter_mut() {
        let files = files.iter_mut().filter(|file| file.hashes.is_none());
        unknown.extend(files.map(|file| (checkout.root.join(*path).join(file.name), file)));
    }
    let all_hashes = in_parallel(&unknown, |(path, file)| {
        let hashes = hash(path, file.stamp.size_bytes, checkout.format);
        hashes.with_context(|| format!("cannot read {}", path.display()))
    })?;
    let mut has_news = false;
    for ((_, file), hashes) in unknown.into_iter().zip(all_hashes) {
        file.hashes = Some(hashes);
        has_news |= known.record(&file.stamp, hashes).is_some();
    }
    if has_news {
        let files = folders.iter().flat_map(|folder| &folder.files);
        let records = files.filter_map(|file| known.record(&file.stamp, file.hashes?)).collect();
        known.replace(records);
    }
    Ok(())
}

fn hash(path: &Path, size_bytes: u64, format: ObjectFormat) -> anyhow::Result<Hashes> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let mut digest = Hasher::new(Function::Sha256, size_bytes);
    let mut blob = BlobHasher::new(format, size_bytes);
    let mut buffer = vec![0; size_bytes.clamp(1, READ_BYTES) as usize];
    while let count @ 1.. = file.read(&mut buffer)? {
        digest.update(&buffer[..count]);
        blob.update(&buffer[..count]);
    }
    let digest = digest.finish();
    anyhow::ensure!(digest.size_bytes() == size_bytes, "it has changed meanwhile");
    Ok(Hashes { digest, blob: blob.finish() })
}

pub(super) fn file_node(name: &str, digest: Digest, is_executable: bool) -> reapi::FileNode {
    let digest = Some(digest.to_proto());
    reapi::FileNode { name: name.to_owned(), digest, is_executable, ..Default::default() }
}

/// The parent and the name.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Maps `items` on a thread for each processor, and keeps their order.
pub(super) fn in_parallel<'a, T: Sync, U: Send>(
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
