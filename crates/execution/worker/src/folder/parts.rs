//! The top-level entries of an action's folder (exec root, overlay layers, `/tmp`, stdout and
//! stderr), and how `cleanup` resets a used folder for reuse.
//!
//! Creating files and directories is an action's main file system cost, and most actions leave most
//! parts unchanged.
//!
//! Anything an action could reach is untrusted. A part is reused only if it is empty, has no
//! extended attributes, and has the owner, mode, flags and size of a new one. Directory timestamps
//! are reset. Everything else is removed.

use std::{
    ffi::CStr,
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
};

use bbb_sandbox_api::removal::{Budget, Incomplete, clear, open_directory, remove_directory};
use bbb_staging::{DIRECTORY_MODE, mode};
use rustix::{
    fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, Timespec, Timestamps, UTIME_NOW},
    io::Errno,
};

use crate::os;

/// A top-level entry of an action's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FolderPart {
    /// The input root when no overlay is used.
    Root,
    /// The overlay's lowest layer, which has only names and fixes the order of directory listings.
    Lower,
    /// The overlay's upper directory, which receives the action's writes.
    Upper,
    /// The overlay's work directory.
    Work,
    /// What the action sees as `/tmp`.
    Temporary,
    /// The action's standard output.
    Stdout,
    /// The action's standard error.
    Stderr,
    /// The upper directory of the image's overlay.
    ImageUpper,
    /// The work directory of the image's overlay.
    ImageWork,
}

/// A set of parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FolderParts(u16);

impl FolderPart {
    const ALL: [Self; 9] = [
        Self::Root,
        Self::Lower,
        Self::Upper,
        Self::Work,
        Self::Temporary,
        Self::Stdout,
        Self::Stderr,
        Self::ImageUpper,
        Self::ImageWork,
    ];

    /// Its name in the folder.
    /// Its name in the folder.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Lower => "lower",
            Self::Upper => "upper",
            Self::Work => "work",
            Self::Temporary => "tmp",
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::ImageUpper => "image-upper",
            Self::ImageWork => "image-work",
        }
    }

    /// Whether it is a file, not a folder.
    pub(crate) const fn is_file(self) -> bool {
        matches!(self, Self::Stdout | Self::Stderr)
    }
}

impl FolderParts {
    /// Whether `part` is among them.
    pub(crate) const fn has(self, part: FolderPart) -> bool {
        self.0 & 1 << part as u8 != 0
    }

    fn add(&mut self, part: FolderPart) {
        self.0 |= 1 << part as u8;
    }
}

/// Resets a used folder and returns the parts that remain. Blocks.
///
/// The action must not have had access to `folder` itself.
///
/// # Errors
/// If an entry cannot be inspected or removed, or the budget runs out.
pub(crate) fn reset(folder: &Path, budget: &mut Budget) -> Result<FolderParts, Incomplete> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let folder = rustix::fs::openat(CWD, folder, flags, Mode::empty())?;
    let new = InodeState::of(&folder)?;
    // The kernel creates this directory when it mounts an overlay.
    let had_overlay = rustix::fs::statat(&folder, "work/work", AtFlags::SYMLINK_NOFOLLOW).is_ok();
    let mut parts = FolderParts::default();
    for entry in Dir::read_from(&folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        match FolderPart::ALL.into_iter().find(|part| part.name().as_bytes() == name.to_bytes()) {
            Some(part) if clear_and_check(folder.as_fd(), part, name, &new, budget)? => {
                parts.add(part);
            }
            _ => remove_at(folder.as_fd(), name, budget)?,
        }
    }
    if had_overlay {
        // The next action probably needs an overlay too, and then does not wait for these.
        for part in [FolderPart::Upper, FolderPart::Work] {
            if rustix::fs::mkdirat(&folder, part.name(), Mode::from_raw_mode(0o777)).is_ok() {
                parts.add(part);
            }
        }
    }
    Ok(parts)
}

/// Empties a reusable directory, and returns whether the part is indistinguishable from a new one.
fn clear_and_check(
    folder: BorrowedFd<'_>,
    part: FolderPart,
    name: &CStr,
    new: &InodeState,
    budget: &mut Budget,
) -> Result<bool, Incomplete> {
    // The kernel may still be unmounting the overlay after the action has ended. Its folders are
    // therefore never reused.
    if matches!(
        part,
        FolderPart::Upper | FolderPart::Work | FolderPart::ImageUpper | FolderPart::ImageWork
    ) {
        return Ok(false);
    }
    if part.is_file() {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        return match rustix::fs::openat(folder, name, flags, Mode::empty()) {
            Ok(file) => Ok(InodeState::of(&file)?.is_pristine_file(new)),
            // Opening an untouched file would succeed, so the action has changed this one.
            Err(_) => Ok(false),
        };
    }
    let directory = match open_directory(folder, name) {
        Ok(directory) => directory,
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(false),
        Err(error) => return Err(error.into()),
    };
    clear(&directory, budget)?;
    if !InodeState::of(&directory)?.is_pristine_folder(new) {
        return Ok(false);
    }
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    rustix::fs::futimens(&directory, &Timestamps { last_access: now, last_modification: now })?;
    Ok(true)
}

fn remove_at(folder: BorrowedFd<'_>, name: &CStr, budget: &mut Budget) -> Result<(), Incomplete> {
    match rustix::fs::unlinkat(folder, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR | Errno::PERM) => remove_directory(folder, name, budget),
        Err(error) => Err(error.into()),
    }
}

/// The metadata that can distinguish a used file or folder from a new one.
struct InodeState {
    stat: Stat,
    /// Inode flags such as append-only, if the file system supports them.
    flags: Option<u32>,
    has_attributes: bool,
}

impl InodeState {
    fn of(file: &OwnedFd) -> io::Result<Self> {
        let has_attributes = match rustix::fs::flistxattr_query(file) {
            Ok(len) => len > 0,
            Err(Errno::NOTSUP) => false,
            Err(error) => return Err(error.into()),
        };
        let flags = os::inode_flags(file);
        Ok(Self { stat: rustix::fs::fstat(file)?, flags, has_attributes })
    }

    /// `new` is a folder that was made by the same node and not changed since.
    fn is_pristine_folder(&self, new: &Self) -> bool {
        self.has_owner_and_flags(new)
            && self.stat.st_mode
                == FileType::Directory.as_raw_mode() | mode(DIRECTORY_MODE).as_raw_mode()
            && self.stat.st_size == new.stat.st_size
    }

    fn is_pristine_file(&self, new: &Self) -> bool {
        let mode = FileType::RegularFile.as_raw_mode() | new.stat.st_mode & 0o666;
        self.has_owner_and_flags(new)
            && self.stat.st_mode == mode
            && (self.stat.st_size, self.stat.st_blocks, self.stat.st_nlink) == (0, 0, 1)
    }

    fn has_owner_and_flags(&self, new: &Self) -> bool {
        !self.has_attributes
            && (self.stat.st_uid, self.stat.st_gid) == (new.stat.st_uid, new.stat.st_gid)
            && self.flags == new.flags
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File, Permissions},
        os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    };

    use super::*;

    /// A folder with all of its parts.
    fn made() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        // Use the node's mode instead of `tempfile`'s.
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        for part in FolderPart::ALL {
            if part.is_file() {
                drop(File::create_new(path.join(part.name())).unwrap());
            } else {
                fs::create_dir(path.join(part.name())).unwrap();
            }
        }
        folder
    }

    fn reusable_parts(folder: &tempfile::TempDir) -> Vec<FolderPart> {
        let parts = reset(folder.path(), &mut Budget::unlimited()).unwrap();
        let all = FolderPart::ALL.into_iter();
        let (remaining, removed): (Vec<_>, Vec<_>) = all.partition(|part| parts.has(*part));
        for part in &remaining {
            let path = folder.path().join(part.name());
            let found = fs::symlink_metadata(&path).unwrap();
            assert_eq!(found.is_file(), part.is_file(), "{part:?}");
            if part.is_file() {
                assert_eq!(found.len(), 0, "{part:?}");
            } else {
                assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "{part:?}");
            }
        }
        for part in &removed {
            assert!(fs::symlink_metadata(folder.path().join(part.name())).is_err(), "{part:?}");
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), remaining.len());
        remaining
    }

    /// All reusable parts except `removed`.
    fn without(removed: &[FolderPart]) -> Vec<FolderPart> {
        let never =
            [FolderPart::Upper, FolderPart::Work, FolderPart::ImageUpper, FolderPart::ImageWork];
        FolderPart::ALL
            .into_iter()
            .filter(|part| !never.contains(part) && !removed.contains(part))
            .collect()
    }

    #[test]
    fn untouched_parts_are_reused() {
        let folder = made();
        let before = fs::metadata(folder.path().join("root")).unwrap().ino();
        assert_eq!(reusable_parts(&folder), without(&[]));
        assert_eq!(fs::metadata(folder.path().join("root")).unwrap().ino(), before);
    }

    #[test]
    fn overlay_directories_are_made_ahead_only_after_an_overlay() {
        let folder = made();
        fs::create_dir(folder.path().join("work/work")).unwrap();
        fs::write(folder.path().join("upper/x"), "x").unwrap();
        let of_images = [FolderPart::ImageUpper, FolderPart::ImageWork];
        let mut expected = FolderPart::ALL.to_vec();
        expected.retain(|part| !of_images.contains(part));
        assert_eq!(reusable_parts(&folder), expected);
        assert_eq!(reusable_parts(&folder), without(&[]));
    }

    #[test]
    fn folders_are_emptied_and_written_files_go() {
        let folder = made();
        fs::create_dir_all(folder.path().join("root/a/b")).unwrap();
        fs::write(folder.path().join("root/a/b/c"), "x").unwrap();
        fs::write(folder.path().join("tmp/x"), "x").unwrap();
        fs::create_dir_all(folder.path().join("blobs/x")).unwrap();
        fs::write(folder.path().join("other"), "x").unwrap();
        fs::write(folder.path().join("stdout"), "x").unwrap();
        assert_eq!(reusable_parts(&folder), without(&[FolderPart::Stdout]));
    }

    #[test]
    fn modified_parts_are_not_reused() {
        let folder = made();
        let path = |part: FolderPart| folder.path().join(part.name());
        fs::set_permissions(path(FolderPart::Root), Permissions::from_mode(0o500)).unwrap();
        fs::set_permissions(path(FolderPart::Temporary), Permissions::from_mode(0o1755)).unwrap();
        fs::set_permissions(path(FolderPart::Stdout), Permissions::from_mode(0o666)).unwrap();
        // A second name, through which someone could write later.
        fs::hard_link(path(FolderPart::Stderr), folder.path().join("lower/x")).unwrap();
        let linked = folder.path().with_extension("linked");
        fs::rename(folder.path().join("lower/x"), &linked).unwrap();
        let removed =
            [FolderPart::Root, FolderPart::Temporary, FolderPart::Stdout, FolderPart::Stderr];
        assert_eq!(reusable_parts(&folder), without(&removed));
        fs::remove_file(linked).unwrap();
    }

    #[test]
    fn attributes_and_reserved_blocks_are_seen() {
        let folder = made();
        let path = |part: FolderPart| folder.path().join(part.name());
        let empty = rustix::fs::XattrFlags::empty();
        if rustix::fs::lsetxattr(path(FolderPart::Root), "user.x", b"x", empty).is_err() {
            return bbb_testing::skip("needs extended attributes");
        }
        let stdout = File::options().write(true).open(path(FolderPart::Stdout)).unwrap();
        let keep_size = rustix::fs::FallocateFlags::KEEP_SIZE;
        let reserved = rustix::fs::fallocate(&stdout, keep_size, 0, 1 << 20).is_ok();
        let removed = if reserved {
            &[FolderPart::Root, FolderPart::Stdout][..]
        } else {
            &[FolderPart::Root]
        };
        assert_eq!(reusable_parts(&folder), without(removed));
    }

    #[test]
    fn no_link_is_followed() {
        let folder = made();
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("file"), "").unwrap();
        fs::remove_dir(folder.path().join("root")).unwrap();
        symlink(outside.path(), folder.path().join("root")).unwrap();
        fs::remove_file(folder.path().join("stdout")).unwrap();
        symlink(outside.path().join("file"), folder.path().join("stdout")).unwrap();
        assert_eq!(reusable_parts(&folder), without(&[FolderPart::Root, FolderPart::Stdout]));
        assert!(outside.path().join("file").exists());
    }
}
