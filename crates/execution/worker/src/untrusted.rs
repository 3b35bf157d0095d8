//! Works in a folder that a sandboxed tool may change at the same time, as a persistent worker or
//! a runner can.
//!
//! Every call is relative to an open folder and follows no symlink. Modes are set only through
//! descriptors. All functions block.

use std::{
    ffi::{CStr, CString, OsStr},
    fs::{self, File},
    io::{self, Read as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _, symlink},
    },
    path::Path,
};

use bbb_sandbox_api::OpenFolders;
use bbb_staging::DIRECTORY_MODE;
use rustix::{
    fs::{AtFlags, Dir, OFlags, RawMode, Stat},
    io::Errno,
};

use crate::folder::scratch::BLOCK_BYTES;

/// How deep folders may be nested. Each level takes a descriptor and a stack frame.
const MAX_DEPTH: usize = 128;

/// The metadata that shows whether a file was touched. No tool can set the `ctime`.
#[derive(PartialEq, Eq)]
pub struct FileStamp {
    /// Its inode.
    pub inode: u64,
    mode: RawMode,
    /// Its length.
    pub size_bytes: i64,
    /// Seconds and nanoseconds.
    pub mtime: (i64, u64),
    /// Seconds and nanoseconds.
    pub ctime: (i64, u64),
}

impl FileStamp {
    /// `None` if nothing has the name.
    pub fn at(folder: &File, name: &CStr) -> Option<Self> {
        rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW).ok().map(|stat| Self::of(&stat))
    }

    /// The stamp of what was just looked at.
    pub fn of(stat: &Stat) -> Self {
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
pub fn reset_mode(folder: &File) -> io::Result<()> {
    if rustix::fs::fstat(folder)?.st_mode & 0o7777
        != bbb_staging::mode(DIRECTORY_MODE).as_raw_mode()
    {
        rustix::fs::fchmod(folder, bbb_staging::mode(DIRECTORY_MODE))?;
    }
    Ok(())
}

/// `None` if there is nothing, or something else than a folder.
pub fn open_folder(at: &File, path: &CStr) -> io::Result<Option<File>> {
    match open_at(at, path, OFlags::RDONLY | OFlags::DIRECTORY) {
        Ok(folder) => Ok(Some(folder)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Follows no symlink, and does not wait for the other end of a FIFO.
pub fn open_at(at: &File, path: &CStr, flags: OFlags) -> Result<File, Errno> {
    let flags = flags | OFlags::NONBLOCK | OFlags::CLOEXEC;
    bbb_staging::open_beneath(at, path, flags).map(File::from)
}

/// Removes an entry with all below it, except the folders that the tool has `open`, and their
/// parents. The tool would otherwise go on using a deleted folder.
pub fn remove(at: &File, name: &CStr, open: &OpenFolders, depth: usize) -> io::Result<()> {
    let Some(folder) = open_folder(at, name)? else {
        return match rustix::fs::unlinkat(at, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        };
    };
    reset_mode(&folder)?;
    for name in names(&folder)? {
        remove(&folder, &name?, open, deeper(depth)?)?;
    }
    remove_if_unused(at, name, &folder, open)
}

/// Removes `folder`, which is `name` in `at`, if it is empty and not `open`.
pub fn remove_if_unused(
    at: &File,
    name: &CStr,
    folder: &File,
    open: &OpenFolders,
) -> io::Result<()> {
    if open.inodes.contains(&rustix::fs::fstat(folder)?.st_ino) {
        return Ok(());
    }
    match rustix::fs::unlinkat(at, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOTEMPTY) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The names in a folder, without `.` and `..`.
pub fn names(folder: &File) -> io::Result<impl Iterator<Item = io::Result<CString>>> {
    let names = Dir::read_from(folder)?.map(|entry| io::Result::Ok(entry?.file_name().to_owned()));
    Ok(names
        .filter(|name| !name.as_ref().is_ok_and(|name| matches!(name.to_bytes(), b"." | b".."))))
}

/// The next depth, unless that is over the limit.
pub fn deeper(depth: usize) -> io::Result<usize> {
    if depth >= MAX_DEPTH {
        return Err(io::Error::other(format!("folders are nested deeper than {MAX_DEPTH}")));
    }
    Ok(depth + 1)
}

/// An empty folder in the place of whatever has the name.
pub fn create_folder(at: &File, name: &CStr) -> io::Result<File> {
    clear(at, name)?;
    rustix::fs::mkdirat(at, name, bbb_staging::mode(DIRECTORY_MODE))?;
    Ok(open_folder(at, name)?.ok_or(io::ErrorKind::NotFound)?)
}

/// An empty file in the place of whatever has the name.
pub fn create_file(at: &File, name: &CStr, mode: u32) -> io::Result<File> {
    let create = || open_at(at, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
    // Most names are free.
    let file = create().or_else(|_| clear(at, name).and_then(|()| Ok(create()?)))?;
    rustix::fs::fchmod(&file, bbb_staging::mode(mode))?;
    Ok(file)
}

/// Removes whatever has the name, even a folder that the tool has open.
pub fn clear(at: &File, name: &CStr) -> io::Result<()> {
    remove(at, name, &OpenFolders::default(), 0)
}

/// Like [`copy_opened`], and also for a symlink.
pub(crate) fn copy(
    at: &File,
    name: &CStr,
    to: &Path,
    left_bytes: &mut u64,
    depth: usize,
) -> io::Result<()> {
    spend(left_bytes, BLOCK_BYTES)?;
    let source = match open_at(at, name, OFlags::RDONLY) {
        Err(Errno::LOOP) => {
            let target = rustix::fs::readlinkat(at, name, Vec::new())?;
            return symlink(OsStr::from_bytes(target.as_bytes()), to);
        }
        source => source?,
    };
    copy_opened(source, to, left_bytes, depth)
}

/// Copies a file or a folder with all below it, and with modes and times.
pub fn copy_opened(source: File, to: &Path, left_bytes: &mut u64, depth: usize) -> io::Result<()> {
    let metadata = source.metadata()?;
    let created = if metadata.is_dir() {
        fs::create_dir(to)?;
        for name in names(&source)? {
            let name = name?;
            let to = to.join(OsStr::from_bytes(name.as_bytes()));
            copy(&source, &name, &to, left_bytes, deeper(depth)?)?;
        }
        File::open(to)?
    } else if metadata.is_file() {
        spend(left_bytes, metadata.len())?;
        let mut file = File::create_new(to)?;
        io::copy(&mut source.take(metadata.len()), &mut file)?;
        file
    } else {
        return Err(io::Error::other("an output is a special file"));
    };
    created.set_modified(metadata.modified()?)?;
    created.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o777))
}

/// Deducts `bytes` from the budget. Copies of sparse files and of hard links can take far more
/// space than the tool was seen to use.
fn spend(left_bytes: &mut u64, bytes: u64) -> io::Result<()> {
    *left_bytes = left_bytes.checked_sub(bytes).ok_or(io::ErrorKind::FileTooLarge)?;
    Ok(())
}
