//! Notices when a command does something that works differently in an overlay.
//!
//! The kernel tells only the command that it has refused a rename, and the command may go on and
//! exit with 0. So `call_watch` pauses each rename and link until the init has looked at it.
//! Every call then proceeds unchanged.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::{ffi::OsStrExt as _, fs::FileExt as _};
use std::path::{Path, PathBuf};

use libc::seccomp_notif;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::mount_paths::descriptor_path;
use super::syscalls::Watched;
use crate::message::LaunchRequest;
use crate::{DEFAULT_MOUNT_POINT, OverlayEffect};

/// What the paused calls of one command have done to its overlay.
pub(super) struct OverlayWatch {
    upper: OwnedFd,
    mount_point: PathBuf,
    device: u64,
    pub(super) first_effect: Option<OverlayEffect>,
}

impl OverlayWatch {
    /// Call this once the exec root is mounted.
    pub(super) fn new(launch: &LaunchRequest, upper: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            device: rustix::fs::stat(&launch.mount_point)?.st_dev,
            upper,
            mount_point: launch.mount_point.clone(),
            first_effect: None,
        })
    }

    pub(super) fn note(&mut self, effect: Option<OverlayEffect>) {
        self.first_effect = self.first_effect.or(effect);
    }

    pub(super) fn effect(
        &self,
        kind: Watched,
        call: &seccomp_notif,
    ) -> io::Result<Option<OverlayEffect>> {
        let [first, second, third, fourth, flags, _] = call.data.args;
        let path_at = |directory: u64, address| PathArgument {
            thread: call.pid,
            directory: directory as i32,
            address,
            follows_symlink: false,
        };
        let path = |address| path_at(libc::AT_FDCWD as u64, address);
        match kind {
            Watched::Ioctl | Watched::Fcntl => Ok(None),
            Watched::Start32Bit => Ok(Some(OverlayEffect::WideInodes)),
            Watched::Link => self.effect_of_link(path(first)),
            Watched::LinkAt => {
                let follows_symlink = flags as i32 & libc::AT_SYMLINK_FOLLOW != 0;
                self.effect_of_link(PathArgument { follows_symlink, ..path_at(first, second) })
            }
            Watched::Rename => self.effect_of_rename(path(first)),
            Watched::RenameAt2 if flags as u32 & libc::RENAME_EXCHANGE != 0 => {
                let of_source = self.effect_of_rename(path_at(first, second))?;
                let of_target = self.effect_of_rename(path_at(third, fourth))?;
                Ok(of_source.or(of_target))
            }
            Watched::RenameAt | Watched::RenameAt2 => self.effect_of_rename(path_at(first, second)),
        }
    }

    /// A link to a file of a lower layer gets another inode number.
    fn effect_of_link(&self, source: PathArgument) -> io::Result<Option<OverlayEffect>> {
        Ok(self.lower_type(source)?.map(|_| OverlayEffect::Link))
    }

    /// The kernel refuses to rename a directory of a lower layer.
    fn effect_of_rename(&self, source: PathArgument) -> io::Result<Option<OverlayEffect>> {
        let is_refused = self.lower_type(source)? == Some(FileType::Directory);
        Ok(is_refused.then_some(OverlayEffect::Rename))
    }

    /// The type of what `argument` names, if that comes from a lower layer. The overlay then shows
    /// it with that layer's inode number, even if the upper layer has a copy.
    fn lower_type(&self, argument: PathArgument) -> io::Result<Option<FileType>> {
        let Some(entry) = argument.open()? else { return Ok(None) };
        let shown = rustix::fs::fstat(&entry)?;
        if shown.st_dev != self.device || shown.st_nlink == 0 {
            return Ok(None);
        }
        let path = fs::read_link(descriptor_path(&entry))?;
        let is_own = [&self.mount_point, Path::new(DEFAULT_MOUNT_POINT)]
            .into_iter()
            .filter_map(|root| path.strip_prefix(root).ok())
            .filter_map(|path| {
                rustix::fs::statat(&self.upper, path, AtFlags::SYMLINK_NOFOLLOW).ok()
            })
            .any(|upper| upper.st_ino == shown.st_ino);
        Ok((!is_own).then(|| FileType::from_raw_mode(shown.st_mode)))
    }
}

/// A path that a paused call has as its argument.
#[derive(Clone, Copy)]
struct PathArgument {
    thread: u32,
    /// The thread's descriptor from which a relative path starts, or `AT_FDCWD`.
    directory: i32,
    /// Where the path is in the thread's memory.
    address: u64,
    /// Whether the call follows a symlink at the path's end.
    follows_symlink: bool,
}

impl PathArgument {
    /// Opens what the path names. `None` if the thread's own call will fail too.
    fn open(self) -> io::Result<Option<OwnedFd>> {
        let proc = PathBuf::from(format!("/proc/{}", self.thread));
        let mut bytes = [0; libc::PATH_MAX as usize];
        let length = File::open(proc.join("mem"))?.read_at(&mut bytes, self.address)?;
        let name = CStr::from_bytes_until_nul(&bytes[..length]).map_err(io::Error::other)?;
        let name = Path::new(OsStr::from_bytes(name.to_bytes()));
        let open_in_proc =
            |link: &Path| rustix::fs::open(proc.join(link), OFlags::PATH, Mode::empty());
        // That is how a file of `O_TMPFILE` gets its name.
        if let Some(number) =
            name.file_name().filter(|_| name.parent() == Some("/proc/self/fd".as_ref()))
        {
            return Ok(Some(open_in_proc(&Path::new("fd").join(number))?));
        }
        let (start, scope) = match self.directory {
            _ if name.is_absolute() => ("root".into(), ResolveFlags::IN_ROOT),
            libc::AT_FDCWD => ("cwd".into(), ResolveFlags::empty()),
            directory => (format!("fd/{directory}"), ResolveFlags::empty()),
        };
        let start = open_in_proc(start.as_ref())?;
        if name.as_os_str().is_empty() {
            return Ok(Some(start));
        }
        self.resolve(&start, name, scope)
    }

    fn resolve(
        self,
        start: &OwnedFd,
        name: &Path,
        scope: ResolveFlags,
    ) -> io::Result<Option<OwnedFd>> {
        let at_end = if self.follows_symlink { OFlags::empty() } else { OFlags::NOFOLLOW };
        let open = |links| {
            rustix::fs::openat2(start, name, OFlags::PATH | at_end, Mode::empty(), scope | links)
        };
        match open(ResolveFlags::NO_SYMLINKS) {
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            // A symlink may lead to `/proc/self`, which is another process here. That gives an
            // error.
            found => Ok(Some(found.or_else(|_| open(ResolveFlags::NO_MAGICLINKS))?)),
        }
    }
}
