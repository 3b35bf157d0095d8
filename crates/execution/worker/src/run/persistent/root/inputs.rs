//! Syncs the inputs in a persistent worker's exec root to those of the next action. Files that are
//! already correct stay untouched.
//!
//! Every input is checked, because the tool may have changed it.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::{CStr, CString},
    fs::File,
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bbb_digest::Digest;
use bbb_disk::input_mode;
use bbb_reapi::{FileNode, NodeProperties, OutputPath, SymlinkNode};
use bbb_sandbox_api::OpenFolders;
use bbb_staging::DIRECTORY_MODE;
use bbb_store::Subtree;
use rustix::fs::{AtFlags, FileType, OFlags, RawMode, Stat};

use super::{deeper, open_at, open_folder, remove, remove_if_unused, saved::SavedTimes};

/// Writes the content of the input at a path into an empty file.
pub(super) type Fill<'a> = dyn Fn(&Path, &FileNode, &mut File) -> io::Result<()> + 'a;

/// How many files and symlinks an update has changed.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::run::persistent) struct Changes {
    /// Entries that were written in place.
    pub(in crate::run::persistent) edited: usize,
    /// Entries that were added, replaced or removed.
    pub(in crate::run::persistent) added_or_removed: usize,
}

/// The entries that the node has put into a folder, as opposed to the tool's own.
#[derive(Default)]
pub(super) struct PlacedFolder {
    /// `None` for a symlink, and for a file of unknown content.
    pub(super) files: HashMap<CString, Option<PlacedFile>>,
    pub(super) folders: HashMap<CString, PlacedFolder>,
    /// That of its inputs. `None` if the last update had none for it.
    pub(super) digest: Option<Digest>,
    /// False if the tool has created the folder, which then stays when no action needs it.
    pub(super) is_created_by_node: bool,
}

pub(super) struct PlacedFile {
    pub(super) digest: Digest,
    pub(super) mode: u32,
    pub(super) modified: SystemTime,
    /// The time that the input declares.
    declared: Option<SystemTime>,
    /// The metadata after the node wrote the file.
    pub(super) stamp: FileStamp,
}

/// The metadata that shows whether a file was touched. No tool can set the `ctime`.
#[derive(PartialEq, Eq)]
pub(super) struct FileStamp {
    pub(super) inode: u64,
    mode: RawMode,
    pub(super) size_bytes: i64,
    pub(super) mtime: (i64, u64),
    pub(super) ctime: (i64, u64),
}

/// What [`InputSync::run_in_order`] has done.
pub(super) struct Synced {
    pub(super) has_changes: bool,
    /// The inputs that were the same as before, and that the tool had written or removed.
    pub(super) restored: Vec<PathBuf>,
}

/// One pass over the exec root.
pub(super) struct InputSync<'a> {
    inputs: &'a Subtree,
    /// The names of the folders that the command needs, by their parent.
    needed: HashMap<&'a Path, Vec<&'a str>>,
    fill: &'a Fill<'a>,
    open: &'a OpenFolders,
    /// The time of the files that are written.
    modified: SystemTime,
    allows_declared_times: bool,
    /// Whether an input that is the same as before stays as the tool has left it.
    pub(super) keeps_edits: bool,
    /// The times that new files get instead of `modified`, if a save has had the same file.
    pub(super) saved_times: SavedTimes,
    changes: Changes,
    restored: Vec<PathBuf>,
}

impl<'a> InputSync<'a> {
    pub(super) fn new(
        inputs: &'a Subtree,
        directories: &'a [OutputPath],
        fill: &'a Fill<'a>,
        open: &'a OpenFolders,
        modified: SystemTime,
    ) -> Self {
        let mut needed = HashMap::<_, Vec<_>>::new();
        for path in directories {
            let (parent, name) = path.as_str().rsplit_once('/').unwrap_or(("", path.as_str()));
            needed.entry(Path::new(parent)).or_default().push(name);
        }
        Self {
            inputs,
            needed,
            fill,
            open,
            modified,
            allows_declared_times: false,
            keeps_edits: false,
            saved_times: SavedTimes::default(),
            changes: Changes::default(),
            restored: Vec::new(),
        }
    }

    pub(super) fn run(mut self, root: &File, placed: &mut PlacedFolder) -> io::Result<Changes> {
        self.folder(root, Path::new(""), Some(self.inputs), placed, 0)?;
        Ok(self.changes)
    }

    /// Like [`Self::run`], but files may declare times, whose order they keep. So if one of them is
    /// written, those that declare a later time get a new time too.
    pub(super) fn run_in_order(
        mut self,
        root: &File,
        placed: &mut PlacedFolder,
    ) -> io::Result<Synced> {
        let now = self.modified;
        self.allows_declared_times = true;
        self.folder(root, Path::new(""), Some(self.inputs), placed, 0)?;
        let has_changes = self.changes.edited + self.changes.added_or_removed > 0;
        let synced = Synced { has_changes, restored: self.restored };
        let mut times = Vec::new();
        placed.list_declared_times(now, &mut times);
        times.sort_unstable();
        let written = times.iter().find(|(_, is_written)| *is_written).map(|(time, _)| *time);
        let Some(earliest) = written else { return Ok(synced) };
        let new_time = |declared: SystemTime| {
            let rank = times.partition_point(|(time, _)| *time < declared) as u64;
            (declared >= earliest).then(|| now + Duration::from_nanos(rank + 1))
        };
        placed.set_times(root, &new_time).map(|()| synced)
    }

    /// Updates the folder `at`, which has `path`. If `inputs` is `None`, all earlier inputs are
    /// removed from it.
    fn folder(
        &mut self,
        at: &File,
        path: &Path,
        inputs: Option<&'a Subtree>,
        placed: &mut PlacedFolder,
        depth: usize,
    ) -> io::Result<()> {
        reset_mode(at)?;
        placed.digest = inputs.map(Subtree::digest);
        self.files(at, path, inputs, placed)?;
        let needed = self.needed.remove(path).unwrap_or_default();
        let mut wanted: BTreeMap<_, _> = needed.into_iter().map(|name| (name, None)).collect();
        let below = inputs.into_iter().flat_map(Subtree::children);
        wanted.extend(below.map(|(node, tree)| (node.name.as_str(), Some(&**tree))));
        let mut earlier = std::mem::take(&mut placed.folders);
        for (name, inputs) in wanted {
            let path = path.join(name);
            let name = CString::new(name)?;
            let mut inner = earlier.remove(&name).unwrap_or_default();
            if self.keeps_edits && inputs.is_some_and(|it| inner.digest == Some(it.digest())) {
                placed.folders.insert(name, inner);
                continue;
            }
            let existing = open_folder(at, &name)?;
            let is_new = existing.is_none();
            let folder = existing.map_or_else(|| create_folder(at, &name), Ok)?;
            self.folder(&folder, &path, inputs, &mut inner, deeper(depth)?)?;
            if is_new {
                inner.is_created_by_node = true;
                folder.set_modified(self.modified)?;
            }
            placed.folders.insert(name, inner);
        }
        for (name, mut inner) in earlier {
            let Some(folder) = open_folder(at, &name)? else {
                // Unless an input has taken the name, this is a file or symlink of the tool.
                if !placed.files.contains_key(&name) {
                    clear(at, &name)?;
                }
                continue;
            };
            let path = path.join(&*name.to_string_lossy());
            self.folder(&folder, &path, None, &mut inner, deeper(depth)?)?;
            if inner.is_created_by_node {
                remove_if_unused(at, &name, &folder, self.open)?;
            }
            if rustix::fs::fstat(&folder)?.st_nlink > 0 {
                placed.folders.insert(name, inner);
            }
        }
        Ok(())
    }

    /// Updates the files and symlinks directly in a folder.
    fn files(
        &mut self,
        at: &File,
        path: &Path,
        inputs: Option<&Subtree>,
        placed: &mut PlacedFolder,
    ) -> io::Result<()> {
        let mut earlier = std::mem::take(&mut placed.files);
        if let Some(directory) = inputs.map(Subtree::directory) {
            let has_time = |file: &FileNode| file.properties.mtime.is_some();
            if directory.properties != NodeProperties::default()
                || !self.allows_declared_times && directory.files.iter().any(has_time)
                || directory.symlinks.iter().any(|link| link.properties.mtime.is_some())
            {
                return Err(io::Error::other("an input declares its time, or a folder its mode"));
            }
            for node in &directory.files {
                let name = CString::new(node.name.as_str())?;
                let file = self.file(at, path, &name, node, earlier.remove(&name).flatten())?;
                placed.files.insert(name, Some(file));
            }
            for node in &directory.symlinks {
                let name = CString::new(node.name.as_str())?;
                earlier.remove(&name);
                self.symlink(at, &name, node)?;
                placed.files.insert(name, None);
            }
        }
        self.changes.added_or_removed += earlier.len();
        earlier.keys().try_for_each(|name| clear(at, name))
    }

    fn file(
        &mut self,
        at: &File,
        folder_path: &Path,
        name: &CStr,
        node: &FileNode,
        earlier: Option<PlacedFile>,
    ) -> io::Result<PlacedFile> {
        let (digest, declared) = (node.digest, node.properties.mtime);
        let mode = node.properties.unix_mode.unwrap_or(input_mode(node.is_executable));
        let saved_time = self.saved_times.get((folder_path, name), digest, mode);
        let mut modified = saved_time.unwrap_or(self.modified);
        let mut in_place = None;
        if let Some(earlier) = earlier {
            let found = FileStamp::at(at, name);
            if earlier.digest == digest && earlier.mode == mode {
                if self.keeps_edits || found.as_ref() == Some(&earlier.stamp) {
                    return Ok(PlacedFile { declared, ..earlier });
                }
                // A hard link changes only the `ctime`, but so does a write whose mtime was set
                // back. The file is therefore rewritten, but keeps its mtime.
                if found.is_some_and(|found| found.mtime == earlier.stamp.mtime) {
                    modified = earlier.modified;
                } else {
                    self.restored.push(folder_path.join(node.name.as_str()));
                }
            }
            in_place = open_in_place(at, name, earlier.stamp.inode);
        }
        let mut file = if let Some(file) = in_place {
            self.changes.edited += 1;
            file
        } else {
            self.changes.added_or_removed += 1;
            let create = || open_at(at, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
            // Most names are free.
            create().or_else(|_| clear(at, name).and_then(|()| Ok(create()?)))?
        };
        (self.fill)(&folder_path.join(node.name.as_str()), node, &mut file)?;
        rustix::fs::fchmod(&file, bbb_staging::mode(mode))?;
        file.set_modified(modified)?;
        let stamp = FileStamp::of(&rustix::fs::fstat(&file)?);
        Ok(PlacedFile { digest, mode, modified, declared, stamp })
    }

    fn symlink(&mut self, at: &File, name: &CStr, node: &SymlinkNode) -> io::Result<()> {
        let target = rustix::fs::readlinkat(at, name, Vec::new());
        if !target.is_ok_and(|target| target.as_bytes() == node.target.as_bytes()) {
            self.changes.added_or_removed += 1;
            clear(at, name)?;
            rustix::fs::symlinkat(node.target.as_str(), at, name)?;
        }
        Ok(())
    }
}

impl PlacedFolder {
    /// Adds each declared time, and whether its file was written at `now`.
    fn list_declared_times(&self, now: SystemTime, times: &mut Vec<(SystemTime, bool)>) {
        let files = self.files.values().flatten();
        times.extend(files.filter_map(|file| Some((file.declared?, file.modified == now))));
        self.folders.values().for_each(|below| below.list_declared_times(now, times));
    }

    /// Gives the files the times that `new_time` returns for their declared ones.
    fn set_times(
        &mut self,
        at: &File,
        new_time: &dyn Fn(SystemTime) -> Option<SystemTime>,
    ) -> io::Result<()> {
        for (name, placed) in &mut self.files {
            if let Some(placed) = placed
                && let Some(modified) = placed.declared.and_then(new_time)
                && FileStamp::at(at, name).as_ref() == Some(&placed.stamp)
            {
                let file = open_at(at, name, OFlags::RDONLY)?;
                file.set_modified(modified)?;
                placed.modified = modified;
                placed.stamp = FileStamp::of(&rustix::fs::fstat(&file)?);
            }
        }
        for (name, below) in &mut self.folders {
            open_folder(at, name)?.map_or(Ok(()), |folder| below.set_times(&folder, new_time))?;
        }
        Ok(())
    }
}

impl FileStamp {
    /// `None` if nothing has the name.
    pub(super) fn at(folder: &File, name: &CStr) -> Option<Self> {
        rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).ok().map(|stat| Self::of(&stat))
    }

    pub(super) fn of(stat: &Stat) -> Self {
        Self {
            inode: stat.st_ino,
            mode: stat.st_mode,
            size_bytes: stat.st_size,
            mtime: (stat.st_mtime, stat.st_mtime_nsec as _),
            ctime: (stat.st_ctime, stat.st_ctime_nsec as _),
        }
    }
}

/// Gives a folder the mode of an input, unless it has it.
pub(super) fn reset_mode(folder: &File) -> io::Result<()> {
    if rustix::fs::fstat(folder)?.st_mode & 0o7777
        != bbb_staging::mode(DIRECTORY_MODE).as_raw_mode()
    {
        rustix::fs::fchmod(folder, bbb_staging::mode(DIRECTORY_MODE))?;
    }
    Ok(())
}

/// Opens and empties the file with `inode`, so that watches on it last. `None` if it must be
/// replaced: it is another file by now, is being executed, or has a second name under which it must
/// not change.
fn open_in_place(at: &File, name: &CStr, inode: u64) -> Option<File> {
    let file = open_at(at, name, OFlags::WRONLY).ok()?;
    let stat = rustix::fs::fstat(&file).ok()?;
    let is_same = FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_ino == inode;
    (is_same && stat.st_nlink == 1 && file.set_len(0).is_ok()).then_some(file)
}

fn create_folder(at: &File, name: &CStr) -> io::Result<File> {
    clear(at, name)?;
    rustix::fs::mkdirat(at, name, bbb_staging::mode(DIRECTORY_MODE))?;
    Ok(open_folder(at, name)?.ok_or(io::ErrorKind::NotFound)?)
}

/// Removes whatever has the name, even a folder that the tool has open.
pub(super) fn clear(at: &File, name: &CStr) -> io::Result<()> {
    remove(at, name, &OpenFolders::default(), 0)
}
