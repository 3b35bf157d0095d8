//! Makes the sent files in a runner those of the next call. As with `git checkout`, a file that is
//! written gets the current time, and the others stay untouched.

use std::{
    collections::HashMap,
    ffi::{CStr, CString},
    fs::File,
    io::{self, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_disk::input_mode;
use bbb_sandbox_api::OpenFolders;
use bbb_store::Subtree;
use bbb_worker::untrusted::{
    FileStamp, clear, create_file, create_folder, deeper, open_at, open_folder, remove,
    remove_if_unused, reset_mode,
};
use rustix::fs::OFlags;

use super::{ReadBlob, os_str};

/// Up to this size, it costs less to hash a file than to replace it.
const MAX_COMPARED_BYTES: u64 = 64 << 10;

/// The entries that the worker has put into a folder, as opposed to those of the commands.
#[derive(Default)]
pub(crate) struct PlacedFolder {
    /// Files and symlinks. `None` is one of unknown content.
    pub(crate) files: HashMap<CString, Option<PlacedFile>>,
    pub(crate) folders: HashMap<CString, PlacedFolder>,
    /// That of the sent folder. `None` if its entries must be looked at again.
    pub(super) digest: Option<Digest>,
}

pub(crate) struct PlacedFile {
    version: Version,
    /// The time that the caller has declared. Only the order of such times counts.
    declared: Option<SystemTime>,
    /// Whether the latest sync has given it a new time.
    is_new: bool,
    /// Its metadata after the worker wrote it.
    pub(super) stamp: FileStamp,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    File {
        digest: Digest,
        mode: u32,
    },
    /// The digest of its target.
    Symlink(Digest),
}

/// What becomes of a file that the caller sends as in the previous call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SameFiles {
    /// It stays as the commands have left it.
    Stay,
    /// It is written again if a command has touched it.
    AreRestored,
    /// It is restored, and gets a new time in any case.
    AreRenewed,
}

/// One pass over the runner's home folder.
pub(super) struct FileSync<'a> {
    pub(super) read_blob: &'a ReadBlob<'a>,
    pub(super) open: &'a OpenFolders,
    pub(super) same_files: SameFiles,
    /// Whether a folder that the caller no longer sends goes with all that commands have put there.
    pub(super) removes_folders: bool,
    pub(super) now: SystemTime,
    pub(super) has_changes: bool,
    /// The files that the caller sends as before, and that a command had written or removed.
    pub(super) restored: Vec<PathBuf>,
}

impl FileSync<'_> {
    /// Files that declare times keep their order. So if one of them gets a new time, those that
    /// declare a later time get one too.
    pub(super) fn run(
        &mut self,
        root: &File,
        tree: &Subtree,
        placed: &mut PlacedFolder,
    ) -> io::Result<()> {
        self.folder(root, Path::new(""), tree, placed)?;
        let mut times = Vec::new();
        placed.take_declared_times(&mut times);
        times.sort_unstable();
        let Some(&(earliest, _)) = times.iter().find(|(_, is_new)| *is_new) else { return Ok(()) };
        let new_time = |declared: SystemTime| {
            let rank = times.partition_point(|(time, _)| *time < declared) as u64;
            (declared >= earliest).then(|| self.now + Duration::from_nanos(rank + 1))
        };
        placed.set_times(root, &new_time)
    }

    fn folder(
        &mut self,
        at: &File,
        path: &Path,
        tree: &Subtree,
        placed: &mut PlacedFolder,
    ) -> io::Result<()> {
        deeper(path.iter().count())?;
        reset_mode(at)?;
        let mut earlier = std::mem::take(placed);
        placed.digest = Some(tree.digest());
        self.files(at, path, tree, &mut earlier, placed)?;
        for (node, below) in tree.children() {
            let name = CString::new(node.name.as_str())?;
            let mut inner = earlier.folders.remove(&name).unwrap_or_default();
            earlier.files.remove(&name);
            if self.same_files != SameFiles::Stay || inner.digest != Some(below.digest()) {
                let folder = open_folder(at, &name)?;
                let folder = folder.map_or_else(|| create_folder(at, &name), Ok)?;
                self.folder(&folder, &path.join(os_str(&name)), below, &mut inner)?;
            }
            placed.folders.insert(name, inner);
        }
        self.remove_unsent(at, earlier)?;
        if self.same_files == SameFiles::AreRenewed {
            at.set_modified(self.now)?;
        }
        Ok(())
    }

    /// Updates the files and symlinks directly in a folder, and moves them from `earlier`.
    fn files(
        &mut self,
        at: &File,
        path: &Path,
        tree: &Subtree,
        earlier: &mut PlacedFolder,
        placed: &mut PlacedFolder,
    ) -> io::Result<()> {
        let files = tree.directory().files.iter().map(|node| {
            let mode = node.properties.unix_mode.unwrap_or(input_mode(node.is_executable));
            (&node.name, Version::File { digest: node.digest, mode }, "", node.properties.mtime)
        });
        let symlinks = tree.directory().symlinks.iter().map(|node| {
            let target = Digest::of(Function::Sha256, node.target.as_bytes());
            (&node.name, Version::Symlink(target), node.target.as_str(), None)
        });
        for (name, version, target, declared) in files.chain(symlinks) {
            let name = CString::new(name.as_str())?;
            earlier.folders.remove(&name);
            let before = earlier.files.remove(&name);
            let is_applied = matches!(before, Some(None));
            let same = before.flatten().filter(|file| file.version == version);
            let file = match same.and_then(|same| self.reuse(at, path, &name, same)) {
                Some(same) => PlacedFile { declared, ..same },
                None => {
                    // After `--apply`, the caller's edit is what a command has written here.
                    let adopted = is_applied.then(|| self.adopt(at, &name, version)).flatten();
                    let stamp =
                        adopted.map_or_else(|| self.write(at, &name, version, target), Ok)?;
                    PlacedFile { version, declared, is_new: true, stamp }
                }
            };
            self.has_changes |= file.is_new;
            placed.files.insert(name, Some(file));
        }
        Ok(())
    }

    /// `None` if a file that is sent as before must be written again.
    fn reuse(
        &mut self,
        at: &File,
        folder_path: &Path,
        name: &CStr,
        mut file: PlacedFile,
    ) -> Option<PlacedFile> {
        if self.same_files == SameFiles::Stay {
            return Some(file);
        }
        let found = FileStamp::at(at, name);
        if found.as_ref() != Some(&file.stamp) {
            // A hard link changes only the `ctime`, which is no edit to tell the caller of.
            if found.is_none_or(|found| found.mtime != file.stamp.mtime) {
                self.restored.push(folder_path.join(os_str(name)));
            }
            return None;
        }
        if self.same_files == SameFiles::AreRenewed {
            // A symlink cannot be opened, and so is made again.
            file.set_time(at, name, self.now).ok()?;
            file.is_new = true;
        }
        Some(file)
    }

    /// Gives the file the current time, if it is already what [`Self::write`] would make.
    fn adopt(&self, at: &File, name: &CStr, new: Version) -> Option<FileStamp> {
        let Version::File { digest, mode } = new else { return None };
        let size_bytes = Some(digest.size_bytes()).filter(|size| *size <= MAX_COMPARED_BYTES)?;
        let file = open_at(at, name, OFlags::RDONLY).ok()?;
        let found = file.metadata().ok()?;
        // The new time would also be that of another hard link.
        let is_alike = found.is_file() && found.nlink() == 1 && found.mode() & 0o7777 == mode;
        if !is_alike || found.len() != size_bytes {
            return None;
        }
        // The stamp comes before the read, so that it shows any later write.
        file.set_modified(self.now).ok()?;
        let stamp = FileStamp::of(&rustix::fs::fstat(&file).ok()?);
        let mut content = Vec::with_capacity(size_bytes as usize);
        file.take(size_bytes).read_to_end(&mut content).ok()?;
        (Digest::of(digest.function(), &content) == digest).then_some(stamp)
    }

    fn write(&self, at: &File, name: &CStr, new: Version, target: &str) -> io::Result<FileStamp> {
        let Version::File { digest, mode } = new else {
            clear(at, name)?;
            rustix::fs::symlinkat(target, at, name)?;
            return Ok(FileStamp::at(at, name).ok_or(io::ErrorKind::NotFound)?);
        };
        let mut file = create_file(at, name, mode)?;
        (self.read_blob)(digest, &mut file)?;
        file.set_modified(self.now)?;
        Ok(FileStamp::of(&rustix::fs::fstat(&file)?))
    }

    /// Removes what the caller no longer sends.
    fn remove_unsent(&mut self, at: &File, unsent: PlacedFolder) -> io::Result<()> {
        self.has_changes |= !unsent.files.is_empty() || !unsent.folders.is_empty();
        unsent.files.keys().try_for_each(|name| clear(at, name))?;
        for (name, inner) in unsent.folders {
            match open_folder(at, &name)? {
                // Git fails in a folder that has only a part of a repository.
                Some(folder) if *name != *c".git" && !self.removes_folders => {
                    reset_mode(&folder)?;
                    self.remove_unsent(&folder, inner)?;
                    remove_if_unused(at, &name, &folder, self.open)?;
                }
                _ => remove(at, &name, &OpenFolders::default(), 0)?,
            }
        }
        Ok(())
    }
}

impl PlacedFolder {
    /// The folder at a relative path.
    pub(super) fn below(&self, path: &str) -> Option<&Self> {
        path.split('/').try_fold(self, |placed, name| placed.folders.get(&CString::new(name).ok()?))
    }

    /// Adds each declared time, and whether its file is new. Afterwards no file is.
    fn take_declared_times(&mut self, times: &mut Vec<(SystemTime, bool)>) {
        for file in self.files.values_mut().flatten() {
            let is_new = std::mem::take(&mut file.is_new);
            times.extend(file.declared.map(|declared| (declared, is_new)));
        }
        self.folders.values_mut().for_each(|below| below.take_declared_times(times));
    }

    /// Gives the files the times that `new_time` returns for their declared ones.
    fn set_times(
        &mut self,
        at: &File,
        new_time: &dyn Fn(SystemTime) -> Option<SystemTime>,
    ) -> io::Result<()> {
        for (name, file) in &mut self.files {
            if let Some(file) = file
                && let Some(time) = file.declared.and_then(new_time)
                && FileStamp::at(at, name).as_ref() == Some(&file.stamp)
            {
                file.set_time(at, name, time)?;
            }
        }
        for (name, below) in &mut self.folders {
            open_folder(at, name)?.map_or(Ok(()), |folder| below.set_times(&folder, new_time))?;
        }
        Ok(())
    }
}

impl PlacedFile {
    fn set_time(&mut self, at: &File, name: &CStr, time: SystemTime) -> io::Result<()> {
        let file = open_at(at, name, OFlags::RDONLY)?;
        file.set_modified(time)?;
        self.stamp = FileStamp::of(&rustix::fs::fstat(&file)?);
        Ok(())
    }
}
