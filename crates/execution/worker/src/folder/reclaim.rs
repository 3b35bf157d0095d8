//! Frees disk space for actions by evicting from the cache, and refuses actions when eviction
//! cannot help.
//!
//! The store evicts by `--cache_size`. This module covers a file system that fills up before that
//! limit is reached, because other programs use it too or the limit is too large.
//!
//! An action needs the *reserve* ([`RESERVE_BYTES`] and [`RESERVE_INODES`]) to be free. A
//! [`Shortfall`] is the amount that is lacking: `shortfall(0)` for the reserve alone, and
//! `shortfall(n)` for the reserve plus `n` bytes.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};

use bbb_disk::ExternalEntries;
use bbb_platform::decimal::format_bytes;
use bbb_sync::lock;

use crate::{
    error::{Error, RetryCause},
    folder::free_space::{DiskSample, RESERVE_BYTES, RESERVE_INODES, Shortfall},
};

/// Free space that an action should find beyond the reserve, but at most 1/`HEADROOM_SHARE` of the
/// file system.
const HEADROOM_BYTES: u64 = 64 << 20;
const HEADROOM_SHARE: u64 = 8;

/// How much more space the second attempt of an action gets; four times as much for each further
/// attempt.
const RETRY_STEP_BYTES: u64 = 256 << 20;

/// The most recently used part of the cache is not evicted here: it holds the commands of queued
/// actions.
const RECENT_BYTES: u64 = 8 << 20;

/// Evicted files may have other links, so one round of eviction does not always free what it
/// counts.
const MAX_ROUNDS: usize = 8;

/// How long actions wait after the disk became full. The folders of finished actions may still be
/// being removed.
const GRACE: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Frees space on the file system of a worker's folder.
#[derive(Debug)]
pub(crate) struct Reclaimer {
    folder: PathBuf,
    /// The disk store, through its interface for components that keep their own files in its
    /// folder.
    store: OnceLock<Arc<dyn ExternalEntries>>,
    /// Keeps concurrent actions from each evicting for the same shortage.
    evicting: tokio::sync::Mutex<()>,
    full_since: Mutex<Option<Instant>>,
}

impl Reclaimer {
    pub(crate) fn new(folder: PathBuf) -> Self {
        let evicting = tokio::sync::Mutex::default();
        Self { folder, store: OnceLock::new(), evicting, full_since: Mutex::default() }
    }

    /// Sets the store that shares the file system. A worker has one.
    pub(crate) fn set_store(&self, store: Arc<dyn ExternalEntries>) {
        let _ = self.store.set(store);
    }

    /// The store that shares the file system.
    pub(crate) fn store(&self) -> Option<&Arc<dyn ExternalEntries>> {
        self.store.get()
    }

    /// Makes space for an action to start, and returns the state of the file system.
    ///
    /// # Errors
    /// [`RetryCause::FullDisk`] if the disk has been full for [`GRACE`] in spite of eviction.
    pub(crate) async fn ensure_space(&self) -> Result<DiskSample, Error> {
        loop {
            let disk = DiskSample::of(&self.folder)?;
            let headroom_bytes = HEADROOM_BYTES.min(disk.all_bytes / HEADROOM_SHARE);
            let disk = self.reclaim(disk, headroom_bytes).await?;
            match self.full_for(disk) {
                None => return Ok(disk),
                Some(time) if time >= GRACE => {
                    if let Some(store) = self.store() {
                        store.report_full(RESERVE_BYTES);
                    }
                    return Err(Error::Retry(RetryCause::FullDisk, self.explain(disk)));
                }
                Some(_) => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }

    /// Evicts so that the next attempt of an action finds more space than this one found
    /// `at_start`.
    pub(crate) async fn prepare_retry(
        &self,
        at_start: DiskSample,
        attempt: u32,
    ) -> Result<(), Error> {
        let growth = 4_u64.saturating_pow(attempt.saturating_sub(1));
        let disk = DiskSample::of(&self.folder)?;
        let free_bytes = at_start.free_bytes.min(disk.free_bytes);
        let wanted_bytes = free_bytes.saturating_add(RETRY_STEP_BYTES.saturating_mul(growth));
        self.reclaim(disk, wanted_bytes).await.map(drop)
    }

    /// Evicts until the reserve is free and, as far as the cache can spare it, `extra_bytes` more.
    /// Returns the new state.
    pub(crate) async fn reclaim(
        &self,
        disk: DiskSample,
        mut extra_bytes: u64,
    ) -> Result<DiskSample, Error> {
        let Some(store) = self.store().filter(|_| !disk.shortfall(extra_bytes).is_zero()) else {
            return Ok(disk);
        };
        let _evicting = self.evicting.lock().await;
        for _ in 0..MAX_ROUNDS {
            let disk = DiskSample::of(&self.folder)?;
            let wanted_bytes = disk.shortfall(extra_bytes).bytes;
            let bytes = bytes_to_evict(disk.shortfall(0), wanted_bytes, store.stored_bytes());
            if bytes == 0 {
                return Ok(disk);
            }
            tracing::debug!(
                bytes,
                seen.free_bytes = disk.free_bytes,
                "Evicting to free disk space for actions"
            );
            store.evict(bytes).await.map_err(|error| Error::storage("free disk space", error))?;
            // Only the first round evicts for the extra space. Otherwise each round could take half
            // of the cache again.
            extra_bytes = 0;
        }
        DiskSample::of(&self.folder)
    }

    /// Records whether the disk is full, and returns for how long it has been.
    fn full_for(&self, disk: DiskSample) -> Option<Duration> {
        let mut since = lock(&self.full_since);
        if disk.shortfall(0).is_zero() {
            *since = None;
            return None;
        }
        Some(since.get_or_insert_with(Instant::now).elapsed())
    }

    fn explain(&self, disk: DiskSample) -> String {
        let shortage = if disk.shortfall(0).bytes > 0 {
            format!(
                "{} free, actions need {}",
                format_bytes(disk.free_bytes),
                format_bytes(RESERVE_BYTES)
            )
        } else {
            format!("{} inodes free, actions need {RESERVE_INODES}", disk.free_files)
        };
        format!(
            "{} has {shortage}, and evicting from the cache does not free enough; \
             delete other files on that file system, or move --cache_dir to a larger one",
            self.folder.display()
        )
    }
}

/// How many bytes to evict: all that the reserve lacks (`needed`), or more up to `wanted_bytes`, as
/// long as that is at most half of the cache. Returns 0 if even the whole cache would not restore
/// the reserve.
fn bytes_to_evict(needed: Shortfall, wanted_bytes: u64, stored_bytes: u64) -> u64 {
    let evictable_bytes = stored_bytes.saturating_sub(RECENT_BYTES);
    if evictable_bytes < needed.bytes {
        return 0;
    }
    // The store evicts by size, so a shortage of inodes is met by a share of the cache per round.
    let for_inodes = if needed.files > 0 { evictable_bytes / MAX_ROUNDS as u64 } else { 0 };
    wanted_bytes.min(evictable_bytes / 2).max(needed.bytes).max(for_inodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_what_helps_and_spares_recent_entries() {
        // The arguments are the bytes and inodes that the reserve lacks, and the wanted bytes. 800
        // bytes are evictable.
        let evicted = |bytes, files, wanted_bytes| {
            bytes_to_evict(Shortfall { bytes, files }, wanted_bytes, RECENT_BYTES + 800)
        };
        assert_eq!(evicted(0, 0, 0), 0);
        assert_eq!(evicted(10, 0, 50), 50);
        // At most half of the 800 bytes are evicted for space that is only wanted.
        assert_eq!(evicted(10, 0, 5000), 400);
        assert_eq!(evicted(800, 0, 5000), 800);
        assert_eq!(evicted(801, 0, 5000), 0);
        // 800 / MAX_ROUNDS.
        assert_eq!(evicted(0, 1, 0), 100);
    }
}
