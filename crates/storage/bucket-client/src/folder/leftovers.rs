//! A background task for `file://` buckets: removes the partial uploads of killed nodes, and empty
//! folders.
//!
//! `object_store` writes to `KEY#NUMBER` and renames that file at the end. Its listings hide such
//! files, and empty folders too, so garbage collection never sees either. Each build and each node
//! leaves an empty folder behind.

use std::{
    fs::{self, DirEntry},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_lifecycle::Stop;
use tokio::time;

/// A partial upload or an empty folder that has not changed for this long is abandoned. Younger
/// ones may belong to a running node.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// The time between sweeps, each of which reads every directory of the bucket.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Sweeps at startup, again when the uploads of this node's previous process count as abandoned,
/// and then daily.
pub(super) async fn run(folders: Vec<PathBuf>, stop: Stop) {
    let mut pause = ABANDONED_AFTER;
    while !stop.is_requested() {
        let sweeping = bbb_sync::spawn_blocking({
            let folders = folders.clone();
            let stop = stop.clone();
            move || folders.iter().map(|folder| sweep(folder, &stop)).sum::<u64>()
        });
        if let Ok(files @ 1..) = sweeping.await {
            tracing::info!(files, "Removed abandoned partial uploads from a folder of objects");
        }
        stop.until_requested(time::sleep(pause)).await;
        pause = INTERVAL;
    }
}

/// Returns how many files it removed. Skips entries that fail, and follows no links.
fn sweep(folder: &Path, stop: &Stop) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().map_while(Result::ok);
    let visit = |entry: DirEntry| {
        sweep_entry(&entry, stop).unwrap_or_else(|error| {
            tracing::debug!(path = %entry.path().display(), %error, "Failed to remove a partial upload");
            0
        })
    };
    entries.take_while(|_| !stop.is_requested()).map(visit).sum()
}

fn sweep_entry(entry: &DirEntry, stop: &Stop) -> io::Result<u64> {
    if entry.file_type()?.is_dir() {
        // The age is read first, because removing a child changes it.
        let is_old = is_old(entry)?;
        let removed = sweep(&entry.path(), stop);
        if is_old {
            // A writer that finds its folder gone creates it again.
            let _fails_unless_empty = fs::remove_dir(entry.path());
        }
        return Ok(removed);
    }
    let name = entry.file_name();
    let suffix = name.to_str().and_then(|name| name.split_once('#'));
    let is_partial = suffix.is_some_and(|(_, number)| number.parse::<u64>().is_ok());
    if !is_partial || !is_old(entry)? {
        return Ok(0);
    }
    fs::remove_file(entry.path()).map(|()| 1)
}

fn is_old(entry: &DirEntry) -> io::Result<bool> {
    Ok(entry.metadata()?.modified()?.elapsed().unwrap_or_default() >= ABANDONED_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removes_only_the_folders_that_are_old_and_empty() {
        let root = tempfile::tempdir().unwrap();
        let [outer, inner, used, new] = ["a", "a/b", "used", "new"].map(|it| root.path().join(it));
        for folder in [&inner, &used, &new] {
            fs::create_dir_all(folder).unwrap();
        }
        fs::write(used.join("object"), "").unwrap();
        for folder in [&outer, &inner, &used] {
            fs::File::open(folder).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let tasks = bbb_lifecycle::TaskGroup::new("test");
        sweep(root.path(), &tasks.stop());
        assert_eq!([outer, used, new].map(|it| it.exists()), [false, true, true]);
    }
}
