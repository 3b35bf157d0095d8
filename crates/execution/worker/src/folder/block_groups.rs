//! Spreads action folders over ext4 block groups, which keeps file creation fast on a worker that
//! deletes many files.

use std::path::Path;

use crate::os;

/// Makes ext4 spread new subdirectories of `parent` over block groups, as `chattr +T` does. Without
/// a journal, ext4 avoids reusing an inode for minutes after its deletion, and scans all such
/// inodes of a group for each new file.
///
/// Other file systems lack the flag, which is harmless. Do not use it for long-lived files: they
/// are cheaper to create when groups fill one after another (docs/adr/0009).
pub(crate) fn spread_over_block_groups(parent: &Path) {
    if let Err(error) = os::set_topdir(parent) {
        tracing::debug!(path = %parent.display(), %error, "Could not set the ext4 TOPDIR flag; continuing without it");
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use rustix::fs::{IFlags, ioctl_getflags};
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn sets_topdir_flag_only_on_ext4() {
        const EXT4: u64 = 0xef53;
        let folder = TempDir::new().unwrap();
        spread_over_block_groups(folder.path());
        let flags = ioctl_getflags(File::open(folder.path()).unwrap());
        let has_topdir = flags.is_ok_and(|flags| flags.contains(IFlags::TOPDIR));
        let is_ext4 = rustix::fs::statfs(folder.path()).unwrap().f_type as u64 == EXT4;
        assert_eq!(has_topdir, is_ext4);
        spread_over_block_groups(&folder.path().join("absent"));
    }
}
