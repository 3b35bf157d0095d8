//! The store's Linux-only system calls: `O_TMPFILE`, `fallocate`, reflinks, direct and non-blocking
//! reads, `syncfs` and inotify. `portable.rs` has the fallbacks.

use std::{
    fs::{self, File},
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use bbb_digest::Digest;
use rustix::{
    fs::{
        Advice, AtFlags, CWD, FallocateFlags, Mode, OFlags, ResolveFlags,
        inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    },
    io::{Errno, ReadWriteFlags},
};

use crate::file::matches_digest;

/// The error of a file system that finds its own metadata corrupt.
pub(crate) const CORRUPT_METADATA: Errno = Errno::UCLEAN;

/// The extended attributes that the owner of a file can set. Labels of security modules are not
/// among them.
const REMOVED_PREFIXES: [&[u8]; 4] =
    [b"user.", b"trusted.", b"system.posix_acl_access", b"security.capability"];

/// Holds many events, and at least one with the longest name.
const EVENT_BUFFER_BYTES: usize = 4096;

/// Creates a file without a name, in the folder of `beside`.
pub(crate) fn create_unnamed(beside: &Path) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let folder = beside.parent().unwrap_or(beside);
    Ok(rustix::fs::open(folder, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Links a file from [`create_unnamed`] at `to`.
pub(crate) fn link(file: &File, to: &Path) -> io::Result<()> {
    Ok(rustix::fs::linkat(file, "", CWD, to, AtFlags::EMPTY_PATH)?)
}

/// Preallocates a file's blocks, so that its writes cannot run out of space. Does nothing on file
/// systems without `fallocate`.
pub(crate) fn allocate(file: &File, size_bytes: u64) -> io::Result<()> {
    if size_bytes == 0 {
        return Ok(());
    }
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, size_bytes) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) | Ok(()) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Like [`matches_digest`], but bypasses the page cache, which keeps the right bytes for a while
/// after a failed write-out.
pub(crate) fn matches_digest_on_device(file: &File, digest: Digest) -> io::Result<bool> {
    let direct = rustix::fs::fcntl_setfl(file, OFlags::DIRECT).map_err(io::Error::from);
    if let Ok(is_right) = direct.and_then(|()| matches_digest(file, digest)) {
        return Ok(is_right);
    }
    // Not every file system has direct I/O.
    rustix::fs::fcntl_setfl(file, OFlags::empty())?;
    if file.sync_data().is_err() {
        return Ok(false);
    }
    rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?;
    matches_digest(file, digest)
}

/// Makes the empty file `to` share the blocks of `from`. Returns whether the file system can do
/// that.
pub(crate) fn reflink(from: &File, to: &File) -> bool {
    rustix::fs::ioctl_ficlone(to, from).is_ok()
}

/// Opens a file if that needs nothing but the kernel's caches.
pub(crate) fn open_cached(path: &Path) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED).ok().map(File::from)
}

/// Reads the start of a file as far as it is in the page cache.
pub(crate) fn read_cached(file: &File, bytes: &mut [u8]) -> Option<usize> {
    rustix::io::preadv2(file, &mut [IoSliceMut::new(bytes)], 0, ReadWriteFlags::NOWAIT).ok()
}

/// Whether an action may have set the extended attribute `name`.
pub(crate) fn is_owners_attribute(name: &[u8]) -> bool {
    REMOVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Writes the file system of `file` to its device. Fails if any write was lost. Only the portable
/// version needs the list of unsynced files.
pub(crate) fn sync_file_system(
    file: &File,
    _unconfirmed: impl FnOnce() -> Vec<PathBuf>,
) -> io::Result<()> {
    rustix::fs::syncfs(file)?;
    // `syncfs` succeeds without writing on a file system that an error has shut down or made
    // read-only. `fsync` reports that, and flushes the device's cache after the last metadata
    // block.
    file.sync_all()
}

/// Detects deletions with inotify. Holds `None`, and detects nothing, if no inotify instance could
/// be created.
#[derive(Debug)]
pub(crate) struct Watcher(Option<OwnedFd>);

impl Watcher {
    pub(crate) fn new() -> Self {
        Self(inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok())
    }

    /// How many folders all processes of this user may watch.
    pub(crate) fn max_watches() -> usize {
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").unwrap_or_default();
        limit.trim().parse().unwrap_or(0)
    }

    /// Counts the deletions since the last call.
    pub(crate) fn take_deletions(&self) -> u64 {
        let Some(inotify) = &self.0 else { return 0 };
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        let mut count = 0;
        while let Ok(event) = events.next() {
            count += u64::from(!event.events().contains(ReadFlags::IGNORED));
        }
        count
    }

    /// Watches a path whose own deletion reveals a tmp cleaner.
    pub(crate) fn watch_sentinel(&self, path: &Path) {
        self.watch(path, WatchFlags::DELETE_SELF);
    }

    /// Watches for entries that leave `folder`, and for its own move unless `may_move`. Returns the
    /// watch descriptor, or `None` on failure.
    pub(crate) fn watch_folder(&self, folder: &Path, may_move: bool) -> Option<i32> {
        let own_move = if may_move { WatchFlags::empty() } else { WatchFlags::MOVE_SELF };
        self.watch(folder, WatchFlags::DELETE | WatchFlags::MOVED_FROM | own_move)
    }

    pub(crate) fn unwatch(&self, watch: i32) {
        if let Some(inotify) = &self.0 {
            // The watch of a deleted folder has ended already.
            let _ = inotify::remove_watch(inotify, watch);
        }
    }

    fn watch(&self, path: &Path, events: WatchFlags) -> Option<i32> {
        inotify::add_watch(self.0.as_ref()?, path, events | WatchFlags::DONT_FOLLOW).ok()
    }
}
