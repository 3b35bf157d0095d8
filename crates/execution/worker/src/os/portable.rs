//! POSIX fallbacks for the calls in `linux.rs`, so that a worker also runs on macOS.

use std::{ffi::CStr, fs::File, io, os::fd::OwnedFd, path::Path};

use rustix::{fs::Dir, io::Errno};

pub(crate) fn for_each_name(
    directory: &OwnedFd,
    mut visit: impl FnMut(&CStr) -> Result<(), Errno>,
) -> Result<(), Errno> {
    Dir::read_from(directory)?.try_for_each(|entry| visit(entry?.file_name()))
}

/// Only the reuse of folders needs inode flags, and that needs a sandbox that isolates files.
pub(crate) fn inode_flags(_: &OwnedFd) -> Option<u32> {
    None
}

pub(crate) fn set_topdir(_: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The ACLs of macOS do not replace the umask.
pub(crate) fn remove_default_acl(_: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    fn tree() -> (tempfile::TempDir, OwnedFd) {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("a/b")).unwrap();
        fs::write(top.path().join("a/b/file"), "x").unwrap();
        symlink("b", top.path().join("a/link")).unwrap();
        let a = File::open(top.path().join("a")).unwrap().into();
        (top, a)
    }

    #[test]
    fn visits_all_names() {
        let (_top, a) = tree();
        let mut names = Vec::new();
        let visit = |name: &CStr| {
            names.push(name.to_owned());
            Ok(())
        };
        for_each_name(&a, visit).unwrap();
        names.sort();
        assert_eq!(names, [c".", c"..", c"b", c"link"].map(CStr::to_owned));
    }
}
