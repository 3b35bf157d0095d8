//! The worker's Linux-only file system calls: directory listing without allocation, inode flags and
//! default ACLs. `portable.rs` has the fallbacks.

use std::{ffi::CStr, fs::File, io, mem::MaybeUninit, os::fd::OwnedFd, path::Path};

use rustix::{
    fs::{IFlags, RawDir, ioctl_getflags, ioctl_setflags},
    io::Errno,
};

const DEFAULT_ACL: &str = "system.posix_acl_default";

/// The buffer size for directory entries. A name has at most 255 bytes.
const ENTRIES_BYTES: usize = 4096;

/// Calls `visit` with each name in a directory that was just opened, until it fails.
pub(crate) fn for_each_name(
    directory: &OwnedFd,
    mut visit: impl FnMut(&CStr) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let mut buffer = [MaybeUninit::uninit(); ENTRIES_BYTES];
    let mut entries = RawDir::new(directory, &mut buffer);
    while let Some(entry) = entries.next() {
        visit(entry?.file_name())?;
    }
    Ok(())
}

/// The flags of `chattr`, if the file system has them.
pub(crate) fn inode_flags(file: &OwnedFd) -> Option<u32> {
    ioctl_getflags(file).ok().map(|flags| flags.bits())
}

/// Makes ext4 spread new subdirectories of `folder` over block groups (`chattr +T`), which keeps
/// file creation fast after many deletions.
pub(crate) fn set_topdir(folder: &Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    Ok(ioctl_setflags(&folder, ioctl_getflags(&folder)? | IFlags::TOPDIR)?)
}

/// Removes the ACL that replaces the umask for new files in `folder`.
pub(crate) fn remove_default_acl(folder: &File) -> io::Result<()> {
    match rustix::fs::fgetxattr(folder, DEFAULT_ACL, &mut [0_u8; 0]) {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        _ => Ok(rustix::fs::fremovexattr(folder, DEFAULT_ACL)?),
    }
}
