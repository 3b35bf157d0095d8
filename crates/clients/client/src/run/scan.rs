//! Reads the metadata of the files that git lists, and hashes the changed ones. No symlink is
//! followed, so a link in the place of a folder cannot lead to ignored files.
//!
//! An untracked file may be the output of a build, which make judges by its time. So the untracked
//! files, and all that are newer than one of them, carry their times, whose order the runner keeps.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function, Hasher};
use bbb_git::{BUNDLE_PREFIX, BlobHasher, Member, ObjectFormat, ObjectId, mode};
use bbb_platform::decimal::format_bytes;
use bbb_reapi::{ToProto as _, proto::reapi, to_timestamp};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags},
    io::Errno,
};

use super::{
    CHECKOUT,
    bundles::{self, UnreadBundle},
    digests::{Hashes, KnownDigests, Stamp},
    git::Checkout,
    listing::Listing,
};
use crate::remote_cas::LocalBlob;

/// A larger file is more likely a forgotten dump or image than a source.
const MAX_FILE_BYTES: u64 = 1 << 30;

const MAX_FILES: usize = 1_000_000;

const READ_BYTES: u64 = 256 << 10;

/// The files and symlinks that are sent.
pub(super) struct ScannedFiles<'a> {
    /// In the order of their paths.
    folders: Vec<Folder<'a>>,
    checkout: &'a Checkout,
}

/// The entries of one folder of the checkout, in the order of their names.
#[derive(Default)]
struct Folder<'a> {
    /// Relative to the checkout.
    path: &'a str,
    files: Vec<File<'a>>,
    symlinks: Vec<reapi::SymlinkNode>,
    /// Each of `files` is in one of these.
    blobs: Vec<Blob>,
}

/// One file, or a bundle of several.
struct Blob {
    /// Positions in the folder's `files`.
    files: Vec<usize>,
    stamp: Stamp,
    /// `None` until it is hashed. A bundle has no use for the name in git.
    hashes: Option<Hashes>,
}

/// The digest of each file, and whether it is executable.
pub(super) type SentFiles = HashMap<PathBuf, (Digest, bool)>;

struct File<'a> {
    name: &'a str,
    is_executable: bool,
    stamp: Stamp,
    modified: SystemTime,
    carries_time: bool,
    /// `None` until the file is hashed.
    hashes: Option<Hashes>,
}

impl<'a> ScannedFiles<'a> {
    /// `known` was read before `listing` was made.
    pub(super) fn of(
        checkout: &'a Checkout,
        listing: &'a Listing,
        known: KnownDigests,
    ) -> anyhow::Result<Self> {
        let count = listing.files.len();
        anyhow::ensure!(
            count <= MAX_FILES,
            "the checkout has {count} files, and run sends at most {MAX_FILES}; let git ignore some"
        );
        let names = Vec::from_iter(names_by_folder(&checkout.root, listing));
        let mut files = Self {
            folders: in_parallel(&names, |(path, names)| {
                Folder::read(&checkout.root, path, names, &known)
            })?,
            checkout,
        };
        let untracked = listing.untracked.iter().filter_map(|path| files.file(path));
        let timed_from = untracked.map(|file| file.modified).min();
        files.folders.iter_mut().for_each(|folder| folder.group(timed_from, &known));
        files.hash_unknown(known)?;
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
        Some((mode::SYMLINK, self.checkout.format.blob_id(link.target.as_bytes())))
    }

    /// The message of each folder without its subdirectories, by its path in the input root.
    pub(super) fn directories(&self) -> BTreeMap<String, reapi::Directory> {
        self.folders.iter().map(Folder::directory).collect()
    }

    /// The content of the files and bundles of the folder with this path in the input root.
    pub(super) fn blobs_in(&self, path: &str) -> Vec<(Digest, LocalBlob)> {
        let path = Path::new(path).strip_prefix(CHECKOUT).ok().and_then(Path::to_str);
        let Some(folder) = path.and_then(|path| self.folder(path)) else { return Vec::new() };
        let absolute = self.checkout.root.join(folder.path);
        let content = |blob: &Blob| match *folder.members(blob) {
            [file] => LocalBlob::File(absolute.join(file.name)),
            ref members => LocalBlob::Made(Arc::new(UnreadBundle::new(absolute.clone(), members))),
        };
        folder.blobs.iter().filter_map(|blob| Some((blob.hashes?.digest, content(blob)))).collect()
    }

    /// The files at or below `paths`. All paths are relative to the current folder.
    pub(super) fn at(&self, paths: &[String]) -> SentFiles {
        let mut sent = SentFiles::new();
        for Folder { path, files, .. } in &self.folders {
            let Ok(path) = Path::new(path).strip_prefix(&self.checkout.subfolder) else { continue };
            if paths.iter().any(|it| path.starts_with(it) || Path::new(it).parent() == Some(path)) {
                let entry = |it: &File<'_>| {
                    Some((path.join(it.name), (it.hashes?.digest, it.is_executable)))
                };
                sent.extend(files.iter().filter_map(entry));
            }
        }
        sent
    }

    /// Gives every file and bundle its hashes, and remembers the new ones.
    fn hash_unknown(&mut self, known: KnownDigests) -> anyhow::Result<()> {
        let mut unknown = Vec::new();
        for (position, Folder { files, blobs, .. }) in self.folders.iter().enumerate() {
            let is_unknown = |blob: &Blob| {
                blob.hashes.is_none() || blob.files.iter().any(|it| files[*it].hashes.is_none())
            };
            unknown.extend(
                (0..blobs.len()).filter(|it| is_unknown(&blobs[*it])).map(|it| (position, it)),
            );
        }
        let all_hashes = in_parallel(&unknown, |&(folder, blob)| {
            let folder = &self.folders[folder];
            folder.hash(&folder.blobs[blob], self.checkout)
        })?;
        let mut has_news = false;
        for ((folder, blob), (hashes, of_files)) in unknown.into_iter().zip(all_hashes) {
            let Folder { files, blobs, .. } = &mut self.folders[folder];
            blobs[blob].hashes = Some(hashes);
            has_news |= known.record(&blobs[blob].stamp, hashes).is_some();
            for (file, hashes) in blobs[blob].files.iter().zip(of_files) {
                files[*file].hashes = Some(hashes);
            }
        }
        if has_news {
            let files =
                self.folders.iter().flat_map(|it| &it.files).map(|it| (&it.stamp, it.hashes));
            let bundles =
                self.folders.iter().flat_map(|it| &it.blobs).filter(|it| it.files.len() > 1);
            let all = files.chain(bundles.map(|it| (&it.stamp, it.hashes)));
            let records = all.filter_map(|(stamp, hashes)| known.record(stamp, hashes?)).collect();
            known.replace(records);
        }
        Ok(())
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
            anyhow::ensure!(
                !name.starts_with(BUNDLE_PREFIX),
                "{}: run needs that name itself",
                cannot_send()
            );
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
                    folder.files.push(File {
                        name,
                        is_executable,
                        stamp,
                        modified,
                        carries_time: false,
                        hashes,
                    });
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

    /// Divides the files into blobs. Those from `timed_from` on carry their times.
    fn group(&mut self, timed_from: Option<SystemTime>, known: &KnownDigests) {
        for file in &mut self.files {
            file.carries_time = timed_from.is_some_and(|from| file.modified >= from);
        }
        let blob = |files: Vec<usize>| {
            let members = files.iter().map(|it| &self.files[*it]);
            let stamp = match *files {
                [file] => self.files[file].stamp,
                _ => Stamp::of_bundle(members.map(|file| (file.member(), &file.stamp))),
            };
            Blob { files, stamp, hashes: known.get(&stamp) }
        };
        let groups = bundles::groups(self.files.iter().map(File::member));
        self.blobs = groups.into_iter().map(blob).collect();
    }

    fn members(&self, blob: &Blob) -> Vec<Member<'a>> {
        blob.files.iter().map(|it| self.files[*it].member()).collect()
    }

    /// The hashes of `blob`, and those of its files.
    fn hash(&self, blob: &Blob, checkout: &Checkout) -> anyhow::Result<(Hashes, Vec<Hashes>)> {
        let (folder, members) = (checkout.root.join(self.path), self.members(blob));
        if let [file] = *members {
            let path = folder.join(file.name);
            let hashes = hash(&path, file.size_bytes, checkout.format);
            let hashes = hashes.with_context(|| format!("cannot read {}", path.display()))?;
            return Ok((hashes, vec![hashes]));
        }
        let (bundle, places) = bundles::read(&folder, &members)?;
        let digest = |bytes| Digest::of(Function::Sha256, bytes);
        let of_file =
            |bytes| Hashes { digest: digest(bytes), blob: checkout.format.blob_id(bytes) };
        let of_files = places.into_iter().map(|place| of_file(&bundle[place])).collect();
        Ok((Hashes { digest: digest(&bundle), blob: checkout.format.blob_id(&[]) }, of_files))
    }

    /// Its path in the input root, and its message without subdirectories.
    fn directory(&self) -> (String, reapi::Directory) {
        let node = |(number, blob): (usize, &Blob)| {
            let digest = blob.hashes?.digest;
            let [file] = *blob.files else {
                return Some(file_node(&format!("{BUNDLE_PREFIX}{number}"), digest, false));
            };
            let file = self.files[file].member();
            let mut node = file_node(file.name, digest, file.is_executable);
            if let Some(modified) = file.modified {
                node.node_properties.get_or_insert_default().mtime = Some(to_timestamp(modified));
            }
            Some(node)
        };
        let mut files = Vec::from_iter(self.blobs.iter().enumerate().filter_map(node));
        files.sort_by(|left, right| left.name.cmp(&right.name));
        let path = format!("{CHECKOUT}/{}", self.path).trim_end_matches('/').to_owned();
        (path, reapi::Directory { files, symlinks: self.symlinks.clone(), ..Default::default() })
    }
}

impl<'a> File<'a> {
    fn member(&self) -> Member<'a> {
        Member {
            name: self.name,
            size_bytes: self.stamp.size_bytes,
            is_executable: self.is_executable,
            modified: self.carries_time.then_some(self.modified),
        }
    }
}

pub(super) fn hash(path: &Path, size_bytes: u64, format: ObjectFormat) -> anyhow::Result<Hashes> {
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
