//! The POSIX versions of the file operations in `linux.rs`, for reading and removing exec roots on
//! macOS.
//!
//! Checking a path and using it are separate calls here, so a process that has outlived its action
//! could race them. That is acceptable: without namespaces, such a process already has all of the
//! worker's permissions.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, Stat};
use rustix::io::Errno;

/// Unsupported: only overlays need this call, and only Linux has them.
pub(crate) fn open_path_only(_: &OwnedFd, _: &OsStr) -> rustix::io::Result<OwnedFd> {
    Err(Errno::NOTSUP)
}

pub(crate) fn add_mode(parent: &OwnedFd, name: &OsStr, bits: Mode) -> io::Result<Stat> {
    let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(stat.st_mode) == FileType::Symlink {
        return Err(Errno::LOOP.into());
    }
    rustix::fs::chmodat(parent, name, Mode::from_raw_mode(stat.st_mode) | bits, AtFlags::empty())?;
    Ok(stat)
}

/// Clears nothing and returns false, so removing a file that `chflags` has made immutable fails
/// with an error.
pub(crate) fn clear_immutable_fd(_: BorrowedFd<'_>) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn changes_a_closed_folder_but_not_through_a_symlink() {
        let top = tempfile::tempdir().unwrap();
        let [folder, link] = ["folder", "link"].map(|name| top.path().join(name));
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(0o010)).unwrap();
        symlink("folder", &link).unwrap();
        let mode = || folder.metadata().unwrap().permissions().mode() & 0o777;
        let (parent, name) = (File::open(top.path()).unwrap().into(), OsStr::new("folder"));
        assert!(add_mode(&parent, OsStr::new("link"), Mode::RWXU).is_err());
        assert_eq!(mode(), 0o010);
        assert_eq!(add_mode(&parent, name, Mode::RWXU).unwrap().st_mode & 0o777, 0o010);
        assert_eq!(mode(), 0o710);
    }
}
