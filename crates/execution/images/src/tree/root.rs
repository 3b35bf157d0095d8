//! Resolves paths as a process inside the image would, so that no symlink leads out of the tree.
//!
//! This is the only module that passes a path with a slash to the kernel. The others work with one
//! name in an open [`Folder`], and never follow a symlink.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
    sync::Arc,
};

use bbb_archive::Mtime;
use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps},
    io::Errno,
};

use super::{EntryError, status};

/// The most symlinks in one path, as in Linux.
const MAX_SYMLINKS: usize = 40;

const FOLDER_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The root of a tree.
#[derive(Clone)]
pub(super) struct Root(Arc<OwnedFd>);

/// An open folder of the tree. [`Folder::close`] restores its modification time after changes.
pub(super) struct Folder {
    fd: OwnedFd,
    inode: u64,
    mtime: Mtime,
    is_modified: bool,
}

impl Root {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(rustix::fs::open(path, FOLDER_FLAGS, Mode::empty())?)))
    }

    pub(super) fn top(&self) -> Result<Folder, Errno> {
        Folder::new(rustix::fs::openat(&self.0, ".", FOLDER_FLAGS, Mode::empty())?)
    }

    /// Opens the folder at `path`, or returns `None` if there is none.
    pub(super) fn find(&self, path: &[u8]) -> Result<Option<Folder>, EntryError> {
        let path = if path.is_empty() { b"." } else { path };
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
        match rustix::fs::openat2(&self.0, path, FOLDER_FLAGS, Mode::empty(), resolve) {
            Ok(fd) => Ok(Some(Folder::new(fd)?)),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            // The kernel gives up on `..` if anything on the machine is renamed or mounted
            // meanwhile.
            Err(Errno::AGAIN) => self.walk(path, |_, _| Ok(false)),
            Err(error) => Err(error.into()),
        }
    }

    /// Resolves `path` name by name. Where a name is neither a folder nor a symlink, it calls
    /// `make` with the parent, and returns `None` unless `make` has put a folder there.
    pub(super) fn walk(
        &self,
        path: &[u8],
        mut make: impl FnMut(&mut Folder, &[u8]) -> Result<bool, EntryError>,
    ) -> Result<Option<Folder>, EntryError> {
        let reversed_names = |path: &[u8]| -> Vec<Vec<u8>> {
            let names = path.rsplit(|byte| *byte == b'/');
            names.filter(|name| !matches!(*name, b"" | b".")).map(Vec::from).collect()
        };
        let mut pending = reversed_names(path);
        let mut folder = self.top()?;
        let mut ancestors = Vec::new();
        let mut symlinks = 0;
        while let Some(name) = pending.pop() {
            if name == b".." {
                folder = ancestors.pop().unwrap_or(folder);
                continue;
            }
            match status(&folder, &name)?.map(|found| FileType::from_raw_mode(found.st_mode)) {
                Some(FileType::Directory) => {}
                Some(FileType::Symlink) => {
                    symlinks += 1;
                    if symlinks > MAX_SYMLINKS {
                        return Err(Errno::LOOP.into());
                    }
                    let target = rustix::fs::readlinkat(&folder, name, Vec::new())?.into_bytes();
                    if target.starts_with(b"/") {
                        folder = ancestors.drain(..).next().unwrap_or(folder);
                    }
                    pending.extend(reversed_names(&target));
                    continue;
                }
                _ if make(&mut folder, &name)? => folder.restore_mtime()?,
                _ => return Ok(None),
            }
            let child = folder.child(&name)?;
            ancestors.push(std::mem::replace(&mut folder, child));
        }
        Ok(Some(folder))
    }

    /// Opens the regular file that `path` leads to, or returns `None` if there is none.
    pub(super) fn open_file(&self, path: &[u8]) -> Result<Option<File>, EntryError> {
        let mut path = path.to_vec();
        for _ in 0..MAX_SYMLINKS {
            let (parent_path, name) = split(&path);
            if matches!(name, b"" | b"." | b"..") {
                break;
            }
            let Some(parent) = self.find(parent_path)? else { break };
            match status(&parent, name)?.map(|found| FileType::from_raw_mode(found.st_mode)) {
                Some(FileType::RegularFile) => {
                    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                    let file = rustix::fs::openat(&parent, name, flags, Mode::empty())?;
                    return Ok(Some(file.into()));
                }
                Some(FileType::Symlink) => {
                    let target = rustix::fs::readlinkat(&parent, name, Vec::new())?.into_bytes();
                    let start = if target.starts_with(b"/") { b"" } else { parent_path };
                    path = [start, b"/", &target].concat();
                }
                _ => break,
            }
        }
        Ok(None)
    }
}

impl Folder {
    fn new(fd: OwnedFd) -> Result<Self, Errno> {
        let status = rustix::fs::fstat(&fd)?;
        let mtime = Mtime { seconds: status.st_mtime, nanos: status.st_mtime_nsec as u32 };
        Ok(Self { fd, inode: status.st_ino, mtime, is_modified: false })
    }

    pub(super) const fn inode(&self) -> u64 {
        self.inode
    }

    /// Opens a folder in this one, without following a symlink.
    pub(super) fn child(&self, name: &[u8]) -> Result<Self, Errno> {
        Self::new(rustix::fs::openat(self, name, FOLDER_FLAGS | OFlags::NOFOLLOW, Mode::empty())?)
    }

    /// The descriptor, for a call that adds or removes an entry.
    pub(super) fn modify(&mut self) -> BorrowedFd<'_> {
        self.is_modified = true;
        self.fd.as_fd()
    }

    /// Sets the mode now, and the time on [`Self::close`].
    pub(super) fn set_attributes(&mut self, mode: u32, mtime: Mtime) -> Result<(), Errno> {
        self.set_mtime(mtime);
        rustix::fs::fchmod(&self.fd, safe_mode(mode) | Mode::RWXU)
    }

    pub(super) const fn set_mtime(&mut self, mtime: Mtime) {
        self.mtime = mtime;
        self.is_modified = true;
    }

    pub(super) fn close(mut self) -> io::Result<()> {
        Ok(self.restore_mtime()?)
    }

    fn restore_mtime(&mut self) -> Result<(), Errno> {
        if std::mem::take(&mut self.is_modified) {
            rustix::fs::futimens(&self.fd, &timestamps(self.mtime))?;
        }
        Ok(())
    }
}

impl AsFd for Folder {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Splits a path at its last slash.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

/// The mode without set-user-ID and set-group-ID, and with reading and writing for the owner.
pub(super) fn safe_mode(mode: u32) -> Mode {
    Mode::from_raw_mode(mode & 0o1777 | 0o600)
}

/// `mtime` as the time of access and of modification.
pub(super) fn timestamps(mtime: Mtime) -> Timestamps {
    let time = Timespec { tv_sec: mtime.seconds, tv_nsec: mtime.nanos.into() };
    Timestamps { last_access: time, last_modification: time }
}
