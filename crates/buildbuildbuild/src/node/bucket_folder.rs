//! Keeps a node from using the folder that a missing mount leaves, whether it is empty or another
//! node has started a bucket in it.
//!
//! A file in `--cache_dir` names the bucket that the node last used. Its content is a stored
//! format: the absolute path of the folder, and one of the names in its `v1/meta/id`, each followed
//! by a newline.

use std::{
    ffi::OsString,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use bbb_bucket::{BucketLocation, bucket_names};
use bbb_flags::Settings;

const FILE: &str = "bucket_folder";

/// Writes nothing.
///
/// # Errors
/// If the folder of `--bucket` lacks the bucket that it had at the last start.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    let Some(folder) = folder(settings) else { return Ok(()) };
    check_folder(&settings.cache_dir, folder)
}

/// Call this once the bucket and the disk are open. A failure is only logged, because a full disk
/// must not keep a node from starting.
pub(super) fn remember(settings: &Settings) {
    let Some(folder) = folder(settings) else { return };
    let write = |names: Vec<OsString>| {
        let Some(name) = names.first() else { return Ok(()) };
        let content = [&first_line(folder), name.as_bytes(), b"\n"].concat();
        bbb_disk::write_durably(&settings.cache_dir.join(FILE), &content)
    };
    if let Err(error) = bucket_names(folder).and_then(write) {
        tracing::info!(%error, "Failed to record the bucket's folder; the next start cannot notice a missing mount");
    }
}

fn check_folder(cache_dir: &Path, folder: &Path) -> anyhow::Result<()> {
    let file = cache_dir.join(FILE);
    let content = fs::read(&file).unwrap_or_default();
    let Some(last_name) = content.strip_prefix(&*first_line(folder)) else { return Ok(()) };
    let flag = format!("--bucket={}", folder.display());
    let names = bucket_names(folder).with_context(|| format!("{flag} cannot be used"))?;
    ensure!(
        names.iter().any(|name| name.as_bytes() == last_name.trim_ascii_end()),
        "{flag} had a bucket at the last start, and has {} now; mount it. To use the folder as it is, delete {}",
        if names.is_empty() { "none" } else { "another" },
        file.display()
    );
    Ok(())
}

fn folder(settings: &Settings) -> Option<&Path> {
    match &settings.bucket.as_ref()?.location {
        BucketLocation::Folder(folder) => Some(folder),
        _ => None,
    }
}

fn first_line(folder: &Path) -> Vec<u8> {
    // Drops a final slash.
    let folder: PathBuf = folder.components().collect();
    [folder.as_os_str().as_bytes(), b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_sample_demands_a_bucket_in_its_folder_only() {
        let disk = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/bucket-folder-1");
        let passes = |folder: &str| check_folder(Path::new(disk), Path::new(folder)).is_ok();
        let folders = ["/nonexistent/builds", "/nonexistent/builds/", "/nonexistent/other"];
        assert_eq!(folders.map(passes), [false, false, true]);
    }
}
