//! File operations on one layer of an exec root, for [`super::ExecRootView`]: stat, open, list, and
//! the detection of overlay whiteouts. Below the layer's root, each takes an open directory and a
//! single name, so no symlink is followed.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RawMode, Stat};
use rustix::io::Errno;

use super::FileKind;
use crate::os;

/// The original modes of entries that the view made readable, by device and inode.
pub(super) type OriginalModes = Mutex<HashMap<(u64, u64), u32>>;

/// The result of `stat(2)` for one entry.
pub(super) struct EntryStat {
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    pub(super) size_bytes: u64,
    pub(super) modified: SystemTime,
    /// A character device 0/0, which stands for a removed name in upper layers.
    is_whiteout_device: bool,
}

/// Stats `name` in `folder`, or `folder` itself if `name` is empty. `None` if there is no such
/// entry.
pub(super) fn stat_entry(
    folder: &OwnedFd,
    name: &OsStr,
    original_modes: &OriginalModes,
) -> io::Result<Option<EntryStat>> {
    let stat = if name.is_empty() {
        rustix::fs::fstat(folder)
    } else {
        rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW)
    };
    let stat = match stat {
        Err(Errno::NOENT | Errno::NAMETOOLONG | Errno::INVAL) => return Ok(None),
        stat => stat?,
    };
    let file_type = FileType::from_raw_mode(stat.st_mode);
    let kind = match file_type {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Folder,
        FileType::Symlink => {
            let target = rustix::fs::readlinkat(folder, name, Vec::new())?;
            FileKind::Link(OsString::from_vec(target.into_bytes()))
        }
        _ => FileKind::Special,
    };
    let original_modes = original_modes.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(Some(EntryStat {
        kind,
        mode: original_modes.get(&device_and_inode(&stat)).copied().unwrap_or(permissions(&stat)),
        size_bytes: u64::try_from(stat.st_size).unwrap_or(0),
        modified: time(&stat),
        is_whiteout_device: file_type == FileType::CharacterDevice && stat.st_rdev == 0,
    }))
}

/// Whether `name` is an overlay whiteout, which marks a removed entry.
pub(super) fn is_whiteout(
    folder: &OwnedFd,
    name: &OsStr,
    entry_stat: &EntryStat,
) -> io::Result<bool> {
    if entry_stat.is_whiteout_device {
        return Ok(true);
    }
    if entry_stat.kind != FileKind::File || entry_stat.size_bytes > 0 {
        return Ok(false);
    }
    // The other form: an empty file with an attribute (it can be made without privileges).
    let file = match os::open_path_only(folder, name) {
        Err(Errno::NOENT) => return Ok(false),
        file => file?,
    };
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    has_attribute(
        |attribute, value| rustix::fs::getxattr(&path, attribute, value),
        "whiteout",
        None,
    )
}

/// Whether a folder hides those of the same name below it.
pub(super) fn is_opaque(folder: &OwnedFd) -> io::Result<bool> {
    has_attribute(
        |attribute, value| rustix::fs::fgetxattr(folder, attribute, value),
        "opaque",
        Some(b'y'),
    )
}

/// Whether `get` finds the overlay attribute `name` with the one-byte value `wanted`; `None`
/// accepts any short value.
fn has_attribute(
    get: impl Fn(&str, &mut [u8]) -> rustix::io::Result<usize>,
    name: &str,
    wanted: Option<u8>,
) -> io::Result<bool> {
    for namespace in ["user", "trusted"] {
        let mut value = [0; 8];
        match get(&format!("{namespace}.overlay.{name}"), &mut value) {
            Ok(length) if wanted.is_none_or(|wanted| length == 1 && value[0] == wanted) => {
                return Ok(true);
            }
            Ok(_) | Err(Errno::NODATA | Errno::NOTSUP | Errno::PERM | Errno::RANGE) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

/// Opens the top of a layer, which the caller made, and which an action without namespaces may have
/// replaced.
pub(super) fn open_root(path: &Path, original_modes: &OriginalModes) -> io::Result<OwnedFd> {
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if path.symlink_metadata()?.is_dir() => {
            open_folder(&File::open(parent)?.into(), name, original_modes)
        }
        _ => Err(Errno::NOTDIR.into()),
    }
}

/// Whether the error means that the layer's root is missing or not a directory.
pub(super) fn is_missing_or_not_directory(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Opens the directory `name`, first granting its owner access if needed.
pub(super) fn open_folder(
    parent: &OwnedFd,
    name: &OsStr,
    original_modes: &OriginalModes,
) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(parent, name, flags, Mode::empty());
    // Check the mode too: a directory without search permission opens, but its entries are
    // inaccessible.
    let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if stat.st_mode & 0o500 != 0o500 && !rustix::process::geteuid().is_root() {
        grant_access(parent, name, 0o700, original_modes)?;
    }
    Ok(open()?)
}

/// Opens the regular file `name` for reading; `None` if it is anything else.
pub(super) fn open_file(
    parent: &OwnedFd,
    name: &OsStr,
    original_modes: &OriginalModes,
) -> io::Result<Option<File>> {
    // Non-blocking, in case another process has replaced the file with a FIFO since the stat.
    let flags =
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(parent, name, flags, Mode::empty());
    let file = match open() {
        Err(Errno::ACCESS) => {
            grant_access(parent, name, 0o400, original_modes)?;
            open()?
        }
        Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => return Ok(None),
        file => file?,
    };
    let is_file =
        FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode) == FileType::RegularFile;
    Ok(is_file.then(|| File::from(file)))
}

/// Adds `bits` to the mode of `name`, and remembers what it was.
fn grant_access(
    parent: &OwnedFd,
    name: &OsStr,
    bits: RawMode,
    original_modes: &OriginalModes,
) -> io::Result<()> {
    let stat = os::add_mode(parent, name, Mode::from_raw_mode(bits))?;
    let mode = permissions(&stat);
    original_modes
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .entry(device_and_inode(&stat))
        .or_insert(mode);
    Ok(())
}

/// All names in any of the folders, sorted.
pub(super) fn names(parts: &[(usize, OwnedFd)]) -> io::Result<BTreeSet<OsString>> {
    let mut names = BTreeSet::new();
    for (_, folder) in parts {
        // `read_from` opens its own descriptor, so the position of `folder` does not move.
        for entry in Dir::read_from(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name != b"." && name != b".." {
                names.insert(OsStr::from_bytes(name).to_owned());
            }
        }
    }
    Ok(names)
}

#[allow(clippy::useless_conversion, reason = "the type is u16 on macOS")]
fn permissions(stat: &Stat) -> u32 {
    u32::from(stat.st_mode) & 0o7777
}

fn device_and_inode(stat: &Stat) -> (u64, u64) {
    (stat.st_dev as _, stat.st_ino)
}

fn time(stat: &Stat) -> SystemTime {
    let nanoseconds = Duration::from_nanos(stat.st_mtime_nsec as _);
    match u64::try_from(stat.st_mtime) {
        Ok(seconds) => SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + nanoseconds,
        Err(_) => {
            SystemTime::UNIX_EPOCH - Duration::from_secs(stat.st_mtime.unsigned_abs()) + nanoseconds
        }
    }
}
