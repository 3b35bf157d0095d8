//! Loads the index snapshot of the previous process in the background, so that startup time does
//! not depend on the cache size. Meanwhile the store serves requests and checks index misses on
//! disk.
//!
//! The snapshot's total size counts against the limit from the start. An entry that is written or
//! read before the loader reaches it keeps its newer state, and counts twice until then. That can
//! delay a write, but never lets the store exceed its limit. Eviction starts only when loading has
//! ended.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use bbb_lifecycle::Stop;
use bbb_store::{Error, Result, blocking_io};

use super::{Disk, snapshot::Snapshot};

/// How many entries are loaded per acquisition of the index lock, which takes about 0.1 ms.
const ENTRIES_AT_ONCE: usize = 128;

/// The state of loading the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loading {
    /// The snapshot is being read.
    Running,
    /// All usable entries are in the index.
    Done,
    /// The store stopped before the end of the snapshot.
    Interrupted,
}

/// The state that the previous process left.
#[derive(Debug)]
pub(super) struct PreviousProcess {
    pub(super) snapshot: Option<Snapshot>,
    /// Whether that process stopped cleanly, with its whole index in the snapshot.
    pub(super) was_clean: bool,
    /// The index's LRU clock when the store was opened. All snapshot entries are older.
    pub(super) opened_at: u64,
}

impl Disk {
    /// Loads the snapshot. Returns `false` if a stop interrupted it.
    pub(super) async fn load(
        self: &Arc<Self>,
        snapshot: Option<Snapshot>,
        was_clean: bool,
        stop: &Stop,
    ) -> bool {
        let loading = match snapshot {
            Some(snapshot) => self.load_snapshot(snapshot, was_clean, stop).await,
            None => Loading::Done,
        };
        if loading == Loading::Done {
            self.index().end_snapshot_load();
        }
        self.loading.send_replace(loading);
        self.wake_eviction();
        loading == Loading::Done
    }

    async fn load_snapshot(
        self: &Arc<Self>,
        snapshot: Snapshot,
        was_clean: bool,
        stop: &Stop,
    ) -> Loading {
        let disk = Arc::clone(self);
        let stop = stop.clone();
        let loaded = blocking_io("reading the snapshot", move || {
            disk.load_snapshot_blocking(snapshot, &stop)
        });
        match loaded.await {
            Ok(true) => {
                // After a clean stop the snapshot lists every file, and later writes went through
                // the index.
                self.index_complete.fetch_or(was_clean, Ordering::Release);
                let stats = self.stats();
                tracing::info!(
                    stats.blobs,
                    stats.results,
                    stats.taken_bytes,
                    "Loaded the index snapshot"
                );
                Loading::Done
            }
            Ok(false) => Loading::Interrupted,
            Err(error) => {
                tracing::warn!(
                    id = "snapshot_unreadable",
                    ?error,
                    "Failed to load the index snapshot; scanning all files. If this happens at every start, check the disk"
                );
                Loading::Done
            }
        }
    }

    /// Returns `false` if a stop interrupted it.
    fn load_snapshot_blocking(&self, snapshot: Snapshot, stop: &Stop) -> io::Result<bool> {
        let mut entries = snapshot.check()?.entries(&self.instance_folders)?;
        loop {
            let batch = entries.next(ENTRIES_AT_ONCE)?;
            if batch.is_empty() {
                return Ok(true);
            }
            if stop.is_requested() {
                return Ok(false);
            }
            let mut index = self.index();
            for (key, charged_bytes) in &batch {
                index.insert_from_snapshot(key, *charged_bytes);
            }
        }
    }

    /// Whether loading has finished.
    pub(super) fn is_loaded(&self) -> bool {
        *self.loading.borrow() == Loading::Done
    }

    /// Waits until loading has finished.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the store stops first.
    pub(super) async fn wait_for_snapshot_load(&self) -> Result<()> {
        let mut loading = self.loading.subscribe();
        // The sender lives in `self`, so the wait ends with a state.
        match loading.wait_for(|loading| *loading != Loading::Running).await.map(|state| *state) {
            Ok(Loading::Done) => Ok(()),
            _ => Err(Error::unavailable(
                "reading the snapshot",
                io::Error::other("the store is closing"),
            )),
        }
    }
}
