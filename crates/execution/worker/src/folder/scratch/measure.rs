//! Measures the disk usage of an action's folder, possibly while the action runs.
//!
//! The walk cannot leave the folder: it uses directory descriptors, follows no symlinks and crosses
//! no mounts. It opens only directories and modifies nothing.

use std::{
    ffi::CStr,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, Dev, FileType, Mode, OFlags},
    io::{self, Errno},
};

use crate::{folder::parts::FolderPart, os};

/// Bounds the walk's resources: each level needs a descriptor and about 5 KiB of stack.
const MAX_DEPTH: usize = 128;

/// The minimum size charged for a file, as in the store.
pub const BLOCK_BYTES: u64 = 4096;

/// The disk usage of a folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FolderUsage {
    /// Allocated bytes, excluding holes. `measure` divides a file's size by its link count, because
    /// other links may belong to the store.
    pub bytes: u64,
    /// The number of entries, including directories.
    pub(crate) files: u64,
    /// Whether a directory was skipped as too deep or unreadable.
    pub(crate) is_incomplete: bool,
}

/// Measures an action's folder, except its lower overlay layer. Blocks.
///
/// # Errors
/// If the folder itself cannot be read. Entries deleted meanwhile are ignored.
pub fn measure(folder: &Path) -> io::Result<FolderUsage> {
    start(folder, Some(FolderPart::Lower.name().as_bytes()), true)
}

/// Measures a folder that is no longer written to, counting hard-linked files in full. Blocks.
///
/// # Errors
/// If the folder itself cannot be read.
pub(crate) fn measure_with_links_in_full(folder: &Path) -> io::Result<FolderUsage> {
    start(folder, None, false)
}

fn start(folder: &Path, skip: Option<&[u8]>, divides_by_links: bool) -> io::Result<FolderUsage> {
    let folder = open(CWD, folder)?;
    let mut usage = FolderUsage::default();
    let device = rustix::fs::fstat(&folder)?.st_dev;
    walk(&folder, &mut usage, Walk { device, depth: 0, skip, divides_by_links })?;
    Ok(usage)
}

/// The state and options of a directory walk.
#[derive(Clone, Copy)]
struct Walk<'a> {
    /// The file system that it stays on.
    device: Dev,
    depth: usize,
    /// A top-level name to skip.
    skip: Option<&'a [u8]>,
    /// Whether a file's size is divided by its link count.
    divides_by_links: bool,
}

fn walk(directory: &OwnedFd, usage: &mut FolderUsage, at: Walk<'_>) -> io::Result<()> {
    os::for_each_name(directory, |name| {
        if matches!(name.to_bytes(), b"." | b"..") || Some(name.to_bytes()) == at.skip {
            return Ok(());
        }
        match add_entry(directory.as_fd(), name, usage, at) {
            Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            Err(Errno::ACCESS | Errno::PERM) => usage.is_incomplete = true,
            Err(error) => return Err(error),
        }
        Ok(())
    })
}

/// Adds one name and all below it.
fn add_entry(
    from: BorrowedFd<'_>,
    name: &CStr,
    usage: &mut FolderUsage,
    at: Walk<'_>,
) -> io::Result<()> {
    let stat = rustix::fs::statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if stat.st_dev != at.device {
        return Ok(());
    }
    let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
    #[allow(clippy::useless_conversion, reason = "the type is u32 on other platforms")]
    let names =
        if is_directory || !at.divides_by_links { 1 } else { u64::from(stat.st_nlink).max(1) };
    let blocks = u64::try_from(stat.st_blocks).unwrap_or(0);
    usage.bytes += blocks.saturating_mul(512).max(BLOCK_BYTES) / names;
    usage.files += 1;
    if !is_directory {
        return Ok(());
    }
    if at.depth >= MAX_DEPTH {
        usage.is_incomplete = true;
        return Ok(());
    }
    walk(&open(from, name)?, usage, Walk { depth: at.depth + 1, skip: None, ..at })
}

fn open(at: BorrowedFd<'_>, name: impl rustix::path::Arg) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // NOATIME keeps the measurement invisible to the action.
    rustix::fs::openat(at, name, flags | bbb_staging::NOATIME, Mode::empty())
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{PermissionsExt as _, symlink},
    };

    use super::*;

    const KIB: u64 = 1 << 10;

    /// A folder and its initial usage.
    fn folder() -> (tempfile::TempDir, FolderUsage) {
        let folder = tempfile::tempdir().unwrap();
        for name in ["upper", "lower"] {
            fs::create_dir(folder.path().join(name)).unwrap();
        }
        let usage = measure(folder.path()).unwrap();
        assert_eq!((usage.files, usage.is_incomplete), (1, false), "inputs are passed over");
        (folder, usage)
    }

    /// The bytes and files added since `before`.
    fn more(folder: &tempfile::TempDir, before: FolderUsage) -> (u64, u64) {
        let usage = measure(folder.path()).unwrap();
        (usage.bytes - before.bytes, usage.files - before.files)
    }

    #[test]
    fn files_count_in_blocks_and_holes_do_not() {
        let (folder, before) = folder();
        let upper = folder.path().join("upper");
        fs::write(upper.join("file"), vec![1; 100 << 10]).unwrap();
        assert_eq!(more(&folder, before), (100 * KIB, 1));
        fs::write(upper.join("empty"), "").unwrap();
        fs::File::create(upper.join("hole")).unwrap().set_len(1 << 40).unwrap();
        symlink("/", upper.join("link")).unwrap();
        fs::create_dir_all(upper.join("d/d")).unwrap();
        assert_eq!(more(&folder, before), (120 * KIB, 6), "each takes a block");
        fs::write(folder.path().join("lower/input"), vec![1; 100 << 10]).unwrap();
        assert_eq!(more(&folder, before), (120 * KIB, 6));
    }

    #[test]
    fn divides_file_size_by_link_count() {
        let (folder, before) = folder();
        let inside = folder.path().join("upper");
        let outside = tempfile::tempdir().unwrap();
        let file = inside.join("1");
        fs::write(&file, vec![1; 120 << 10]).unwrap();
        for name in ["2", "3"] {
            fs::hard_link(&file, inside.join(name)).unwrap();
        }
        assert_eq!(more(&folder, before), (120 * KIB, 3));
        fs::hard_link(&file, outside.path().join("blob")).unwrap();
        // Three of the file's four links are inside the folder.
        assert_eq!(more(&folder, before), (90 * KIB, 3));
    }

    #[test]
    fn flags_directories_beyond_the_depth_limit() {
        let (folder, before) = folder();
        let mut at = folder.path().join("upper");
        for _ in 0..MAX_DEPTH - 1 {
            at.push("d");
        }
        fs::create_dir_all(&at).unwrap();
        let depth = MAX_DEPTH as u64;
        assert!(!measure(folder.path()).unwrap().is_incomplete);
        fs::create_dir_all(at.join("d/d")).unwrap();
        fs::write(at.join("d/d/file"), "x").unwrap();
        let usage = measure(folder.path()).unwrap();
        assert_eq!((usage.files, usage.is_incomplete), (before.files + depth, true));
    }

    #[test]
    fn flags_unreadable_directories_without_changing_them() {
        let (folder, before) = folder();
        let secret = folder.path().join("upper/secret");
        fs::create_dir(&secret).unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o000)).unwrap();
        let usage = measure(folder.path()).unwrap();
        assert_eq!(usage.files, before.files + 1);
        assert_eq!(usage.is_incomplete, !rustix::process::geteuid().is_root());
        assert_eq!(fs::metadata(&secret).unwrap().permissions().mode() & 0o777, 0);
    }
}
