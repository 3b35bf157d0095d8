//! The root file system that all actions share. The launcher builds it at startup and runs inside
//! it.
//!
//! It has the host's system folders (read-only), a minimal `/dev`, and the node's folders under
//! [`FOLDERS`]. Each action copies this mount namespace, adds its exec root, `/tmp` and `/proc`,
//! and unmounts [`FOLDERS`] (see `mounts`). Most mounts are thus created only once, and the rest of
//! the host is not mounted at all.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};

use rustix::mount::{
    FsPickFlags, MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags,
};

use super::cgroupfs::CGROUP_ROOT;
use super::identity::{self, Folder};
use super::mount_paths::{
    change_root, descriptor_path, inside, is_temporary, open_path, set_attributes,
    set_attributes_recursively,
};
use super::top_layer::{self, FuseDevice, MountedLayer};
use super::{containers, devices, hiding};
use crate::descriptors;
use crate::message::Settings;
use crate::setup_error::{SetupError, SetupStep, StepContext};

/// Where the node's folders are while an action is set up: `/.folders/0` and so on.
pub(crate) const FOLDERS: &str = "/.folders";

/// Candidate mount points for building the new root. The chosen one's content is hidden meanwhile.
const BUILD_MOUNT_POINTS: [&str; 6] = ["/tmp", "/mnt", "/media", "/srv", "/run", "/home"];

/// Replace the host's files, so that an action has the same user name on every node.
const ACCOUNT_FILES: [(&str, &str); 2] = [
    (
        "/etc/passwd",
        "root:x:0:0:root:/:/bin/sh\nbuild:x:1000:1000:build:/build:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n",
    ),
    ("/etc/group", "root:x:0:\nbuild:x:1000:\nnogroup:x:65534:\n"),
];

/// The shared root file system, whose mount namespace each action copies.
pub(crate) struct RootTemplate {
    folders: Vec<PathBuf>,
    /// The tool folders that are overlays.
    overlays: Vec<PathBuf>,
    /// Whether [`devices::OPTIONAL`] is mounted.
    has_devices: bool,
    /// Whether actions can run containers.
    pub(super) has_containers: bool,
    /// Set if requests may have a top layer: a FUSE layer above their inputs, which the node
    /// serves.
    fuse: Option<FuseDevice>,
    /// The host folders that actions in images see too.
    pub(super) image_folders: Vec<PathBuf>,
    /// A writable mount of the root, which is otherwise read-only.
    pub(super) root: OwnedFd,
    /// Whether actions have uid 0 on the host, without capabilities.
    pub(crate) is_host_root: bool,
    /// Explanations of missing isolation features.
    pub(crate) notes: Vec<String>,
    /// The host uid of actions.
    pub(crate) host_user: u32,
    /// The host uid for input files, so that actions can read them but do not own them. `None` if
    /// the node's folders are not id-mapped.
    pub(crate) input_owner: Option<u32>,
}

impl RootTemplate {
    /// Builds the file system and makes it this process's root.
    pub(crate) fn enter(settings: &Settings) -> Result<Self, SetupError> {
        let fuse = settings.top_layers.then(FuseDevice::find);
        // Enters new user and mount namespaces as the user that actions run as.
        let identity = identity::become_action_user(
            &settings.folders,
            &devices::groups(&settings.devices),
            settings.containers,
        )?;
        rustix::mount::mount_change(
            "/",
            MountPropagationFlags::REC | MountPropagationFlags::PRIVATE,
        )
        .during(SetupStep::PrivateMounts)?;
        settings.required_folders.iter().try_for_each(|path| hiding::check_shown(path))?;
        let sources = MountSources::open(settings, identity.folders)?;
        let base = BUILD_MOUNT_POINTS
            .iter()
            .find(|base| fs::symlink_metadata(base).is_ok_and(|found| found.is_dir()))
            .ok_or_else(|| SetupError::new(SetupStep::MountRoot, io::ErrorKind::NotFound.into()))?;
        rustix::mount::mount(
            "tmpfs",
            *base,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            c"mode=0755,size=256m",
        )
        .during(SetupStep::MountRoot)?;
        let base = Path::new(base);
        let overlays = populate_root(base, &sources, settings)?;
        if settings.containers {
            containers::mount_host_sysfs(base)?;
        }
        if fuse.is_some() {
            make_folder(&inside(base, Path::new(top_layer::MOUNT_POINT)))?;
        }
        change_root(base)?;
        // A later mount may have hidden a required folder.
        settings.required_folders.iter().try_for_each(|path| hiding::check_shown(path))?;
        for point in settings.cache_points.iter().filter(|point| !is_temporary(point)) {
            fs::create_dir_all(point)
                .during(SetupStep::MountExtra)
                .map_err(|error| error.about(point.display()))?;
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let root =
            rustix::mount::open_tree(rustix::fs::CWD, "/", flags).during(SetupStep::MountRoot)?;
        set_attributes(Path::new("/"), libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)?;
        Ok(RootTemplate {
            folders: settings.folders.clone(),
            overlays,
            has_devices: !settings.devices.is_empty(),
            has_containers: settings.containers,
            fuse,
            image_folders: settings.image_folders.clone(),
            root,
            is_host_root: identity.is_host_root,
            notes: identity.notes,
            host_user: identity.host_user,
            input_owner: identity.input_owner,
        })
    }

    /// See [`Settings::tool_folders`].
    pub(super) fn send_overlays(
        &self,
        tool_folders: &[PathBuf],
        node: &UnixStream,
    ) -> Result<(), SetupError> {
        if !tool_folders.is_empty() {
            let is_overlay = |folder| u8::from(self.overlays.contains(folder));
            let flags: Vec<_> = tool_folders.iter().map(is_overlay).collect();
            let root = open_path(Path::new("/"), SetupStep::MountRoot)?;
            descriptors::send(node, &flags, &[root]).during(SetupStep::MountRoot)?;
        }
        Ok(())
    }

    /// Makes the overlays show the host's current files, except those that a process has open. The
    /// kernel drops a file system's cached lookups when that file system is remounted.
    pub(super) fn refresh_overlays(&self) {
        for overlay in &self.overlays {
            // It fails if another mount hides the overlay.
            let _ = remount_read_only(overlay);
        }
    }

    /// Translates a path of the node to its location under [`FOLDERS`].
    pub(crate) fn locate(&self, path: &Path) -> Result<PathBuf, SetupError> {
        let outside = || {
            SetupError::new(SetupStep::PathOutside, io::ErrorKind::NotFound.into())
                .about(path.display())
        };
        // If the node's folders are nested, the innermost one is used.
        let (index, rest) = self
            .folders
            .iter()
            .enumerate()
            .filter_map(|(index, folder)| Some((index, path.strip_prefix(folder).ok()?)))
            .min_by_key(|(_, rest)| rest.components().count())
            .ok_or_else(outside)?;
        if rest.components().any(|part| !matches!(part, Component::Normal(_))) {
            return Err(outside());
        }
        Ok(Path::new(FOLDERS).join(index.to_string()).join(rest))
    }

    /// Mounts a top layer in the current mount namespace, and sends its device to `node`.
    pub(super) fn mount_top_layer(&self, node: &OwnedFd) -> Result<MountedLayer, SetupError> {
        let unsupported =
            || SetupError::new(SetupStep::OpenFuse, io::ErrorKind::Unsupported.into());
        self.fuse.as_ref().ok_or_else(unsupported)?.mount(node)
    }

    /// The mount points that no action may see: the node's folders, the host's `/sys`, and the
    /// devices that only some actions get.
    pub(crate) fn private_mounts(&self) -> impl Iterator<Item = PathBuf> {
        let folders =
            (0..self.folders.len()).map(|index| Path::new(FOLDERS).join(index.to_string()));
        folders
            .chain(self.has_devices.then(|| devices::OPTIONAL.into()))
            .chain(self.has_containers.then(|| containers::HOST_SYSFS.into()))
    }
}

/// Mount sources, opened in advance because the new root may hide their paths.
struct MountSources {
    system: Vec<(PathBuf, SystemEntry)>,
    copied: Vec<(PathBuf, fs::File)>,
    folders: Vec<OpenFolder>,
    devices: Vec<PathBuf>,
}

/// A [`Folder`] that no longer depends on its path.
enum OpenFolder {
    Plain(OwnedFd),
    Mapped(OwnedFd),
}

/// A system folder as the host has it. A `Link` holds its target.
enum SystemEntry {
    Link(PathBuf),
    Folder(OwnedFd),
    File(OwnedFd),
}

impl MountSources {
    fn open(settings: &Settings, folders: Vec<Folder>) -> Result<Self, SetupError> {
        let mut system = Vec::new();
        for path in &settings.system_folders {
            let Ok(found) = fs::symlink_metadata(path) else { continue };
            let source = if found.is_symlink() {
                SystemEntry::Link(fs::read_link(path).during(SetupStep::SystemFolder)?)
            } else if found.is_dir() {
                SystemEntry::Folder(open_path(path, SetupStep::SystemFolder)?)
            } else {
                SystemEntry::File(open_path(path, SetupStep::SystemFolder)?)
            };
            system.push((path.clone(), source));
        }
        // A file that actions could not read is left out.
        let open = |path: &PathBuf| Some((path.clone(), fs::File::open(path).ok()?));
        let copied = settings.copied_files.iter().filter_map(open).collect();
        let open = |folder: Folder| match folder {
            Folder::Path(path) => open_path(&path, SetupStep::OpenFolder).map(OpenFolder::Plain),
            Folder::Mapped(tree) => Ok(OpenFolder::Mapped(tree)),
        };
        let folders = folders.into_iter().map(open).collect::<Result<_, _>>()?;
        Ok(MountSources { system, copied, folders, devices: settings.devices.clone() })
    }
}

/// Fills the new root at `base`. Returns the tool folders that have become overlays.
fn populate_root(
    base: &Path,
    sources: &MountSources,
    settings: &Settings,
) -> Result<Vec<PathBuf>, SetupError> {
    for folder in ["dev", "etc", "proc", CGROUP_ROOT, "tmp", "build", "var", "run", FOLDERS] {
        make_folder(&inside(base, Path::new(folder)))?;
    }
    for (path, source) in &sources.copied {
        copy_file(source, &inside(base, path))
            .during(SetupStep::SystemFolder)
            .map_err(|error| error.about(path.display()))?;
    }
    for (path, content) in ACCOUNT_FILES {
        fs::write(inside(base, Path::new(path)), content).during(SetupStep::SystemFolder)?;
    }
    let mut overlays = Vec::new();
    for (path, source) in &sources.system {
        let target = inside(base, path);
        if let SystemEntry::Folder(folder) = source
            && settings.tool_folders.contains(path)
            && mount_tool_overlay(base, folder, &target).is_ok()
        {
            overlays.push(path.clone());
        } else {
            mount_system(&target, source).map_err(|error| error.about(path.display()))?;
        }
    }
    // It exists already, unless nothing of it is shown.
    let _ = fs::create_dir(base.join("opt"));
    hiding::mount(base, &settings.hidden_paths)?;
    // Absolute links are fine: they are followed in the finished root.
    let _ = symlink("/tmp", base.join("var/tmp"));
    devices::populate(&base.join("dev"))?;
    devices::mount_optional(base, &sources.devices)?;
    // The kernel lets an init mount its own `/proc` only while the mount namespace has one.
    let proc = base.join("proc");
    rustix::mount::mount_bind_recursive("/proc", &proc).during(SetupStep::MountProc)?;
    for (index, folder) in sources.folders.iter().enumerate() {
        let target = inside(base, Path::new(FOLDERS)).join(index.to_string());
        make_folder(&target)?;
        mount_folder(folder, &target)?;
    }
    Ok(overlays)
}

/// Fails before Linux 5.11, and for a folder with mounts below it.
fn mount_tool_overlay(base: &Path, folder: &OwnedFd, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    // An overlay without an upper layer needs two lower ones, and this mount point stays empty.
    let empty = base.join("proc");
    let options =
        format!("userxattr,xino=off,lowerdir={}:{}", descriptor_path(folder), empty.display());
    let flags = MountFlags::RDONLY | MountFlags::NOSUID;
    Ok(rustix::mount::mount(
        "overlay",
        target,
        "overlay",
        flags,
        CString::new(options)?.as_c_str(),
    )?)
}

fn remount_read_only(mount_point: &Path) -> rustix::io::Result<()> {
    let context = rustix::mount::fspick(rustix::fs::CWD, mount_point, FsPickFlags::FSPICK_CLOEXEC)?;
    rustix::mount::fsconfig_set_flag(&context, "ro")?;
    rustix::mount::fsconfig_reconfigure(&context)
}

/// Keeps the mode and the time, which tools compare with those of their caches.
fn copy_file(mut source: &fs::File, target: &Path) -> io::Result<()> {
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    let original = source.metadata()?;
    let mut copy = fs::File::create(target)?;
    io::copy(&mut source, &mut copy)?;
    copy.set_modified(original.modified()?)?;
    copy.set_permissions(original.permissions())
}

fn mount_system(target: &Path, source: &SystemEntry) -> Result<(), SetupError> {
    if let Some(parent) = target.parent() {
        make_folder(parent)?;
    }
    let fd = match source {
        SystemEntry::Link(to) => {
            return match symlink(to, target) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    Err(SetupError::new(SetupStep::SystemFolder, error))
                }
                _ => Ok(()),
            };
        }
        SystemEntry::Folder(fd) => {
            make_folder(target)?;
            fd
        }
        SystemEntry::File(fd) => {
            fs::write(target, b"").during(SetupStep::SystemFolder)?;
            fd
        }
    };
    rustix::mount::mount_bind_recursive(descriptor_path(fd), target)
        .during(SetupStep::SystemFolder)?;
    set_attributes_recursively(target, libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)
}

fn mount_folder(folder: &OpenFolder, target: &Path) -> Result<(), SetupError> {
    let mounted = match folder {
        OpenFolder::Plain(fd) => rustix::mount::mount_bind_recursive(descriptor_path(fd), target),
        OpenFolder::Mapped(tree) => {
            let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
            rustix::mount::move_mount(tree, "", rustix::fs::CWD, target, flags)
        }
    };
    mounted.during(SetupStep::BindFolder)?;
    set_attributes_recursively(target, libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV)
}

fn make_folder(path: &Path) -> Result<(), SetupError> {
    fs::create_dir_all(path)
        .during(SetupStep::MountRoot)
        .map_err(|error| error.about(path.display()))
}
