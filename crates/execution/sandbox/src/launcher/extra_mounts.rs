//! Mounts caches, and host folders in images, at the paths that the operator has chosen.
//!
//! Such a path may lead through a symlink of an image, as `/lib` often is. So the mounts are copied
//! while the node's folders are there, and attached once a symlink can reach nothing but the
//! action's own files.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use super::template::Template;
use crate::fault::{During, Fault, Step};
use crate::message::Order;

/// Mounts that are attached nowhere, each with its mount point.
pub(super) struct ExtraMounts(Vec<(OwnedFd, PathBuf)>);

impl ExtraMounts {
    /// Copies the mounts that `order` needs. They keep their attributes, such as being read-only.
    pub(super) fn copy(order: &Order, template: &Template) -> Result<Self, Fault> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE;
        let copy = |source: &Path, point: &PathBuf| {
            let mount = rustix::mount::open_tree(CWD, source, flags).during(Step::MountExtra);
            Ok((mount.map_err(|fault| fault.about(point.display()))?, point.clone()))
        };
        let of_host = template.image_folders.iter().filter(|_| order.image.is_some());
        let caches = order.caches.iter().map(|it| copy(&template.locate(&it.folder)?, &it.point));
        of_host.map(|folder| copy(folder, folder)).chain(caches).collect::<Result<_, _>>().map(Self)
    }

    /// Attaches them in the action's finished root.
    pub(super) fn attach(self) -> Result<(), Fault> {
        let flags =
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        for (mount, point) in self.0 {
            open_or_create(&point)
                .and_then(|target| rustix::mount::move_mount(mount, "", target, "", flags))
                .during(Step::MountExtra)
                .map_err(|fault| fault.about(point.display()))?;
        }
        Ok(())
    }
}

fn open_or_create(folder: &Path) -> Result<OwnedFd, Errno> {
    // The links in `/proc` lead to the init's descriptors.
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
