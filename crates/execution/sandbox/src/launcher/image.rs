//! Creates mount points in a container image's overlay, and mounts the host's DNS files there,
//! before the overlay becomes an action's root.
//!
//! The node's folders are still mounted then, so no symlink of the image is followed:
//! `/build -> /.folders/0` would show the node's store. No process of the action exists yet, so
//! nothing changes between a check and a mount.

use std::fs;
use std::io;
use std::path::{Component, Path};

use super::mount_paths::{inside, set_attributes};
use crate::bridge_addresses::RESOLV_CONF;
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// The host's files that resolve names for an action on the host's network.
const RESOLVER_FILES: [&str; 2] = [RESOLV_CONF, "/etc/hosts"];

/// Creates the folder `point` below `root` where it is missing. Follows no symlink.
pub(super) fn make_mount_point(root: &Path, point: &Path) -> Result<(), SetupError> {
    let mut path = root.to_owned();
    for name in point.components().filter(|part| matches!(part, Component::Normal(_))) {
        path.push(name);
        let made = match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => Ok(()),
            Ok(_) => Err(io::ErrorKind::NotADirectory.into()),
            Err(_) => fs::create_dir(&path),
        };
        made.during(SetupStep::MountPoint).map_err(|error| error.about(point.display()))?;
    }
    Ok(())
}

/// Mounts the host's [`RESOLVER_FILES`] over those of the image at `root`.
pub(super) fn mount_resolver_files(root: &Path) -> Result<(), SetupError> {
    if !fs::symlink_metadata(root.join("etc")).is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    for source in RESOLVER_FILES.map(Path::new) {
        let target = inside(root, source);
        if source.is_file() && fs::symlink_metadata(&target).is_ok_and(|found| found.is_file()) {
            rustix::mount::mount_bind(source, &target).during(SetupStep::SystemFolder)?;
            set_attributes(&target, libc::MOUNT_ATTR_RDONLY)?;
        }
    }
    Ok(())
}
