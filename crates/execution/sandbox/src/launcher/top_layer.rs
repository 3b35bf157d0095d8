//! Mounts the FUSE file system of a [`crate::TopLayer`], and sends its device to the node, which
//! serves it.
//!
//! The kernel requires that `/dev/fuse` is opened in the user namespace that mounts it. So each
//! init opens it, and no privileges are needed.

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags};

use super::identity::ACTION_ID;
use super::mount_paths::{descriptor_path, open_path};
use crate::descriptors;
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// Where the layer is until its overlay is mounted.
pub(super) const MOUNT_POINT: &str = "/.folders/layer";

const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// A reference to `/dev/fuse`, which is not in the file system of actions; or the reason why there
/// is none.
pub(super) struct FuseDevice(Result<OwnedFd>);

/// The root of a mounted layer.
pub(super) struct MountedLayer(OwnedFd);

impl FuseDevice {
    /// Locates `/dev/fuse`. Must be called while the launcher still has the node's user and mounts.
    pub(super) fn find() -> Self {
        Self(rustix::fs::open("/dev/fuse", PATH_ONLY, Mode::empty()).map(|device| {
            // A launcher that runs as root is about to become an unprivileged user, who may not be
            // allowed to open the host's device.
            let is_root = rustix::process::geteuid().is_root();
            is_root.then(|| private_device_node(&device).ok()).flatten().unwrap_or(device)
        }))
    }

    /// Mounts a new connection at [`MOUNT_POINT`] and sends its only descriptor to `node`.
    pub(super) fn mount(&self, node: &OwnedFd) -> std::result::Result<MountedLayer, SetupError> {
        let open = |found| {
            rustix::fs::open(descriptor_path(found), OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        };
        let device =
            self.0.as_ref().map_err(|errno| *errno).and_then(open).during(SetupStep::OpenFuse)?;
        // The overlay checks permissions. With `default_permissions`, the node, which records the
        // action's reads, could not tell a lookup from a `stat`.
        let options = format!(
            "fd={},rootmode=40000,user_id={ACTION_ID},group_id={ACTION_ID},allow_other",
            device.as_raw_fd()
        );
        let options =
            CString::new(options).map_err(|_| Errno::INVAL).during(SetupStep::MountTopLayer)?;
        let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        rustix::mount::mount("inputs", MOUNT_POINT, "fuse", flags, options.as_c_str())
            .during(SetupStep::MountTopLayer)?;
        descriptors::send(node, b"!", &[device]).during(SetupStep::MountTopLayer)?;
        open_path(Path::new(MOUNT_POINT), SetupStep::MountTopLayer).map(MountedLayer)
    }
}

impl MountedLayer {
    /// The error number if the server has gone. A connection never recovers, so one that answers
    /// now has always answered.
    pub(super) fn error(&self) -> Option<i32> {
        rustix::fs::fstatfs(&self.0).err().map(Errno::raw_os_error)
    }
}

/// A second device node for `device` that any user may open, in a file system that only the
/// returned descriptor reaches.
fn private_device_node(device: &OwnedFd) -> Result<OwnedFd> {
    const NAME: &str = "fuse";
    let number = rustix::fs::fstat(device)?.st_rdev;
    let tmpfs = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&tmpfs)?;
    let root =
        rustix::mount::fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    rustix::fs::mknodat(&root, NAME, FileType::CharacterDevice, Mode::empty(), number)?;
    rustix::fs::chmodat(&root, NAME, Mode::from_raw_mode(0o666), AtFlags::empty())?;
    rustix::fs::openat(&root, NAME, PATH_ONLY, Mode::empty())
}
