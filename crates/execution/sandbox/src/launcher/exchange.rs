//! Exchanges the exec root beneath a running command. Runs in the command's init.
//!
//! A process keeps its working directory when something is mounted over it. So the command gets a small tmpfs, the
//! *frame*, which holds the folders down to its working directory. Every other entry of these folders is a mount of
//! the same entry of the current overlay.
//!
//! The init mounts an overlay in a copy of the launcher's mount namespace, where the node's folders are, and returns
//! with detached mounts. The command cannot follow, because the init is not dumpable.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{FsPickFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use super::mounts::{NEW_ROOT, mount_exec_root};
use super::template::Template;
use crate::fault::{During, Fault, Step};
use crate::message::Order;
use crate::request::ExecRoot;
use crate::sys;

/// The most entries that the folders down to the working directory may have. Each is a mount.
pub const MAX_EXCHANGED_ENTRIES: usize = 256;

/// What a command writes into the frame is memory.
const FRAME_OPTIONS: &std::ffi::CStr = c"mode=0755,size=64m";

/// Mounts an empty frame at `point`.
pub(super) fn mount_frame(point: &Path) -> Result<(), Fault> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("tmpfs", point, "tmpfs", flags, FRAME_OPTIONS).during(Step::Attach)
}

/// The mount namespace that this process is in.
pub(super) fn mount_namespace() -> Result<OwnedFd, Fault> {
    File::open("/proc/self/ns/mnt").map(OwnedFd::from).during(Step::Namespaces)
}

/// The frame of one command.
pub(super) struct Frame {
    launchers_namespace: OwnedFd,
    own_namespace: OwnedFd,
    mount_point: PathBuf,
    working_directory: PathBuf,
    /// A detached mount of the current overlay's root.
    overlay: Option<OwnedFd>,
}

/// What an entry of the overlay becomes in the frame.
enum Entry {
    Folder(OwnedFd),
    File(OwnedFd),
    Link(PathBuf),
}

impl Frame {
    /// Shows the exec root of `order` in the frame that [`mount_frame`] has mounted in this process's namespace.
    pub(super) fn start(
        order: &Order,
        launchers_namespace: OwnedFd,
        template: &Template,
    ) -> Result<Self, Fault> {
        let mut frame = Self {
            launchers_namespace,
            own_namespace: mount_namespace()?,
            mount_point: order.mount_point.clone(),
            working_directory: order.working_directory.clone(),
            overlay: None,
        };
        frame.attach(&order.root, template)?;
        Ok(frame)
    }

    /// Shows `root` in the frame, which must be empty.
    pub(super) fn attach(&mut self, root: &ExecRoot, template: &Template) -> Result<(), Fault> {
        sys::enter(self.launchers_namespace.as_fd(), libc::CLONE_NEWNS, Step::Namespaces)?;
        let opened = self.open(root, template);
        sys::enter(self.own_namespace.as_fd(), libc::CLONE_NEWNS, Step::Namespaces)?;
        let (overlay, entries) = opened?;
        self.overlay = Some(overlay);
        fs::create_dir_all(self.mount_point.join(&self.working_directory)).during(Step::Attach)?;
        entries.into_iter().try_for_each(|(path, entry)| {
            let placed = entry.place(&self.mount_point.join(&path));
            placed.during(Step::Attach).map_err(|fault| fault.about(path.display()))
        })
    }

    /// Makes the current overlay read-only, also for descriptors that the command keeps, and empties the frame.
    ///
    /// Fails with `EBUSY` if the command has a file of the overlay open for writing.
    pub(super) fn detach(&mut self) -> Result<(), Fault> {
        if let Some(overlay) = self.overlay.take() {
            make_read_only(&overlay).during(Step::Freeze)?;
        }
        for path in self.entries(&self.mount_point).during(Step::Detach)? {
            let path = self.mount_point.join(path);
            // Fails for what the command itself has created.
            let _ = rustix::mount::unmount(&path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
            crate::remove_tree(&path).during(Step::Detach)?;
        }
        Ok(())
    }

    /// Mounts `root` in a new mount namespace. Returns detached mounts of it and of its entries.
    fn open(
        &self,
        root: &ExecRoot,
        template: &Template,
    ) -> Result<(OwnedFd, Vec<(PathBuf, Entry)>), Fault> {
        sys::unshare(libc::CLONE_NEWNS, Step::Namespaces)?;
        let point = Path::new(NEW_ROOT);
        mount_exec_root(root, template, point)?;
        let paths = self.entries(point).during(Step::Attach)?;
        if paths.len() > MAX_EXCHANGED_ENTRIES {
            return Err(Fault::new(Step::Attach, io::ErrorKind::ArgumentListTooLong.into()));
        }
        let open = |path: PathBuf| Entry::open(&point.join(&path)).map(|entry| (path, entry));
        let entries = paths.into_iter().map(open).collect::<io::Result<_>>();
        Ok((clone_mount(point).during(Step::Attach)?, entries.during(Step::Attach)?))
    }

    /// The entries of the folders from `root` down to the working directory, without these folders. Relative to `root`.
    fn entries(&self, root: &Path) -> io::Result<Vec<PathBuf>> {
        let mut folders: Vec<_> = self.working_directory.ancestors().collect();
        folders.reverse();
        let mut entries = Vec::new();
        for folder in &folders {
            let path = root.join(folder);
            // A symlink could lead to the node's folders.
            if !fs::symlink_metadata(&path)?.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            for entry in fs::read_dir(path)? {
                entries.push(folder.join(entry?.file_name()));
            }
        }
        entries.retain(|path| !folders.contains(&path.as_path()));
        Ok(entries)
    }
}

impl Entry {
    fn open(path: &Path) -> io::Result<Self> {
        let kind = fs::symlink_metadata(path)?.file_type();
        if kind.is_symlink() {
            fs::read_link(path).map(Self::Link)
        } else {
            clone_mount(path).map(if kind.is_dir() { Self::Folder } else { Self::File })
        }
    }

    fn place(self, path: &Path) -> io::Result<()> {
        let mount = match self {
            Self::Link(target) => return std::os::unix::fs::symlink(target, path),
            Self::Folder(mount) => fs::create_dir(path).map(|()| mount)?,
            Self::File(mount) => File::create_new(path).map(|_| mount)?,
        };
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        Ok(rustix::mount::move_mount(mount, "", CWD, path, flags)?)
    }
}

fn clone_mount(path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(rustix::mount::open_tree(CWD, path, flags)?)
}

/// Changes the file system rather than one mount, so copies in the command's own namespaces are read-only too.
fn make_read_only(mount: &OwnedFd) -> rustix::io::Result<()> {
    let flags = FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC;
    let context = rustix::mount::fspick(mount, "", flags)?;
    rustix::mount::fsconfig_set_flag(&context, "ro")?;
    rustix::mount::fsconfig_reconfigure(&context)
}
