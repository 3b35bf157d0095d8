//! Makes mounts read-only, `nosuid`, `nodev` or `noexec` by remounting them one by one. This is the
//! fallback for kernels before Linux 5.12, which lack `mount_setattr(2)`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use rustix::mount::MountFlags;

/// Each restriction as `mount_setattr(2)`, `statvfs(3)` and `mount(2)` name it.
const RESTRICTIONS: [(u64, StatVfsMountFlags, MountFlags); 4] = [
    (libc::MOUNT_ATTR_RDONLY, StatVfsMountFlags::RDONLY, MountFlags::RDONLY),
    (libc::MOUNT_ATTR_NOSUID, StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
    (libc::MOUNT_ATTR_NODEV, StatVfsMountFlags::NODEV, MountFlags::NODEV),
    (libc::MOUNT_ATTR_NOEXEC, StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
];

/// Adds `attributes` to the mount at `path`, and to all below it where `recursive`.
pub(super) fn add_attributes(path: &Path, recursive: bool, attributes: u64) -> io::Result<()> {
    remount(path, attributes)?;
    if !recursive {
        return Ok(());
    }
    let top = fs::canonicalize(path)?;
    let table = fs::read("/proc/self/mountinfo")?;
    for point in mount_points(&table).filter(|point| point.starts_with(&top)) {
        match remount(&point, attributes) {
            // Another mount covers this one, or its path is closed to this user. No action reaches
            // it either.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::INVAL | Errno::ACCESS) => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// A remount replaces all restrictions, so it repeats those that the mount has.
fn remount(point: &Path, attributes: u64) -> Result<(), Errno> {
    let present = rustix::fs::statvfs(point)?.f_flag;
    let mut flags = MountFlags::BIND;
    for (attribute, reported, flag) in RESTRICTIONS {
        flags.set(flag, attributes & attribute != 0 || present.contains(reported));
    }
    rustix::mount::mount_remount(point, flags, "")
}

pub(crate) fn mount_points(mountinfo: &[u8]) -> impl Iterator<Item = PathBuf> {
    let lines = mountinfo.split(|byte| *byte == b'\n');
    lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescape)
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_mount_points_with_spaces_and_backslashes() {
        let table = b"25 30 0:23 / /usr rw\n36 25 0:32 /x /opt/a\\040b\\134040 ro - tmpfs\n";
        let points: Vec<_> = mount_points(table).collect();
        assert_eq!(points, ["/usr", "/opt/a b\\040"].map(PathBuf::from));
    }
}
