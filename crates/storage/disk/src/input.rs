//! Normalises the metadata of a stored file that is hard-linked into an input root.
//!
//! An action sees the mode, time and extended attributes of the store's own inode, so these must be
//! the same on every worker. They are set when a file is first linked, which also covers files
//! stored by earlier versions.

use std::{
    fs::{File, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use rustix::{
    fs::{Mode, Timespec, Timestamps},
    io::Errno,
};

use super::{Disk, file, index::Key, layout::FileKind, os};

/// 2000-01-01T00:00:00Z. Zip archives cannot hold times before 1980, and some tools read 0 as
/// "missing".
pub(super) const INPUT_MTIME_SECONDS: i64 = 946_684_800;

/// This process's group ID, which inputs must have because a sandbox maps no other. On a
/// set-group-ID volume, new files start with the folder's group instead.
static OWN_GROUP: LazyLock<u32> = LazyLock::new(|| rustix::process::getegid().as_raw());

/// The modification time of every input that declares none.
pub fn input_mtime() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(INPUT_MTIME_SECONDS.unsigned_abs())
}

/// The mode of every input file that declares none.
pub const fn input_mode(is_executable: bool) -> u32 {
    if is_executable { 0o755 } else { 0o644 }
}

impl Disk {
    /// Gives the file behind a new link the metadata of an input, unless it has it already.
    pub(super) fn prepare_input(&self, key: &Key, link: &Path) -> io::Result<()> {
        let metadata = link.symlink_metadata()?;
        if metadata.mode() & 0o7777 == input_mode(key.kind == FileKind::Executable)
            && metadata.mtime() == INPUT_MTIME_SECONDS
            && metadata.gid() == *OWN_GROUP
        {
            return Ok(());
        }
        let file = file::open(link)?;
        // Removing attributes changes the mode for a moment. The lock keeps that from happening
        // after another thread has prepared the same file for its action.
        let _path_lock = self.path_lock(key.digest);
        remove_attributes(&file)?;
        if metadata.gid() != *OWN_GROUP {
            // A failure cannot be helped: the file system has one group for all files, or the file
            // is another user's.
            let _ = std::os::unix::fs::fchown(&file, None, Some(*OWN_GROUP));
        }
        set_input_metadata(&file, key.kind)
    }

    /// Whether a file was prepared as an input and not written since. Locks the index.
    ///
    /// The constant time does not show whether the file predates a machine crash, so it counts only
    /// for entries that this process has already checked.
    pub(super) fn is_intact_input(&self, key: &Key, metadata: &Metadata) -> bool {
        file::is_sealed(metadata, key.digest.size_bytes(), INPUT_MTIME_SECONDS)
            && self.index().find(key).is_some_and(|known| known.is_verified)
    }
}

/// Sets the times, then the mode, which marks the file as prepared.
pub(super) fn set_input_metadata(file: &File, kind: FileKind) -> io::Result<()> {
    let time = Timespec { tv_sec: INPUT_MTIME_SECONDS, tv_nsec: 0 };
    rustix::fs::futimens(file, &Timestamps { last_access: time, last_modification: time })?;
    file.set_permissions(Permissions::from_mode(input_mode(kind == FileKind::Executable)))
}

/// Removes the extended attributes that an action may have set. The caller sets the mode
/// afterwards.
pub(super) fn remove_attributes(file: &File) -> io::Result<()> {
    let mut names = match rustix::fs::flistxattr_query(file) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(()),
        len => vec![0; len?],
    };
    let len = rustix::fs::flistxattr(file, &mut names[..])?;
    for name in names[..len].split(|byte| *byte == 0) {
        if os::is_owners_attribute(name) {
            // Even the owner needs write permission to remove a user attribute.
            rustix::fs::fchmod(file, Mode::RUSR | Mode::WUSR)?;
            rustix::fs::fremovexattr(file, name)?;
        }
    }
    Ok(())
}
