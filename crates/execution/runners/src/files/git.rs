//! Completes the git repositories of a runner: packs the blobs and trees of the tracked files, and
//! writes an index with the metadata of these files. `bbb-git` says what the client has sent.

use std::{
    collections::{HashMap, HashSet},
    ffi::{CStr, CString},
    fs::File,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufWriter, Write as _},
    path::PathBuf,
    thread,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_git::{
    Entry, FileStat, Flags, IndexEntry, IndexTrees, MANIFEST_FILE, ObjectFormat, ObjectId,
    PackIndex, PackWriter, Repository, SentFile, encode_index, mode,
};
use bbb_sandbox_api::User;
use bbb_store::Subtree;
use bbb_worker::untrusted::{FileStamp, clear, create_file, open_folder};

use super::{ReadBlob, sync::PlacedFolder};

/// Enough for a sparse checkout that leaves out a million files.
const MAX_MANIFEST_BYTES: u64 = 512 << 20;

/// Each call with new objects adds packs, with five files in all. Above this many files, new packs
/// replace them all.
const MAX_PACK_FILES: usize = 160;

const PACK_BUFFER_BYTES: usize = 256 << 10;

const PACK_FOLDER: &CStr = c"objects/pack";
const INDEX: &CStr = c"index";
const NEW_PACK: &CStr = c"tmp_pack_bbb";

/// The kernel's clock for files is at most this far behind.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// What the worker has added to the repositories, by their paths in the exec root.
#[derive(Default)]
pub(super) struct GitFiles(HashMap<String, Additions>);

/// The exec root after its files were synced.
pub(super) struct GitUpdate<'a> {
    pub(super) root: &'a File,
    pub(super) tree: &'a Subtree,
    pub(super) placed: &'a PlacedFolder,
    pub(super) read_blob: &'a ReadBlob<'a>,
    pub(super) user: User,
    /// Whether an index that a command has changed stays, unless the caller's has changed.
    pub(super) keeps_edits: bool,
    pub(super) has_written_files: bool,
}

#[derive(Default)]
struct Additions {
    /// The digests of the manifest and of the working tree from which they were made.
    source: Option<[Digest; 2]>,
    /// The blobs and the trees in `pack_files`.
    blobs: HashMap<Digest, ObjectId>,
    trees: HashSet<ObjectId>,
    pack_files: Vec<(CString, FileStamp)>,
    /// The stamp of the index, and a hash of its entries.
    index: Option<(FileStamp, u64)>,
    hasher: RandomState,
}

/// A sent file or symlink that the index has.
struct TrackedFile<'a> {
    path: String,
    mode: u32,
    digest: Digest,
    link_target: Option<&'a str>,
    stat: FileStat,
}

impl GitFiles {
    pub(super) fn update(&mut self, update: &GitUpdate<'_>) -> io::Result<()> {
        let mut earlier = std::mem::take(&mut self.0);
        let files = &update.tree.directory().files;
        let Some(manifest) = files.iter().find(|file| file.name.as_str() == MANIFEST_FILE) else {
            return Ok(());
        };
        if manifest.digest.size_bytes() > MAX_MANIFEST_BYTES {
            return Err(io::Error::other("git's index has too many entries without a file"));
        }
        let mut json = Vec::new();
        (update.read_blob)(manifest.digest, &mut json)?;
        for repository in serde_json::from_slice::<Vec<Repository>>(&json)? {
            let mut additions = earlier.remove(&repository.path).unwrap_or_default();
            additions.update(update, &repository, manifest.digest)?;
            self.0.insert(repository.path, additions);
        }
        Ok(())
    }

    /// The git folders, relative to the exec root.
    pub(super) fn folders(&self) -> impl Iterator<Item = String> {
        self.0.keys().map(|path| format!("{path}/.git"))
    }

    /// The files that were added, relative to the exec root.
    pub(super) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.0.iter().flat_map(|(path, additions)| {
            let packs = additions.pack_files.iter().map(|(name, _)| vec![PACK_FOLDER, name]);
            packs.chain([vec![INDEX]]).map(move |names| {
                let names = names.iter().filter_map(|name| name.to_str().ok());
                PathBuf::from_iter([path, ".git"].into_iter().chain(names))
            })
        })
    }
}

impl Additions {
    fn update(
        &mut self,
        update: &GitUpdate<'_>,
        repository: &Repository,
        manifest: Digest,
    ) -> io::Result<()> {
        let (tree, placed) = update.find(&repository.path).ok_or(io::ErrorKind::NotFound)?;
        let source = Some([manifest, tree.digest()]);
        let is_same = std::mem::replace(&mut self.source, source) == source;
        if is_same && update.keeps_edits {
            return Ok(());
        }
        let git_folder =
            existing_folder(update.root, &CString::new(format!("{}/.git", repository.path))?)?;
        let pack_folder = existing_folder(&git_folder, PACK_FOLDER)?;
        let has_packs = self.check_packs(&pack_folder)?;
        let has_index =
            FileStamp::at(&git_folder, INDEX).as_ref() == self.index.as_ref().map(|index| &index.0);
        if is_same && has_packs && has_index && !update.has_written_files {
            return Ok(());
        }
        let files = update.tracked_files(repository, tree, placed)?;
        let (mut entries, converted_at) = self.entries(update, repository, files, &pack_folder)?;
        entries.sort_by(|left, right| left.entry.path.cmp(&right.entry.path));
        self.pack_trees(repository.format, &entries, &pack_folder)?;
        let hash =
            self.hasher.hash_one(Vec::from_iter(entries.iter().map(|indexed| &indexed.entry)));
        let earlier = self.index.as_ref().filter(|_| update.keeps_edits);
        if earlier.is_some_and(|(_, earlier)| *earlier == hash) {
            return Ok(());
        }
        // Git compares the content of a file that is not older than the index, by whole seconds.
        // That is wrong for a file that needs a filter which the runner lacks.
        let settled = SystemTime::UNIX_EPOCH + Duration::from_secs(converted_at + 1) + CLOCK_TICK;
        let wait = settled.duration_since(SystemTime::now()).unwrap_or_default();
        thread::sleep(wait.min(Duration::from_secs(1) + CLOCK_TICK));
        let mut index = create(&git_folder, INDEX)?;
        index.write_all(&encode_index(repository.format, entries))?;
        if let Some((stamp, _)) = earlier {
            // It is also how git sees an edit in the second in which the file was written.
            index
                .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(stamp.mtime.0 as u64))?;
        }
        self.index = Some((FileStamp::of(&rustix::fs::fstat(&index)?), hash));
        Ok(())
    }

    /// Removes and forgets all packs if one is damaged, or if there are too many. Returns whether
    /// they stay.
    fn check_packs(&mut self, folder: &File) -> io::Result<bool> {
        // Git itself sets the time of a pack when it would write one of its objects.
        let is_intact = |(name, stamp): &(CString, FileStamp)| {
            FileStamp::at(folder, name).is_some_and(|current| {
                (current.inode, current.size_bytes) == (stamp.inode, stamp.size_bytes)
            })
        };
        if self.pack_files.len() < MAX_PACK_FILES && self.pack_files.iter().all(is_intact) {
            return Ok(true);
        }
        self.blobs.clear();
        self.trees.clear();
        self.pack_files.drain(..).try_for_each(|(name, _)| clear(folder, &name)).map(|()| false)
    }

    /// The entries of the index, after their blobs were packed. Also returns the latest mtime of a
    /// converted file, in Unix seconds.
    fn entries(
        &mut self,
        update: &GitUpdate<'_>,
        repository: &Repository,
        files: Vec<TrackedFile<'_>>,
        pack_folder: &File,
    ) -> io::Result<(Vec<IndexEntry>, u64)> {
        let exceptions = repository.exceptions.iter();
        let mut stats = HashMap::<_, _>::from_iter(
            exceptions.clone().map(|exception| (&*exception.entry.path, FileStat::default())),
        );
        // In a conflict, the file may have the blob of any stage.
        let same = HashSet::<_>::from_iter(
            exceptions
                .clone()
                .filter(|exception| exception.file == SentFile::Same)
                .map(|exception| &*exception.entry.path),
        );
        let is_blob = |file: &&TrackedFile<'_>| {
            !stats.contains_key(&*file.path) || same.contains(&*file.path)
        };
        self.pack(update, repository, files.iter().filter(is_blob), pack_folder)?;
        let mut entries = Vec::with_capacity(files.len());
        for TrackedFile { path, mode, digest, stat, .. } in files {
            if let Some(known) = stats.get_mut(&*path) {
                *known = stat;
            } else if let Some(&object) = self.blobs.get(&digest) {
                entries.push(IndexEntry {
                    entry: Entry { path, mode, object, flags: Flags::default() },
                    stat,
                });
            }
        }
        let mut converted_at = 0;
        for exception in exceptions {
            let stat =
                stats.get(&*exception.entry.path).filter(|_| exception.file != SentFile::Other);
            let stat = stat.copied().unwrap_or_default();
            if exception.file == SentFile::Converted {
                converted_at = converted_at.max(stat.mtime[0].into());
            }
            entries.push(IndexEntry { entry: exception.entry.clone(), stat });
        }
        Ok((entries, converted_at))
    }

    /// Adds a pack with the content of those `files` that no pack has.
    fn pack<'a>(
        &mut self,
        update: &GitUpdate<'_>,
        repository: &Repository,
        files: impl Iterator<Item = &'a TrackedFile<'a>>,
        folder: &File,
    ) -> io::Result<()> {
        let mut seen = HashSet::new();
        let new = Vec::from_iter(
            files.filter(|file| !self.blobs.contains_key(&file.digest) && seen.insert(file.digest)),
        );
        if new.is_empty() {
            return Ok(());
        }
        let mut pack = new_pack(repository.format, new.len(), folder)?;
        for TrackedFile { digest, link_target, .. } in new {
            let object = pack.add(digest.size_bytes(), |sink| match link_target {
                Some(target) => sink.write_all(target.as_bytes()),
                None => (update.read_blob)(*digest, sink),
            })?;
            self.blobs.insert(*digest, object);
        }
        self.add_pack(&pack.finish()?, /* is_promisor */ false, folder)
    }

    /// Adds a pack with those trees of the sorted `entries` that no pack has.
    fn pack_trees(
        &mut self,
        format: ObjectFormat,
        entries: &[IndexEntry],
        folder: &File,
    ) -> io::Result<()> {
        let mut trees = IndexTrees::new(format);
        for IndexEntry { entry, .. } in
            entries.iter().filter(|indexed| indexed.entry.flags.stage == 0)
        {
            trees.add(&entry.path, entry.mode, entry.object);
        }
        let mut new = trees.finish();
        new.retain(|(id, _)| self.trees.insert(*id));
        if new.is_empty() {
            return Ok(());
        }
        let mut pack = new_pack(format, new.len(), folder)?;
        new.iter().try_for_each(|(id, content)| pack.add_tree(*id, content))?;
        // The trees of a sparse checkout name blobs that may be absent.
        self.add_pack(&pack.finish()?, /* is_promisor */ true, folder)
    }

    /// Gives the new pack its name, and the files that belong beside it.
    fn add_pack(&mut self, index: &PackIndex, is_promisor: bool, folder: &File) -> io::Result<()> {
        let name = |extension| CString::new(format!("{}.{extension}", index.name));
        let mut names = vec![name("pack")?, name("idx")?];
        rustix::fs::renameat(folder, NEW_PACK, folder, &names[0])?;
        create(folder, &names[1])?.write_all(&index.bytes)?;
        if is_promisor {
            names.push(name("promisor")?);
            create(folder, &names[2])?;
        }
        for name in names {
            let stamp = FileStamp::at(folder, &name).ok_or(io::ErrorKind::NotFound)?;
            self.pack_files.push((name, stamp));
        }
        Ok(())
    }
}

impl<'a> GitUpdate<'a> {
    fn find(&self, path: &str) -> Option<(&'a Subtree, &'a PlacedFolder)> {
        let tree = path.split('/').try_fold(self.tree, |tree, name| Some(&**tree.child(name)?));
        tree.zip(self.placed.below(path))
    }

    /// The sent files of `repository` that are not untracked, without those of its submodules.
    fn tracked_files(
        &self,
        repository: &Repository,
        tree: &'a Subtree,
        placed: &'a PlacedFolder,
    ) -> io::Result<Vec<TrackedFile<'a>>> {
        let untracked = HashSet::<_>::from_iter(repository.untracked.iter().map(String::as_str));
        let mut files = Vec::new();
        let mut pending = vec![(String::new(), tree, placed)];
        while let Some((prefix, tree, placed)) = pending.pop() {
            let stat = |name: &str| {
                let written = placed.files.get(&CString::new(name).ok()?)?.as_ref()?;
                Some(self.file_stat(&written.stamp))
            };
            for node in &tree.directory().files {
                files.push(TrackedFile {
                    path: [&prefix, node.name.as_str()].concat(),
                    mode: if node.is_executable { mode::EXECUTABLE } else { mode::FILE },
                    digest: node.digest,
                    link_target: None,
                    stat: stat(node.name.as_str()).unwrap_or_default(),
                });
            }
            for node in &tree.directory().symlinks {
                files.push(TrackedFile {
                    path: [&prefix, node.name.as_str()].concat(),
                    mode: mode::SYMLINK,
                    digest: Digest::of(Function::Sha256, node.target.as_bytes()),
                    link_target: Some(&node.target),
                    stat: stat(node.name.as_str()).unwrap_or_default(),
                });
            }
            for (node, below) in tree.children() {
                let name = node.name.as_str();
                if name != ".git"
                    && below.child(".git").is_none()
                    && let Some(placed) = placed.folders.get(&CString::new(name)?)
                {
                    pending.push((format!("{prefix}{name}/"), below, placed));
                }
            }
        }
        files.retain(|file| !untracked.contains(&*file.path));
        Ok(files)
    }

    const fn file_stat(&self, stamp: &FileStamp) -> FileStat {
        FileStat {
            ctime: [stamp.ctime.0 as u32, stamp.ctime.1 as u32],
            mtime: [stamp.mtime.0 as u32, stamp.mtime.1 as u32],
            inode: stamp.inode as u32,
            owner: [self.user.uid, self.user.gid],
            size_bytes: stamp.size_bytes as u32,
        }
    }
}

fn new_pack(
    format: ObjectFormat,
    count: usize,
    folder: &File,
) -> io::Result<PackWriter<BufWriter<File>>> {
    let file = BufWriter::with_capacity(PACK_BUFFER_BYTES, create(folder, NEW_PACK)?);
    PackWriter::new(format, count as u32, file)
}

fn existing_folder(at: &File, path: &CStr) -> io::Result<File> {
    Ok(open_folder(at, path)?.ok_or(io::ErrorKind::NotFound)?)
}

fn create(at: &File, name: &CStr) -> io::Result<File> {
    create_file(at, name, 0o644)
}
