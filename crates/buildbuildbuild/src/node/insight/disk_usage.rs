//! Counts the build history on the local disk against `--cache_size`, and deletes the oldest builds
//! and rows when they exceed their share.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bbb_disk::{ExternalEntries, Reservation};
use bbb_lifecycle::TaskGroup;

const MIN_PAUSE: Duration = Duration::from_secs(10);

/// The pause after a scan is at least this many times as long as the scan.
const PAUSE_PER_SCAN: u32 = 200;

const BLOCK_BYTES: u64 = 4096;

/// `object_store` writes to `NAME#NUMBER` first. Such a file of this age was left by a killed node.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(super) struct DiskUsage {
    /// The folder whose whole size is reserved in the disk store.
    pub(super) folder: PathBuf,
    /// The rows and events within it, on a node without a bucket.
    pub(super) objects: PathBuf,
    /// The limit of `objects`.
    pub(super) max_bytes: u64,
}

impl DiskUsage {
    pub(super) fn spawn(self, disk: Arc<dyn ExternalEntries>, tasks: &TaskGroup) {
        tasks.spawn_until_stop("insight disk usage", async move { self.run(disk).await });
    }

    async fn run(self, disk: Arc<dyn ExternalEntries>) {
        let mut reservation = None;
        loop {
            let reserved = reservation.as_ref().map_or(0, Reservation::bytes);
            let started = Instant::now();
            let usage = self.clone();
            let bytes = bbb_sync::spawn_blocking(move || usage.trim()).await.unwrap_or(reserved);
            let pause = MIN_PAUSE.max(started.elapsed() * PAUSE_PER_SCAN);
            // If the store has no space now, the next scan tries again.
            match &mut reservation {
                Some(existing) if bytes > reserved => _ = existing.grow(bytes - reserved).await,
                Some(existing) => existing.release(reserved - bytes),
                None if bytes > 0 => reservation = disk.reserve(bytes).await.ok(),
                None => {}
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Deletes the oldest events and rows beyond the limit, and returns the size of the folder
    /// afterwards. Events and rows are each entitled to half of the limit.
    fn trim(&self) -> u64 {
        let bytes = size(&self.folder);
        if bytes <= self.max_bytes {
            return bytes;
        }
        // `inv` has a folder of events for each build. Rows are in `tables`, by day, and the newest
        // ones in `journal`.
        let mut builds: Vec<_> = children(&self.objects.join("inv")).collect();
        builds.sort_by_cached_key(|folder| modified(folder));
        let mut rows: Vec<_> =
            children(&self.objects.join("tables")).flat_map(|table| children(&table)).collect();
        rows.sort_by(|day, other| day.file_name().cmp(&other.file_name()));
        let mut segments: Vec<_> = children(&self.objects.join("journal")).collect();
        segments.sort();
        rows.extend(segments);
        let row_bytes: u64 = rows.iter().map(|path| size(path)).sum();
        let event_bytes =
            delete_oldest(&builds, self.max_bytes - row_bytes.min(self.max_bytes / 2));
        delete_oldest(&rows, self.max_bytes - event_bytes);
        size(&self.folder)
    }
}

/// Deletes `paths` from the first until the rest fits, and any that is too large by itself. Returns
/// the size of the rest.
fn delete_oldest(paths: &[PathBuf], max_bytes: u64) -> u64 {
    let mut bytes = 0;
    let mut retained_bytes = 0;
    let mut is_full = false;
    for path in paths.iter().rev() {
        let size = size(path);
        bytes += size;
        is_full |= size <= max_bytes && retained_bytes + size > max_bytes;
        if size <= max_bytes && !is_full {
            retained_bytes += size;
        } else if let Err(error) = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)) {
            tracing::debug!(path = %path.display(), %error, "Failed to delete recorded data");
        }
    }
    if bytes > retained_bytes {
        tracing::info!(
            bytes = bytes - retained_bytes,
            "Deleted the oldest recorded builds to stay within --cache_size"
        );
    }
    retained_bytes
}

/// The size of a file or of the files in a folder. Deletes abandoned uploads on the way.
fn size(path: &Path) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else { return 0 };
    if metadata.is_dir() {
        return children(path).map(|child| size(&child)).sum();
    }
    let is_abandoned = path.file_name().is_some_and(|name| name.as_encoded_bytes().contains(&b'#'))
        && modified(path).and_then(|time| time.elapsed().ok()) > Some(ABANDONED_AFTER);
    if is_abandoned && fs::remove_file(path).is_ok() {
        return 0;
    }
    metadata.len().next_multiple_of(BLOCK_BYTES)
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

fn children(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().map_while(Result::ok).map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_the_oldest_events_and_days_past_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        // Each file takes one block, and is newer than the one before. `true` means that it stays.
        let files = [
            ("v1/inv/z/events", false),
            ("v1/inv/b/events", true),
            ("v1/inv/a/events", true),
            ("v1/inv/huge/1", false),
            ("v1/inv/huge/2", false),
            ("v1/inv/huge/3", false),
            ("v1/tables/actions/dt=2026-01-02/day.parquet", true),
            ("v1/tables/actions/dt=2026-01-02/day.parquet#1", false),
            ("v1/tables/tests/dt=2026-01-01/day.parquet", false),
            ("v1/journal/1", true),
            ("index/index.sqlite", true),
        ];
        for (seconds, (name, _)) in (0..).zip(files) {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            for path in path.ancestors().take(2) {
                let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
                fs::File::open(path).unwrap().set_modified(time).unwrap();
            }
        }
        let objects = folder.path().join("v1");
        let usage = DiskUsage { folder: folder.path().into(), objects, max_bytes: 4 * BLOCK_BYTES };
        // Two blocks of events, two of rows, and the index, which the limit does not cover.
        assert_eq!(usage.trim(), 5 * BLOCK_BYTES);
        assert_eq!(files.map(|(name, _)| (name, folder.path().join(name).exists())), files);
    }
}
