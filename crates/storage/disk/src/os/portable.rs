//! POSIX fallbacks for the system calls in `linux.rs`, used on macOS. Optional fast paths report
//! that they are unsupported, which callers already handle for old kernels and simple file systems.

use std::{
    collections::HashMap,
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Mutex,
};

use bbb_digest::Digest;
use bbb_sync::lock;
use rustix::io::Errno;

/// POSIX has no separate error number for corrupt metadata.
pub(crate) const CORRUPT_METADATA: Errno = Errno::IO;

/// macOS sets this attribute on the files that some programs create, and does not let it be
/// removed.
const SYSTEM_ATTRIBUTE: &[u8] = b"com.apple.provenance";

pub(crate) fn create_unnamed(_: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn link(_: &File, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn allocate(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

/// Always false, because POSIX has no read that bypasses the page cache. The store therefore drops
/// a blob that may not have reached the device.
pub(crate) fn matches_digest_on_device(_: &File, _: Digest) -> io::Result<bool> {
    Ok(false)
}

pub(crate) fn reflink(_: &File, _: &File) -> bool {
    false
}

pub(crate) fn open_cached(_: &Path) -> Option<File> {
    None
}

pub(crate) fn read_cached(_: &File, _: &mut [u8]) -> Option<usize> {
    None
}

/// Whether an action may have set the extended attribute `name`.
pub(crate) fn is_owners_attribute(name: &[u8]) -> bool {
    !name.is_empty() && name != SYSTEM_ATTRIBUTE
}

/// `sync` need not wait and reports no error, so this also syncs each of the `unconfirmed` files:
/// the blobs written since the last sync.
pub(crate) fn sync_file_system(
    file: &File,
    unconfirmed: impl FnOnce() -> Vec<PathBuf>,
) -> io::Result<()> {
    rustix::fs::sync();
    for path in unconfirmed() {
        match crate::file::open(&path) {
            // The blob was evicted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Not `sync_all`, which flushes the device's cache each time on macOS.
            blob => rustix::fs::fsync(blob?)?,
        }
    }
    file.sync_all()
}

/// Detects deletions without inotify, by comparing each sentinel's inode number with the recorded
/// one. A sentinel is a path that any tmp cleaner would delete. The contents of folders cannot be
/// watched.
#[derive(Debug)]
pub(crate) struct Watcher(Mutex<HashMap<PathBuf, u64>>);

impl Watcher {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(crate) fn max_watches() -> usize {
        0
    }

    pub(crate) fn take_deletions(&self) -> u64 {
        let mut sentinels = lock(&self.0);
        let before = sentinels.len();
        sentinels.retain(|path, known| inode(path) == Some(*known));
        (before - sentinels.len()) as u64
    }

    pub(crate) fn watch_sentinel(&self, path: &Path) {
        if let Some(inode) = inode(path) {
            lock(&self.0).entry(path.to_owned()).or_insert(inode);
        }
    }

    pub(crate) fn watch_folder(&self, _: &Path, _: bool) -> Option<i32> {
        None
    }

    pub(crate) fn unwatch(&self, _: i32) {}
}

fn inode(path: &Path) -> Option<u64> {
    path.symlink_metadata().ok().map(|found| found.ino())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn counts_each_deletion_of_a_sentinel_once_and_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let sentinel = folder.path().join("sentinel");
        let watcher = Watcher::new();
        for _ in 0..2 {
            fs::write(&sentinel, "").unwrap();
            watcher.watch_sentinel(&sentinel);
            assert_eq!(watcher.take_deletions(), 0);
            fs::remove_file(&sentinel).unwrap();
            assert_eq!([watcher.take_deletions(), watcher.take_deletions()], [1, 0]);
        }
    }

    #[test]
    fn a_sync_fails_if_a_blob_cannot_be_synced_unless_it_is_gone() {
        let folder = tempfile::tempdir().unwrap();
        let [mark, gone, link] = ["mark", "gone", "link"].map(|name| folder.path().join(name));
        let file = File::create(&mark).unwrap();
        symlink("mark", &link).unwrap();
        sync_file_system(&file, || vec![mark, gone]).unwrap();
        assert!(sync_file_system(&file, || vec![link]).is_err());
    }
}
