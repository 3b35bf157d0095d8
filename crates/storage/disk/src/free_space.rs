//! Queries the file system's free bytes and inodes, and deletes entries at startup if it is too
//! full for the node to start.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use super::{
    index::size_on_disk,
    layout::{ENTRY_FOLDERS, Layout},
};

/// The free bytes that a node needs for the folders and small files that it creates at start.
const FREE_BYTES_TO_START: u64 = 1 << 20;

/// The number of inodes that the store keeps free, capped at a quarter of the file system's inodes.
const SPARE_INODES: u64 = 256;

/// Whether fewer than [`SPARE_INODES`] are free. Some file systems have no limit, and report none
/// at all.
pub(super) fn lacks_inodes(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_favail < SPARE_INODES.min(stat.f_files / 4))
}

/// Zero if the file system has run out of inodes or does not answer.
pub(super) fn free_bytes(dir: &Path) -> u64 {
    let stat = rustix::fs::statvfs(dir).ok();
    let usable = stat.filter(|stat| stat.f_files == 0 || stat.f_favail > 0);
    usable.map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Removes a few entries if the file system is full. They are arbitrary, because the
/// LRU order is not loaded yet.
pub(super) fn free_space_for_start(layout: &Layout) {
    let root = layout.root();
    // Some file systems report no sizes at all.
    if !rustix::fs::statvfs(root).is_ok_and(|stat| stat.f_blocks > 0) {
        return;
    }
    let wanted_bytes = FREE_BYTES_TO_START.saturating_sub(free_bytes(root));
    let mut freed_bytes = 0;
    for folder in ENTRY_FOLDERS.iter().rev() {
        freed_bytes += remove_files(&root.join(folder), wanted_bytes.saturating_sub(freed_bytes));
    }
    if freed_bytes > 0 {
        tracing::warn!(
            id = "file_system_full",
            freed_bytes,
            "The file system is full; evicted blobs in order to start. Free space or lower --cache_size"
        );
    }
}

/// Removes about `wanted_bytes` of files, and more while inodes are short. Returns how much that
/// freed.
fn remove_files(folder: &Path, wanted_bytes: u64) -> u64 {
    let mut freed_bytes = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().map_while(Result::ok) {
        if freed_bytes >= wanted_bytes && !lacks_inodes(folder) {
            break;
        }
        let Ok(metadata) = entry.metadata() else { continue };
        // Removing a file that has other links, such as a pending write-back, would free nothing.
        if metadata.is_dir() {
            freed_bytes += remove_files(&entry.path(), wanted_bytes.saturating_sub(freed_bytes));
            // Fails unless the folder is empty now.
            let _ = fs::remove_dir(entry.path());
        } else if metadata.nlink() == 1 && fs::remove_file(entry.path()).is_ok() {
            freed_bytes += size_on_disk(metadata.len());
        }
    }
    freed_bytes
}
