//! The default of `--cache_size`: half of the space that was free at the first start, which a file
//! in `--cache_dir` records, and half of what the file system has gained since.

use std::{fs, io, path::Path};

/// The file in the cache folder that records half of the free space at first start.
const CACHE_SIZE_FILE: &str = "default_cache_size";
/// The file that records the size of the file system at that time.
const FILE_SYSTEM_SIZE_FILE: &str = "file_system_size";

/// The default cache size. `cache_dir` need not exist.
///
/// # Errors
/// If the free space cannot be determined.
pub(crate) fn default_bytes(cache_dir: &Path) -> io::Result<u64> {
    let recorded = |name| fs::read_to_string(cache_dir.join(name)).ok()?.trim().parse::<u64>().ok();
    let Some(bytes) = recorded(CACHE_SIZE_FILE) else { return Ok(free_bytes(cache_dir)? / 2) };
    let total = total_bytes(cache_dir)?;
    Ok(bytes + total.saturating_sub(recorded(FILE_SYSTEM_SIZE_FILE).unwrap_or(total)) / 2)
}

/// At the first start, records half of the free space as the default of `--cache_size`, whatever
/// the flag says now. Measured later, the default would shrink as the cache fills.
///
/// # Errors
/// When the free space cannot be determined or the file cannot be written.
pub fn remember_default_cache_size(cache_dir: &Path) -> io::Result<()> {
    remember_cache_size(cache_dir, default_bytes(cache_dir)?)
}

/// Records `bytes` as the default, unless one is recorded. The folder must exist and belong to this
/// node.
///
/// # Errors
/// When the file cannot be written.
pub(super) fn remember_cache_size(cache_dir: &Path, bytes: u64) -> io::Result<()> {
    let path = cache_dir.join(CACHE_SIZE_FILE);
    let total_path = cache_dir.join(FILE_SYSTEM_SIZE_FILE);
    if !path.exists() || !total_path.exists() {
        // A full disk must not keep a node from starting whose cache lacks only this file.
        let _ = fs::write(total_path, format!("{}\n", total_bytes(cache_dir)?));
    }
    if path.exists() { Ok(()) } else { fs::write(path, format!("{bytes}\n")) }
}

/// The available space on the file system of `path`, which need not exist.
///
/// # Errors
/// If `statvfs` fails on its nearest existing ancestor.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let stat = rustix::fs::statvfs(existing)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn total_bytes(folder: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(folder)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_size_is_that_of_the_first_start_until_the_disk_grows() {
        let root = tempfile::tempdir().unwrap();
        let later = root.path().join("not/there/yet");
        let half = default_bytes(&later).unwrap();
        assert!(half > 0);
        remember_cache_size(root.path(), 12_345).unwrap();
        remember_cache_size(root.path(), 99).unwrap();
        assert_eq!(default_bytes(root.path()).unwrap(), 12_345);
        let smaller = total_bytes(root.path()).unwrap() - 2000;
        fs::write(root.path().join(FILE_SYSTEM_SIZE_FILE), smaller.to_string()).unwrap();
        remember_default_cache_size(root.path()).unwrap();
        assert_eq!(default_bytes(root.path()).unwrap(), 13_345);
    }
}
