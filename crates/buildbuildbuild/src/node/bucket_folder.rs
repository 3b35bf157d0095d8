//! Keeps a node from starting a new bucket in the empty folder that a missing mount leaves.
//!
//! A file in `--cache_dir` names the folder in which the node last found a bucket. Its content is a
//! stored format: the absolute path, and a newline.

use std::{
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use bbb_bucket::{BucketLocation, holds_bucket};

use crate::flags::Settings;

const FILE: &str = "bucket_folder";

/// Writes nothing.
///
/// # Errors
/// If the folder of `--bucket` had a bucket at the last start, and has none now.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    let Some(folder) = folder(settings) else { return Ok(()) };
    check_folder(&settings.cache_dir, folder)
}

/// Call this once the bucket and the disk are open. A failure is only logged, because a full disk
/// must not keep a node from starting.
pub(super) fn remember(settings: &Settings) {
    let file = settings.cache_dir.join(FILE);
    if let Some(folder) = folder(settings)
        && !is_remembered(&file, folder)
        && let Err(error) = bbb_disk::write_durably(&file, &line(folder))
    {
        tracing::info!(%error, "Failed to record the bucket's folder; the next start cannot notice a missing mount");
    }
}

fn check_folder(cache_dir: &Path, folder: &Path) -> anyhow::Result<()> {
    let file = cache_dir.join(FILE);
    let flag = format!("--bucket={}", folder.display());
    ensure!(
        !is_remembered(&file, folder)
            || holds_bucket(folder).with_context(|| format!("{flag} cannot be used"))?,
        "{flag} had a bucket at the last start, and has none now; mount it. To start a new, empty bucket there, delete {}",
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

fn is_remembered(file: &Path, folder: &Path) -> bool {
    fs::read(file).is_ok_and(|content| content == line(folder))
}

fn line(folder: &Path) -> Vec<u8> {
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
