//! Builds `/dev`. Devices are bind mounts of the host's, because a user namespace cannot create
//! device nodes.
//!
//! Most actions share the `/dev` of the template, the root file system that the launcher builds
//! once. One that asks for further devices gets its own.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use rustix::mount::MountFlags;
use rustix::process::Gid;

use super::mount_paths::{inside, set_attributes};
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// Where the template has the devices that an action may ask for, at their host paths.
pub(super) const OPTIONAL: &str = "/.folders/devices";

const STANDARD_DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// The host groups through which actions may open `devices`, such as `kvm` and `render`. The group
/// of root is left out.
pub(super) fn groups(devices: &[PathBuf]) -> Vec<Gid> {
    let found = devices.iter().filter_map(|device| fs::metadata(device).ok());
    let restricted = found.filter(|device| device.mode() & 0o006 != 0o006 && device.gid() != 0);
    restricted.map(|device| Gid::from_raw(device.gid())).collect()
}

/// Fills the empty folder `dev` with the standard devices and symlinks.
pub(super) fn populate(dev: &Path) -> Result<(), SetupError> {
    for name in STANDARD_DEVICES {
        bind(&Path::new("/dev").join(name), &dev.join(name))
            .during(SetupStep::Device)
            .map_err(|error| error.about(name))?;
    }
    for (name, to) in LINKS {
        symlink(to, dev.join(name)).during(SetupStep::Device)?;
    }
    ["shm", "pts"]
        .iter()
        .try_for_each(|name| fs::create_dir(dev.join(name)))
        .during(SetupStep::Device)
}

/// Mounts `devices` at [`OPTIONAL`] in the new root at `base`. Fails for one that actions could not
/// open.
pub(super) fn mount_optional(base: &Path, devices: &[PathBuf]) -> Result<(), SetupError> {
    if devices.is_empty() {
        return Ok(());
    }
    let folder = inside(base, Path::new(OPTIONAL));
    fs::create_dir(&folder).during(SetupStep::Device)?;
    mount_empty(&folder)?;
    for device in devices {
        let mounted =
            check_accessible(device).and_then(|()| bind(device, &inside(&folder, device)));
        mounted.during(SetupStep::ShowDevice).map_err(|error| error.about(device.display()))?;
    }
    Ok(())
}

/// Mounts a `/dev` with the standard devices and `devices` at `dev`.
pub(super) fn mount_own(dev: &Path, devices: &[PathBuf]) -> Result<(), SetupError> {
    // `dev` may be the `/dev` from which the standard devices come, so the new one is built
    // elsewhere.
    let new = Path::new("/run");
    mount_empty(new)?;
    populate(new)?;
    for device in devices {
        let name = device.strip_prefix("/dev").unwrap_or(device);
        bind(&inside(Path::new(OPTIONAL), device), &inside(new, name))
            .during(SetupStep::Device)
            .map_err(|error| error.about(device.display()))?;
    }
    set_attributes(new, libc::MOUNT_ATTR_RDONLY)?;
    rustix::mount::mount_move(new, dev).during(SetupStep::Device)
}

fn check_accessible(device: &Path) -> io::Result<()> {
    if !fs::metadata(device)?.file_type().is_char_device() {
        return Err(rustix::io::Errno::NODEV.into());
    }
    // Unlike open(2), access(2) ignores the launcher's capabilities, so it answers as it would for
    // an action.
    Ok(rustix::fs::access(device, Access::READ_OK | Access::WRITE_OK)?)
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    target.parent().map(fs::create_dir_all).transpose()?;
    fs::write(target, b"")?;
    Ok(rustix::mount::mount_bind(source, target)?)
}

fn mount_empty(folder: &Path) -> Result<(), SetupError> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("tmpfs", folder, "tmpfs", flags, c"mode=0755,size=64k")
        .during(SetupStep::Device)
}
