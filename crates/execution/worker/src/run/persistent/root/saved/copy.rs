//! Copies folders with their times, modes and hard links, within the limits of a save. The source
//! is not trusted, so no symlink in it is followed.

use std::{
    collections::HashMap,
    ffi::CStr,
    fs::{self, File, Metadata, Permissions},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use bbb_platform::decimal::format_bytes;
use rustix::fs::{AtFlags, CWD, FileType, OFlags, Stat, Timespec, Timestamps};

use super::{is_of_checkout, os_str};
use crate::run::persistent::root::{deeper, inputs::PlacedFolder, names, open_at};

/// The most that a save may have.
#[derive(Clone, Copy)]
pub(in crate::run) struct SaveLimits {
    pub(in crate::run) bytes: u64,
    /// Files, folders and symlinks.
    pub(in crate::run) items: usize,
}

pub(super) struct TreeCopy {
    limits: SaveLimits,
    items: usize,
    /// The size of all files so far, with each name of a file that has several.
    pub(super) content_bytes: u64,
    /// The first copy of each such file, by its inode.
    linked: HashMap<u64, PathBuf>,
}

impl TreeCopy {
    pub(super) fn new(limits: SaveLimits) -> Self {
        Self { limits, items: 0, content_bytes: 0, linked: HashMap::new() }
    }

    /// Copies all that is in `at` into the folder `to`, apart from the checkout that is `placed`.
    pub(super) fn entries(
        &mut self,
        at: &File,
        to: &Path,
        placed: Option<&PlacedFolder>,
        depth: usize,
    ) -> io::Result<()> {
        names(at)?.try_for_each(|name| self.entry((at, &name?), to, placed, depth))
    }

    /// Like [`Self::entries`], for one of them. Leaves out a special file, such as a socket.
    pub(super) fn entry(
        &mut self,
        (at, name): (&File, &CStr),
        to: &Path,
        placed: Option<&PlacedFolder>,
        depth: usize,
    ) -> io::Result<()> {
        if placed.is_some_and(|placed| is_of_checkout(placed, name)) {
            return Ok(());
        }
        self.items += 1;
        if self.items > self.limits.items {
            return Err(io::Error::other(format!("it has over {} files", self.limits.items)));
        }
        let to = to.join(os_str(name));
        let stat = rustix::fs::statat(at, name, AtFlags::SYMLINK_NOFOLLOW)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Symlink => return copy_symlink((at, name), &stat, &to),
            FileType::Directory | FileType::RegularFile => {}
            _ => return Ok(()),
        }
        let opened = open_at(at, name, OFlags::RDONLY).map_err(io::Error::from);
        let Some(source) = if_readable(opened)? else { return Ok(()) };
        let metadata = source.metadata()?;
        if !metadata.is_dir() {
            return self.file(&source, &metadata, to);
        }
        fs::create_dir(&to)?;
        let inner = placed.and_then(|placed| placed.folders.get(name));
        self.entries(&source, &to, inner, deeper(depth)?)?;
        copy_attributes(&metadata, &File::open(to)?)
    }

    fn file(&mut self, source: &File, metadata: &Metadata, to: PathBuf) -> io::Result<()> {
        self.content_bytes = self.content_bytes.saturating_add(metadata.len());
        if self.content_bytes > self.limits.bytes {
            return Err(self.limits.too_large());
        }
        // The first copy is gone if it was a program of Cargo, or a part of an environment.
        let first = self.linked.get(&metadata.ino());
        if first.is_some_and(|first| fs::hard_link(first, &to).is_ok()) {
            return Ok(());
        }
        let mut copy = File::create_new(&to)?;
        // This makes a reflink where the file system has them.
        io::copy(&mut source.take(metadata.len()), &mut copy)?;
        self.linked.extend((metadata.nlink() > 1).then_some((metadata.ino(), to)));
        copy_attributes(metadata, &copy)
    }
}

impl SaveLimits {
    pub(in crate::run) fn too_large(self) -> io::Error {
        let limit = format_bytes(self.bytes);
        io::Error::other(format!("it has over {limit}, a quarter of the worker's --cache_size"))
    }
}

/// The owner can read each copy, so that a worker that is not root can copy it again.
pub(super) fn copy_attributes(source: &Metadata, copy: &File) -> io::Result<()> {
    let readable = if source.is_dir() { 0o500 } else { 0o400 };
    copy.set_modified(source.modified()?)?;
    copy.set_permissions(Permissions::from_mode(source.mode() & 0o777 | readable))
}

/// `None` for an entry that a command has closed to its own user. Bazel makes such files.
pub(super) fn if_readable<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        opened => opened.map(Some),
    }
}

fn copy_symlink((at, name): (&File, &CStr), stat: &Stat, to: &Path) -> io::Result<()> {
    symlink(os_str(&rustix::fs::readlinkat(at, name, Vec::new())?), to)?;
    let time = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
