//! Confirms with `syncfs` that the kernel wrote stored files to the device. A failed write-out of
//! dirty pages would otherwise corrupt blobs silently.
//!
//! A blob is *unconfirmed* from its commit until a `syncfs` that started later has succeeded. Reads
//! of an unconfirmed blob are verified against its [`Checksums`]. When `syncfs` fails, every
//! unconfirmed blob becomes *suspect*: it is read from the device and hashed before its next use.
//!
//! The modification time of the file `SYNCED` carries this over a restart: files changed after that
//! time are suspect in the next process. The time stops advancing at the first failure, and a clean
//! stop removes the file.

use std::{
    collections::HashMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use bbb_lifecycle::Stop;
use bbb_store::{Error, Result, blocking};
use tokio::{sync::Notify, time};

use super::{Disk, checksums::Checksums, index::Key, layout::Layout, os};

/// How long after a write the next `syncfs` starts.
const SYNC_DELAY: Duration = Duration::from_secs(5);

/// The most unconfirmed blobs, at about 200 bytes of memory each. A writer that finds more waits
/// for a `syncfs`.
const MAX_UNCONFIRMED: usize = 100_000;

/// Margin for the coarse clock of file times, and for the time between a file's rename and its
/// registration.
const CLOCK_MARGIN_SECONDS: i64 = 2;

/// Tracks which blobs have reached the device. Its `syncfs` rounds are numbered from 1.
#[derive(Debug)]
pub(super) struct WriteOut {
    /// `SYNCED`, open since the start: `syncfs` reports each error once per open file, even if
    /// another process has seen the error already (Linux 5.8).
    synced_file: File,
    /// Locked before the index where both are needed.
    state: Mutex<SyncState>,
    /// The last finished round. Locked during `syncfs`, so that no round misses an error that
    /// another consumed.
    finished: Mutex<u64>,
    /// A copy of `finished` on which async callers queue, so that they occupy only one blocking
    /// thread.
    queue: tokio::sync::Mutex<u64>,
    /// Wakes the task that syncs after writes.
    written: Notify,
}

#[derive(Debug, Default)]
struct SyncState {
    /// Each unconfirmed blob, with the round that will confirm it.
    unconfirmed: HashMap<Key, (u64, Arc<Checksums>)>,
    /// The number of the last round of `syncfs` that started.
    started: u64,
    /// Whether any round of this process has succeeded.
    has_synced: bool,
    failures: u64,
    /// The previous process did not confirm files changed from this time on, in seconds since 1970.
    /// `None` after a clean stop, or once all those files have been checked.
    inherited_since: Option<i64>,
}

/// Describes a file that is being written, for its commit.
#[derive(Clone, Debug, Default)]
pub(super) struct Unconfirmed {
    pub(super) checksums: Arc<Checksums>,
    /// The count of failures before the first byte was written.
    pub(super) failures: u64,
}

impl WriteOut {
    /// Opens the `SYNCED` file of the previous process, or creates one.
    pub(super) fn open(layout: &Layout) -> io::Result<Self> {
        let path = layout.synced();
        let (synced_file, inherited_since) = match File::open(&path) {
            Ok(synced_file) => {
                let since = synced_file.metadata()?.mtime() - CLOCK_MARGIN_SECONDS;
                (synced_file, Some(since))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => (File::create(&path)?, None),
            Err(error) => return Err(error),
        };
        Ok(Self {
            synced_file,
            state: Mutex::new(SyncState { inherited_since, ..SyncState::default() }),
            finished: Mutex::default(),
            queue: tokio::sync::Mutex::default(),
            written: Notify::new(),
        })
    }

    /// How often the file system reported lost writes since the store was opened.
    pub(super) fn failures(&self) -> u64 {
        self.state().failures
    }

    /// Call before writing the first byte of a file.
    pub(super) fn begin(&self) -> Unconfirmed {
        Unconfirmed { checksums: Arc::default(), failures: self.failures() }
    }

    /// Registers a blob that now has its final name.
    pub(super) fn register(&self, key: &Key, checksums: Arc<Checksums>) {
        let mut state = self.state();
        let round = state.started + 1;
        state.unconfirmed.insert(*key, (round, checksums));
    }

    /// The checksums of a blob while it is unconfirmed. Call this before pinning the blob: a
    /// failure in between then makes the pin fail.
    pub(super) fn checksums(&self, key: &Key) -> Option<Arc<Checksums>> {
        self.state().unconfirmed.get(key).map(|(_, checksums)| Arc::clone(checksums))
    }

    /// Whether a blob is unconfirmed, or may have been left so by the previous process.
    pub(super) fn may_be_unconfirmed(&self, key: &Key) -> bool {
        let state = self.state();
        !state.has_synced || state.unconfirmed.contains_key(key)
    }

    /// Whether the file of an unverified entry must be hashed even if its size and time are as
    /// expected.
    pub(super) fn is_suspect(&self, metadata: &fs::Metadata) -> bool {
        let state = self.state();
        state.failures > 0 || state.inherited_since.is_some_and(|since| metadata.ctime() >= since)
    }

    /// Records that every file of the previous process has been checked.
    pub(super) fn clear_inherited(&self) {
        self.state().inherited_since = None;
    }

    fn state(&self) -> MutexGuard<'_, SyncState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk {
    /// Waits for a `syncfs` that starts after this call. Concurrent callers share one. The outcome
    /// shows in [`WriteOut::failures`].
    pub(super) async fn sync(self: &Arc<Self>) -> Result<()> {
        let needed = self.write_out.state().started + 1;
        let mut finished = self.write_out.queue.lock().await;
        if *finished < needed {
            let disk = Arc::clone(self);
            *finished = blocking("syncing the store", move || Ok(disk.sync_round(needed))).await?;
        }
        Ok(())
    }

    /// Runs `write`, then waits until the device has everything it wrote.
    pub(super) async fn durably(
        self: &Arc<Self>,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let failures = self.write_out.failures();
        write.await?;
        self.sync().await?;
        self.refuse_if_failed_since(failures)
    }

    /// Fails unless the count of write-out failures is still `failures`.
    pub(super) fn refuse_if_failed_since(&self, failures: u64) -> Result<()> {
        if self.write_out.failures() == failures {
            return Ok(());
        }
        Err(Error::unavailable(format!("syncing {}", self.dir().display()), lost_writes()))
    }

    /// Syncs shortly after each write, until asked to stop.
    pub(super) async fn sync_after_writes(self: Arc<Self>, stop: Stop) {
        loop {
            let due = async {
                self.write_out.written.notified().await;
                time::sleep(SYNC_DELAY).await;
            };
            tokio::select! {
                () = stop.requested() => return,
                () = due => {}
            }
            if let Err(error) = self.sync().await {
                tracing::error!(
                    id = "disk_sync_failed", %error,
                    "Failed to sync the disk store; a power loss could lose recent writes. Check the disk of --cache_dir"
                );
            }
        }
    }

    /// Schedules the sync for a file just written. Blocks while too many blobs are unconfirmed.
    pub(super) fn schedule_sync(&self) {
        self.write_out.written.notify_one();
        let state = self.write_out.state();
        let is_over = state.unconfirmed.len() > MAX_UNCONFIRMED;
        let needed = state.started + 1;
        drop(state);
        if is_over {
            self.sync_round(needed);
        }
    }

    /// The last sync of this process; blocks.
    ///
    /// # Errors
    /// If any write-out failed since the store was opened. Metadata may have been lost too, which
    /// shows only after the file system is mounted again.
    pub(super) fn sync_for_close(&self) -> io::Result<()> {
        // No finished round has this number, so a new one always runs.
        self.sync_round(u64::MAX);
        let state = self.write_out.state();
        if state.failures > 0 {
            return Err(lost_writes());
        }
        if state.inherited_since.is_none() {
            // A leftover `SYNCED` file only costs the next process some hashing.
            let _ = fs::remove_file(self.layout.synced());
        }
        Ok(())
    }

    /// Makes every unconfirmed blob suspect, because the file system lost a write.
    pub(super) fn write_out_failed(&self, error: &io::Error) {
        let mut state = self.write_out.state();
        state.failures += 1;
        let blobs = state.unconfirmed.len();
        for (key, _) in state.unconfirmed.drain() {
            self.mark_unverified(&key);
        }
        drop(state);
        self.report_failing(error);
        tracing::error!(id = "device_write_failed", dir = %self.dir().display(), %error, blobs,
            "The file system failed to write to its device; recent blobs are hashed again before use. Check the kernel log");
    }

    /// Runs `syncfs` unless round `needed` has finished. Returns the last finished round.
    fn sync_round(&self, needed: u64) -> u64 {
        let write_out = &self.write_out;
        let mut finished = write_out.finished.lock().unwrap_or_else(PoisonError::into_inner);
        if *finished >= needed {
            return *finished;
        }
        let round = *finished + 1;
        let started_at = SystemTime::now();
        write_out.state().started = round;
        let unconfirmed = || {
            let keys: Vec<_> = write_out.state().unconfirmed.keys().copied().collect();
            keys.iter().map(|key| self.path(key)).collect()
        };
        match os::sync_file_system(&write_out.synced_file, unconfirmed) {
            Ok(()) => self.confirm(round, started_at),
            Err(error) => self.write_out_failed(&error),
        }
        *finished = round;
        round
    }

    fn confirm(&self, round: u64, started_at: SystemTime) {
        let mut state = self.write_out.state();
        state.has_synced = true;
        state.unconfirmed.retain(|_, (needed, _)| *needed > round);
        state.unconfirmed.shrink_to_fit();
        let is_all_confirmed = state.failures == 0 && state.inherited_since.is_none();
        drop(state);
        if is_all_confirmed {
            // An outdated time only costs the next process some hashing.
            let _ = self.write_out.synced_file.set_modified(started_at);
        }
    }
}

/// The error of an operation during which write-out failed.
pub(super) fn lost_writes() -> io::Error {
    io::Error::other("the file system failed to write to its device; see the kernel log")
}
