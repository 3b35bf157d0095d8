//! Mounts the operator's extra folders into a sandbox: writable caches (`--sandbox_cache`), and
//! host folders that actions in container images see too.
//!
//! A mount point may lead through a symlink of the image, as `/lib` often does. So each mount is
//! cloned while the node's folders are visible, and attached only after they are gone, when a
//! symlink can reach nothing but the action's own files.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use super::template::RootTemplate;
use crate::message::LaunchRequest;
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// Detached mounts (`open_tree(2)`), each with its mount point.
pub(super) struct ExtraMounts(Vec<(OwnedFd, PathBuf)>);

impl ExtraMounts {
    /// Copies the mounts that `launch` needs. They keep their attributes, such as being read-only.
    pub(super) fn copy(
        launch: &LaunchRequest,
        template: &RootTemplate,
    ) -> Result<Self, SetupError> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE;
        let copy = |source: &Path, point: &PathBuf| {
            let mount = rustix::mount::open_tree(CWD, source, flags).during(SetupStep::MountExtra);
            Ok((mount.map_err(|error| error.about(point.display()))?, point.clone()))
        };
        let host_folders = template.image_folders.iter().filter(|_| launch.image.is_some());
        let caches =
            launch.caches.iter().map(|cache| copy(&template.locate(&cache.folder)?, &cache.point));
        host_folders
            .map(|folder| copy(folder, folder))
            .chain(caches)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Attaches the mounts in the action's finished root.
    pub(super) fn attach(self) -> Result<(), SetupError> {
        let flags =
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        for (mount, point) in self.0 {
            open_or_create(&point)
                .and_then(|target| rustix::mount::move_mount(mount, "", target, "", flags))
                .during(SetupStep::MountExtra)
                .map_err(|error| error.about(point.display()))?;
        }
        Ok(())
    }
}

fn open_or_create(folder: &Path) -> Result<OwnedFd, Errno> {
    // `NO_MAGICLINKS`, because the links in `/proc` lead to the init's descriptors.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open =
        || rustix::fs::openat2(CWD, folder, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS);
    match (open(), folder.parent().zip(folder.file_name())) {
        (Err(Errno::NOENT), Some((parent, name))) => {
            rustix::fs::mkdirat(open_or_create(parent)?, name, Mode::from_raw_mode(0o755))?;
            open()
        }
        (opened, _) => opened,
    }
}
