//! Stops the files of actions from inheriting a group or an ACL from the volume that holds the
//! worker's folder.
//!
//! New files inherit the group and the set-group-ID bit of their folder, which Kubernetes sets for
//! `fsGroup`, and its default ACL, which replaces the umask. Both would show in outputs such as
//! archives.

use std::{fs::File, io, path::Path};

use rustix::{fs::Mode, process::getegid};

use crate::{folder::cleanup::STAGED_TREES_FOLDER, os};

/// Makes files that are created below a worker's `folder` belong to the node's group and follow the
/// umask. Call it before the sandbox starts, whose self-tests depend on it too.
///
/// # Errors
/// If the folder has such a setting and the node may not change it.
pub fn stop_inheritance(folder: &Path) -> io::Result<()> {
    reset(&File::open(folder)?)?;
    // The folder of staged trees survives a restart, so it may have inherited these settings.
    match File::open(folder.join(STAGED_TREES_FOLDER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        trees => reset(&trees?),
    }
}

fn reset(folder: &File) -> io::Result<()> {
    let stat = rustix::fs::fstat(folder)?;
    // A file system that is mounted with `grpid` passes the group on without the bit.
    if stat.st_gid != getegid().as_raw() {
        rustix::fs::fchown(folder, None, Some(getegid()))?;
    }
    let mode = Mode::from_raw_mode(stat.st_mode);
    if mode.contains(Mode::SGID) {
        rustix::fs::fchmod(folder, mode - Mode::SGID)?;
    }
    os::remove_default_acl(folder)
}
