//! The root file system that all actions share. The launcher builds it at startup and runs inside
//! it.
//!
//! It has the host's system folders (read-only), a minimal `/dev`, and the node's folders under
//! [`FOLDERS`]. Each action copies this mount namespace, adds its exec root, `/tmp` and `/proc`,
//! and unmounts [`FOLDERS`] (see `mounts`). Most mounts are thus created only once, and the rest of
//! the host is not mounted at all.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};

use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
};

use super::cgroupfs::CGROUP_ROOT;
use super::identity::{self, Folder};
use super::linked_root::LinkedRoot;
use super::mount_paths::{descriptor_path, inside, open_path, set_attributes};
use super::mounts::is_temporary;
use super::top_layer::{self, FuseDevice, MountedLayer};
use super::{containers, devices, hiding};
use crate::fault::{During, Fault, Step};
use crate::hidden::HiddenPaths;
use crate::message::Settings;

/// Where the node's folders are while an action is set up: `/.folders/0` and so on.
pub(crate) const FOLDERS: &str = "/.folders";

/// Candidate mount points for building the new root. The chosen one's content is hidden meanwhile.
const BASES: [&str; 6] = ["/tmp", "/mnt", "/media", "/srv", "/run", "/home"];

/// Hidden if actions have uid 0 on the host and could read them.
const SECRETS: [&str; 6] = [
    "/etc/shadow",
    "/etc/shadow-",
    "/etc/gshadow",
    "/etc/gshadow-",
    "/etc/ssh",
    "/etc/ssl/private",
];

/// The DNS resolver configuration.
pub(crate) const RESOLVER: &str = "/etc/resolv.conf";

/// Replace the host's files, so that an action has the same user name on every node.
const ACCOUNTS: [(&str, &str); 2] = [
    (
        "/etc/passwd",
        "root:x:0:0:root:/:/bin/sh\nbuild:x:1000:1000:build:/build:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n",
    ),
    ("/etc/group", "root:x:0:\nbuild:x:1000:\nnogroup:x:65534:\n"),
];

/// The host's files that are always mounted over.
pub(crate) fn account_files<'a>() -> impl Iterator<Item = &'a Path> {
    ACCOUNTS.iter().map(|(path, _)| Path::new(*path))
}

/// The host's files and folders that are mounted over if actions have uid 0 on the host.
pub(crate) fn root_only_paths<'a>() -> impl Iterator<Item = &'a Path> {
    SECRETS.iter().map(|path| Path::new(*path))
}

/// The finished file system.
pub(crate) struct Template {
    folders: Vec<PathBuf>,
    /// Whether [`devices::OPTIONAL`] is mounted.
    has_devices: bool,
    /// Whether actions can run containers.
    pub(super) has_containers: bool,
    /// Set if orders may have a top layer.
    fuse: Option<FuseDevice>,
    /// The host folders that actions in images see too.
    pub(super) image_folders: Vec<PathBuf>,
    /// Set by the launcher, after its last mount.
    pub(super) linked_root: Option<LinkedRoot>,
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

impl Template {
    /// Builds the file system and makes it this process's root.
    pub(crate) fn enter(settings: &Settings) -> Result<Self, Fault> {
        let fuse = settings.top_layers.then(FuseDevice::find);
        // Enters new user and mount namespaces as the user that actions run as.
        let identity = identity::assume(
            &settings.folders,
            &devices::groups(&settings.devices),
            settings.containers,
        )?;
        rustix::mount::mount_change(
            "/",
            MountPropagationFlags::REC | MountPropagationFlags::PRIVATE,
        )
        .during(Step::PrivateMounts)?;
        settings.required_folders.iter().try_for_each(|path| hiding::check_shown(path))?;
        let sources = Sources::open(settings, identity.folders)?;
        let base = BASES
            .iter()
            .find(|base| fs::symlink_metadata(base).is_ok_and(|found| found.is_dir()))
            .ok_or_else(|| Fault::new(Step::MountRoot, io::ErrorKind::NotFound.into()))?;
        rustix::mount::mount(
            "tmpfs",
            *base,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            c"mode=0755,size=4m",
        )
        .during(Step::MountRoot)?;
        let base = Path::new(base);
        populate_root(base, &sources, &settings.hidden_paths, identity.is_host_root)?;
        if settings.containers {
            containers::mount_host_sysfs(base)?;
        }
        if fuse.is_some() {
            make_folder(&inside(base, Path::new(top_layer::MOUNT_POINT)))?;
        }
        rustix::process::chdir(base).during(Step::PivotRoot)?;
        rustix::process::pivot_root(".", ".").during(Step::PivotRoot)?;
        rustix::mount::unmount(".", UnmountFlags::DETACH).during(Step::PivotRoot)?;
        rustix::process::chdir("/").during(Step::PivotRoot)?;
        // A later mount may have hidden one.
        settings.required_folders.iter().try_for_each(|path| hiding::check_shown(path))?;
        for point in settings.cache_points.iter().filter(|point| !is_temporary(point)) {
            fs::create_dir_all(point)
                .during(Step::MountExtra)
                .map_err(|fault| fault.about(point.display()))?;
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let root = rustix::mount::open_tree(rustix::fs::CWD, "/", flags).during(Step::MountRoot)?;
        set_attributes(Path::new("/"), false, libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)?;
        Ok(Template {
            folders: settings.folders.clone(),
            has_devices: !settings.devices.is_empty(),
            has_containers: settings.containers,
            fuse,
            image_folders: settings.image_folders.clone(),
            linked_root: None,
            root,
            is_host_root: identity.is_host_root,
            notes: identity.notes,
            host_user: identity.host_user,
            input_owner: identity.input_owner,
        })
    }

    /// Translates a path of the node to its location under [`FOLDERS`].
    pub(crate) fn locate(&self, path: &Path) -> Result<PathBuf, Fault> {
        let outside =
            || Fault::new(Step::PathOutside, io::ErrorKind::NotFound.into()).about(path.display());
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
    pub(super) fn mount_top_layer(&self, node: &OwnedFd) -> Result<MountedLayer, Fault> {
        let unsupported = || Fault::new(Step::OpenFuse, io::ErrorKind::Unsupported.into());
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
struct Sources {
    system: Vec<(PathBuf, System)>,
    folders: Vec<Folder>,
    /// One for each of `folders`. `None` for a `Folder::Mapped`, which is already open.
    opened_folders: Vec<Option<OwnedFd>>,
    devices: Vec<PathBuf>,
}

/// A system folder as the host has it. A `Link` holds its target.
enum System {
    Link(PathBuf),
    Folder(OwnedFd),
    File(OwnedFd),
}

impl Sources {
    fn open(settings: &Settings, folders: Vec<Folder>) -> Result<Self, Fault> {
        let mut system = Vec::new();
        // resolv.conf often links outside the system folders. Actions with network need its target
        // for DNS.
        let resolver = fs::canonicalize(RESOLVER)
            .ok()
            .filter(|path| !settings.system_folders.iter().any(|folder| path.starts_with(folder)));
        for path in settings.system_folders.iter().chain(&resolver) {
            let Ok(found) = fs::symlink_metadata(path) else { continue };
            let source = if found.is_symlink() {
                System::Link(fs::read_link(path).during(Step::SystemFolder)?)
            } else if found.is_dir() {
                System::Folder(open_path(path, Step::SystemFolder)?)
            } else {
                System::File(open_path(path, Step::SystemFolder)?)
            };
            system.push((path.clone(), source));
        }
        let opened_folders = folders
            .iter()
            .map(|folder| match folder {
                Folder::Path(path) => open_path(path, Step::OpenFolder).map(Some),
                Folder::Mapped(_) => Ok(None),
            })
            .collect::<Result<_, _>>()?;
        Ok(Sources { system, folders, opened_folders, devices: settings.devices.clone() })
    }
}

/// Fills the new root at `base`.
fn populate_root(
    base: &Path,
    sources: &Sources,
    hidden: &HiddenPaths,
    is_host_root: bool,
) -> Result<(), Fault> {
    for folder in ["dev", "proc", CGROUP_ROOT, "tmp", "build", "var", "run", FOLDERS] {
        make_folder(&inside(base, Path::new(folder)))?;
    }
    for (path, source) in &sources.system {
        mount_system(&inside(base, path), source).map_err(|fault| fault.about(path.display()))?;
    }
    hiding::mount(base, hidden)?;
    // Absolute links are fine: they are followed in the finished root.
    let _ = symlink("/tmp", base.join("var/tmp"));
    devices::populate(&base.join("dev"))?;
    devices::mount_optional(base, &sources.devices)?;
    mount_accounts(base)?;
    // The kernel lets an init mount its own `/proc` only while the mount namespace has one.
    let proc = base.join("proc");
    rustix::mount::mount_bind_recursive("/proc", &proc).during(Step::MountProc)?;
    if is_host_root {
        cover_secrets(base)?;
    }
    for (index, (folder, opened)) in sources.folders.iter().zip(&sources.opened_folders).enumerate()
    {
        let target = inside(base, Path::new(FOLDERS)).join(index.to_string());
        make_folder(&target)?;
        mount_folder(folder, opened.as_ref(), &target)?;
    }
    Ok(())
}

fn mount_system(target: &Path, source: &System) -> Result<(), Fault> {
    if let Some(parent) = target.parent() {
        make_folder(parent)?;
    }
    let fd = match source {
        System::Link(to) => {
            return match symlink(to, target) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    Err(Fault::new(Step::SystemFolder, error))
                }
                _ => Ok(()),
            };
        }
        System::Folder(fd) => {
            make_folder(target)?;
            fd
        }
        System::File(fd) => {
            fs::write(target, b"").during(Step::SystemFolder)?;
            fd
        }
    };
    rustix::mount::mount_bind_recursive(descriptor_path(fd), target).during(Step::SystemFolder)?;
    set_attributes(target, true, libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)
}

fn mount_folder(folder: &Folder, opened: Option<&OwnedFd>, target: &Path) -> Result<(), Fault> {
    match (folder, opened) {
        (Folder::Mapped(tree), _) => rustix::mount::move_mount(
            tree,
            "",
            rustix::fs::CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )
        .during(Step::BindFolder)?,
        (Folder::Path(_), Some(fd)) => {
            rustix::mount::mount_bind_recursive(descriptor_path(fd), target)
                .during(Step::BindFolder)?;
        }
        (Folder::Path(path), None) => {
            return Err(
                Fault::new(Step::BindFolder, io::ErrorKind::NotFound.into()).about(path.display())
            );
        }
    }
    set_attributes(target, true, libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV)
}

fn mount_accounts(base: &Path) -> Result<(), Fault> {
    for (path, content) in ACCOUNTS {
        let target = inside(base, Path::new(path));
        if fs::symlink_metadata(&target).is_ok_and(|found| found.is_file()) {
            mount_content(content, base, &target)?;
        }
    }
    Ok(())
}

/// Puts a read-only file with `content` over the file at `target`.
fn mount_content(content: &str, base: &Path, target: &Path) -> Result<(), Fault> {
    let source = base.join("run/content");
    fs::write(&source, content).during(Step::SystemFolder)?;
    rustix::mount::mount_bind(&source, target).during(Step::SystemFolder)?;
    set_attributes(target, false, libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)?;
    // The mount keeps the inode alive.
    fs::remove_file(&source).during(Step::SystemFolder)
}

fn cover_secrets(base: &Path) -> Result<(), Fault> {
    for secret in SECRETS {
        let path = inside(base, Path::new(secret));
        match fs::metadata(&path) {
            Ok(found) if found.is_dir() => {
                // The new root's `run` serves as a cover: it holds nothing that actions may not see.
                rustix::mount::mount_bind(base.join("run"), &path).during(Step::SystemFolder)?;
                set_attributes(&path, false, libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID)?;
            }
            Ok(_) => mount_content("", base, &path)?,
            Err(_) => {}
        }
    }
    Ok(())
}

fn make_folder(path: &Path) -> Result<(), Fault> {
    fs::create_dir_all(path).during(Step::MountRoot).map_err(|fault| fault.about(path.display()))
}
