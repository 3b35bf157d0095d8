//! Adds the mounts of one action to its copy of the `template`, the root file system that all
//! actions share.
//!
//! Runs in the action's init, in a new mount namespace. Afterwards neither the init nor the command
//! can see the node's folders.

use std::ffi::{CString, OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use super::extra_mounts::ExtraMounts;
use super::mount_paths::{change_root, inside, is_temporary, set_attributes};
use super::template::RootTemplate;
use super::{bridge, containers, devices, image, pid_limit, top_layer};
use crate::message::LaunchRequest;
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::{
    DEFAULT_MOUNT_POINT, ExecRoot, ImageRoot, Limits, Network, SkippedMounts, UNIQUE_MOUNT_POINT,
};

/// Parts of `/proc` that host uid 0 can write even without capabilities.
const WRITABLE_PROC: [&str; 5] = ["sys", "sysrq-trigger", "irq", "bus", "fs"];

/// The temporary mount point of an image or an exec root that will be moved elsewhere.
const NEW_ROOT: &str = "/build";

/// Creates the mounts for `launch` in the current mount namespace. Returns whether `/sys` is the
/// sandbox's rather than part of the exec root.
pub(crate) fn add(
    launch: &LaunchRequest,
    template: &RootTemplate,
    shared_memory_bytes: u64,
    pid_max: Option<u32>,
) -> Result<bool, SetupError> {
    let is_at_root = launch.mount_point == Path::new("/");
    let is_also_at_build = launch.mount_point == Path::new(UNIQUE_MOUNT_POINT);
    let has_new_root = is_at_root || launch.image.is_some();
    let root = Path::new(if has_new_root { NEW_ROOT } else { "/" });
    // Names the directories that hold inputs or outputs, and so must not be mounted over.
    let skipped_mounts = if is_at_root { launch.skipped_mounts } else { SkippedMounts::default() };
    let extra_mounts = ExtraMounts::copy(launch, template)?;
    if launch.network.is_bridged() {
        bridge::mount_resolver_files()?;
    }
    if let Some(image) = &launch.image {
        mount_image(image, launch, template, root)?;
    } else if is_at_root {
        mount_exec_root(launch, template, root)?;
    }
    let has_sys = !has_new_root || prepare_as_root(root, skipped_mounts)?;
    if !launch.devices.is_empty() {
        devices::mount_own(&root.join("dev"), &launch.devices)?;
    } else if has_new_root {
        rustix::mount::mount_bind_recursive("/dev", root.join("dev")).during(SetupStep::Device)?;
    }
    if !skipped_mounts.tmp {
        let tmp = root.join("tmp");
        rustix::mount::mount_bind(template.locate(&launch.temporary)?, &tmp)
            .during(SetupStep::MountTemporary)?;
        set_attributes(&tmp, libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV)?;
    }
    if !is_at_root {
        if launch.image.is_some() {
            image::make_mount_point(root, &launch.mount_point)?;
        } else if is_temporary(&launch.mount_point) {
            fs::create_dir_all(&launch.mount_point).during(SetupStep::MountPoint)?;
        }
        let point = inside(root, &launch.mount_point);
        mount_exec_root(launch, template, &point)?;
        if is_also_at_build {
            // Not a symlink, which `find` and `tar` would not follow.
            rustix::mount::mount_bind(point, inside(root, Path::new(DEFAULT_MOUNT_POINT)))
                .during(SetupStep::MountPlain)?;
        }
    }
    if template.has_containers && has_sys {
        containers::mount_sysfs(root)?;
    }
    mount_proc(root, template, pid_max)?;
    mount_shm_and_pts(root, shm_bytes(&launch.limits, shared_memory_bytes))?;
    if has_new_root {
        change_root(root)?;
    } else {
        for folder in template.private_mounts() {
            rustix::mount::unmount(&folder, UnmountFlags::DETACH)
                .during(SetupStep::UnmountFolders)?;
        }
    }
    extra_mounts.attach()?;
    Ok(has_sys)
}

fn mount_image(
    image: &ImageRoot,
    launch: &LaunchRequest,
    template: &RootTemplate,
    root: &Path,
) -> Result<(), SetupError> {
    if launch.mount_point == Path::new(UNIQUE_MOUNT_POINT) {
        // In the upper layer, these cover whatever the image has under their names.
        let upper = template.locate(&image.upper)?;
        for point in [UNIQUE_MOUNT_POINT, DEFAULT_MOUNT_POINT] {
            image::make_mount_point(&upper, Path::new(point))?;
        }
    }
    let lowers = [template.locate(&image.files)?];
    mount_overlay(&lowers, [&image.upper, &image.work], template, root, SetupStep::MountImage)?;
    if launch.network != Network::Loopback {
        image::mount_resolver_files(root)?;
    }
    Ok(())
}

fn mount_proc(
    root: &Path,
    template: &RootTemplate,
    pid_max: Option<u32>,
) -> Result<(), SetupError> {
    let restricted = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount("proc", root.join("proc"), "proc", restricted, None).map_err(|errno| {
        let error = SetupError::new(SetupStep::MountProc, errno.into());
        // The kernel refuses a new procfs mount if parts of the existing one are masked, as in most
        // containers.
        if errno == Errno::PERM {
            error.about("parts of the node's /proc are masked or read-only")
        } else {
            error
        }
    })?;
    if let Some(pid_max) = pid_max {
        pid_limit::set_pid_max(pid_max, &root.join("proc"))?;
    }
    if template.is_host_root {
        protect_proc(&root.join("proc"))?;
    }
    Ok(())
}

fn mount_shm_and_pts(root: &Path, shm_bytes: u64) -> Result<(), SetupError> {
    let size = cstring(format!("mode=1777,size={shm_bytes}").into())?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("shm", root.join("dev/shm"), "tmpfs", flags, size.as_c_str())
        .during(SetupStep::MountShm)?;
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    rustix::mount::mount(
        "devpts",
        root.join("dev/pts"),
        "devpts",
        flags,
        c"newinstance,ptmxmode=0666,mode=0620",
    )
    .during(SetupStep::MountDevpts)
}

/// The size of `/dev/shm`. It is clamped because tmpfs treats two sizes as unlimited: 0, and one
/// that overflows when it is rounded to pages.
fn shm_bytes(limits: &Limits, default: u64) -> u64 {
    let memory = limits.memory_bytes.unwrap_or(u64::MAX);
    limits
        .shared_memory_bytes
        .map_or(default, |requested| requested.min(memory))
        .clamp(1, u64::MAX / 2)
}

fn mount_exec_root(
    launch: &LaunchRequest,
    template: &RootTemplate,
    point: &Path,
) -> Result<(), SetupError> {
    match &launch.root {
        ExecRoot::Plain(folder) => {
            rustix::mount::mount_bind(template.locate(folder)?, point).during(SetupStep::MountPlain)
        }
        ExecRoot::Overlay { lowers, upper, work } => {
            let top = launch.has_top_layer.then(|| Ok(top_layer::MOUNT_POINT.into()));
            let lowers = top.into_iter().chain(lowers.iter().map(|lower| template.locate(lower)));
            let lowers = lowers.collect::<Result<Vec<_>, _>>()?;
            mount_overlay(&lowers, [upper, work], template, point, SetupStep::MountOverlay)?;
            if launch.has_top_layer {
                // The overlay keeps its own reference to the FUSE mount.
                rustix::mount::unmount(top_layer::MOUNT_POINT, UnmountFlags::DETACH)
                    .during(SetupStep::UnmountFolders)?;
            }
            Ok(())
        }
    }
}

/// Mounts an overlay at `point`. `lowers` are paths in the root template; `upper` and `work` are
/// host paths.
fn mount_overlay(
    lowers: &[PathBuf],
    [upper, work]: [&Path; 2],
    template: &RootTemplate,
    point: &Path,
    step: SetupStep,
) -> Result<(), SetupError> {
    // The top layer, which the node serves through FUSE, is another file system. Without `xino`,
    // files would then have another device than directories, and a directory a new inode number
    // whenever the kernel has forgotten it.
    let has_top_layer = lowers.first().is_some_and(|top| top == Path::new(top_layer::MOUNT_POINT));
    let xino = if has_top_layer { "on" } else { "off" };
    let mut options =
        OsString::from(format!("userxattr,volatile,index=off,xino={xino},metacopy=off,lowerdir="));
    for (index, lower) in lowers.iter().enumerate() {
        if index > 0 {
            options.push(":");
        }
        push_escaped(&mut options, lower.as_os_str());
    }
    options.push(",upperdir=");
    push_escaped(&mut options, template.locate(upper)?.as_os_str());
    options.push(",workdir=");
    push_escaped(&mut options, template.locate(work)?.as_os_str());
    // mount(2) reads one page of options.
    if options.len() >= 4096 {
        return Err(SetupError::new(SetupStep::Layers, io::ErrorKind::ArgumentListTooLong.into()));
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("overlay", point, "overlay", flags, cstring(options)?.as_c_str())
        .during(step)
}

/// Prepares the image or exec root at `root` to become `/`: creates missing mount points, and
/// mounts `/sys`. Returns whether it has mounted `/sys`.
fn prepare_as_root(root: &Path, skipped_mounts: SkippedMounts) -> Result<bool, SetupError> {
    for name in ["proc", "dev", "tmp"] {
        // This refuses a symlink of the inputs or the image: it could point anywhere.
        image::make_mount_point(root, Path::new(name))?;
    }
    // Not created if missing: it would appear in the outputs of actions that capture their root.
    let sys = root.join("sys");
    let has_sys =
        !skipped_mounts.sys && fs::symlink_metadata(&sys).is_ok_and(|found| found.is_dir());
    if has_sys {
        rustix::mount::mount_bind_recursive("/sys", sys).during(SetupStep::SystemFolder)?;
    }
    Ok(has_sys)
}

fn protect_proc(proc: &Path) -> Result<(), SetupError> {
    for name in WRITABLE_PROC {
        let path = proc.join(name);
        if fs::metadata(&path).is_ok() {
            rustix::mount::mount_bind(&path, &path).during(SetupStep::MountProc)?;
            set_attributes(&path, libc::MOUNT_ATTR_RDONLY)?;
        }
    }
    Ok(())
}

/// Overlay options end at commas, and lists of layers at colons, unless escaped.
fn push_escaped(options: &mut OsString, path: &OsStr) {
    for byte in path.as_bytes() {
        if matches!(byte, b',' | b':' | b'\\') {
            options.push("\\");
        }
        options.push(OsStr::from_bytes(&[*byte]));
    }
}

fn cstring(text: OsString) -> Result<CString, SetupError> {
    CString::new(text.into_encoded_bytes())
        .map_err(|_| SetupError::new(SetupStep::MountOverlay, io::ErrorKind::InvalidInput.into()))
}
