//! The disk tier: stores blobs and results as files in one folder, within a size limit. A node uses
//! it as its only store, or as the local cache in front of a bucket. The crate does not know
//! buckets.
//!
//! Guarantees:
//! - An acknowledged write survives `kill -9` of the process.
//! - After a machine crash, or if its size or modification time is unexpected, a blob is hashed
//!   again before it is served or reported as present.
//! - The folder stays within its limit, including temporary files and reservations.
//! - An entry that another program deletes becomes a miss, and the store keeps working (`repair`,
//!   `deletions`).
//! - Eviction follows LRU order and skips entries that are in use.
//!
//! To detect changes, the store *seals* each verified file: it gives them all the same modification
//! time, which any later write replaces. After a machine crash it picks a new random time, so that
//! all older files are hashed once more. The index of entries is in memory; a *snapshot* file
//! carries it over a restart.
//!
//! `layout` makes every path, `index` tracks entries and space, `state` opens the folder, `space`
//! evicts, `scrub` rereads the files, `writers` and `hashing` batch the work of concurrent writes,
//! and `write_out` detects writes that never reached the device. `blobs`, `records` and `links`
//! implement the storage traits for one instance, and `queue` keeps the pending write-backs;
//! `external` accounts for files that other components keep in the folder, such as staged inputs
//! and images. See `docs/concepts/durability.md`.

mod batcher;
mod blobs;
mod checksums;
mod deletions;
mod evictions;
mod external;
mod file;
mod free_space;
mod growing_blob;
mod guard;
mod hashing;
mod health;
mod index;
mod input;
mod instance;
mod intake;
mod layout;
mod links;
mod load;
mod os;
mod problems;
mod queue;
mod read;
mod records;
mod repair;
mod scan;
mod scrub;
mod small_blobs;
mod snapshot;
mod space;
mod spool;
mod state;
mod synced;
mod verify;
mod write;
mod write_out;
mod writers;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{
    ActionCache, ActionResult, Cas, Error, LocalCache, LocalFiles, LocalStore, QueueStore, Records,
    Result, ResultRecords, blocking,
};
use quick_cache::{Weighter, sync::Cache};
use tokio::sync::{Notify, watch};

use index::{Index, InstanceId};
use instance::{DiskInstance, InstanceFolders};
use layout::{FileKind, Layout};
use load::{Loading, PreviousProcess};
use snapshot::Snapshot;

pub use deletions::TreeWatch;
pub use evictions::Eviction;
pub use external::{ExternalEntries, ExternalEntry, ExternalPin};
pub use health::DiskHealth;
pub use input::{input_mode, input_mtime};
pub use intake::{ScratchBlob, ScratchWriter, scratch_error};
pub use problems::DiskProblem;
pub use repair::SetUpFolder;
pub use space::Reservation;
pub use state::OpenError;
pub use state::write_durably;
pub use synced::Synced;

/// The configuration of a disk tier.
#[derive(Clone, Debug)]
pub struct DiskSettings {
    /// The folder; created if it is missing.
    pub dir: PathBuf,
    /// The limit on the total size of its files, each rounded up to 4 KiB.
    pub limit_bytes: u64,
    /// How many bytes of small blobs and of results are kept in memory.
    pub memory_bytes: u64,
    /// The rate at which the scrubber rereads files to find damage. 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// How often the index snapshot is written.
    pub snapshot_interval: Duration,
}

impl DiskSettings {
    /// The default settings for this folder and limit.
    pub fn new(dir: impl Into<PathBuf>, limit_bytes: u64) -> Self {
        Self {
            dir: dir.into(),
            limit_bytes,
            memory_bytes: 64 << 20,
            scrub_bytes_per_second: 4 << 20,
            snapshot_interval: Duration::from_secs(600),
        }
    }
}

/// The embedded store: one folder on the local disk, for all instances.
pub struct Disk {
    layout: Layout,
    settings: DiskSettings,
    /// The modification time that marks a file as unchanged, in seconds since 1970.
    seal_mtime: i64,
    /// The device number of the folder's file system.
    device: u64,
    /// Whether files can be written with `O_TMPFILE` and linked into place.
    can_link_unnamed: bool,
    index: Mutex<Index>,
    /// Maps the folder name of each instance to its ID in the index.
    instance_folders: InstanceFolders,
    /// Whether the index covers all files. Until then, an index miss is checked on disk.
    index_complete: AtomicBool,
    /// The progress of loading the previous process's snapshot.
    loading: watch::Sender<Loading>,
    closed: AtomicBool,
    /// Locks, striped by digest, that keep a file and its index entry consistent. Each is held for
    /// only a few system calls.
    path_locks: [Mutex<()>; LOCK_STRIPES],
    /// Locks, striped by digest, that let concurrent callers share one hash or copy of a file.
    check_locks: [tokio::sync::Mutex<()>; LOCK_STRIPES],
    /// The threads that write small files in batches.
    writers: writers::Writers,
    /// The threads that hash several uploads at once.
    hashers: hashing::HasherPool,
    /// Held for one batch of evictions, until its files are gone even if the caller stops waiting.
    eviction: Arc<tokio::sync::Mutex<()>>,
    eviction_wanted: Notify,
    small_blobs: small_blobs::SmallBlobs,
    results: Cache<(InstanceId, Digest), Arc<ActionResult>, ResultWeight>,
    counters: Counters,
    /// Tracks which blobs the kernel has written to the device.
    write_out: write_out::WriteOut,
    recent_failures: Mutex<health::RecentFailures>,
    deletions: Arc<deletions::DeletionDetector>,
    repair: repair::RepairState,
    /// Holds the `flock` that keeps other processes out of the folder.
    lock: Mutex<std::fs::File>,
}

const LOCK_STRIPES: usize = 256;

/// Blobs up to this size are returned as bytes and cached in memory.
pub const SMALL_BLOB_BYTES: u64 = 64 << 10;

/// The current size and the counters of a disk tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Bytes that files and reservations take.
    pub taken_bytes: u64,
    /// The size limit.
    pub limit_bytes: u64,
    /// Blobs, in all instances.
    pub blobs: u64,
    /// Results, in all instances.
    pub results: u64,
    /// Executable copies of blobs. Hard links share their mode, so an executable input needs a file
    /// of its own.
    pub executables: u64,
    /// External entries; see [`ExternalEntry`].
    pub externals: u64,
    /// The total size of the external entries.
    pub external_bytes: u64,
    /// Whether the index covers all files in the folder.
    pub is_complete: bool,
    /// Reads that found their blob or result, since the store was opened.
    pub hits: u64,
    /// Reads that did not find their blob or result.
    pub misses: u64,
    /// The part of `hits` that read a result.
    pub result_hits: u64,
    /// The part of `misses` that looked for a result.
    pub result_misses: u64,
    /// Entries evicted.
    pub evictions: u64,
    /// The size of those entries.
    pub evicted_bytes: u64,
    /// Files that were damaged and dropped.
    pub damaged: u64,
    /// Times that the file system reported lost writes.
    pub write_out_failures: u64,
}

#[derive(Debug, Default)]
struct Counters {
    blob_hits: AtomicU64,
    blob_misses: AtomicU64,
    result_hits: AtomicU64,
    result_misses: AtomicU64,
    evictions: AtomicU64,
    evicted_bytes: AtomicU64,
    damaged: AtomicU64,
}

#[derive(Clone, Debug)]
struct ResultWeight;

impl Weighter<(InstanceId, Digest), Arc<ActionResult>> for ResultWeight {
    fn weight(&self, _: &(InstanceId, Digest), result: &Arc<ActionResult>) -> u64 {
        // An estimate of the memory that the decoded result and its cache entry take.
        256 + 2 * prost::Message::encoded_len(result.as_ref()) as u64
    }
}

impl Disk {
    /// Opens the folder and starts the background tasks in `group`. Requires a Tokio runtime.
    /// Blocks for a few milliseconds regardless of the store's size: the index loads in the
    /// background, and lookups go to the file system until then.
    ///
    /// # Errors
    /// If the folder belongs to another program or version, is in use by another node, or cannot be
    /// read.
    pub fn open(settings: DiskSettings, group: &TaskGroup) -> Result<Arc<Self>, OpenError> {
        let (disk, last) = Self::open_without_tasks(settings)?;
        let stop = group.stop();
        group.spawn("evict", Arc::clone(&disk).evict_in_background(stop.clone()));
        group.spawn("snapshot", Arc::clone(&disk).snapshot_at_intervals(stop.clone()));
        group.spawn("sync", Arc::clone(&disk).sync_after_writes(stop.clone()));
        group.spawn("mend", Arc::clone(&disk).repair_at_intervals(stop.clone()));
        group.spawn("load, scan and scrub", Arc::clone(&disk).load_scan_and_scrub(last, stop));
        Ok(disk)
    }

    /// Opens the folder without starting background tasks.
    fn open_without_tasks(
        settings: DiskSettings,
    ) -> Result<(Arc<Self>, PreviousProcess), OpenError> {
        let folder = state::Folder::open(&settings.dir)?;
        let mut index = Index::new(settings.limit_bytes);
        let snapshot = Snapshot::find(&folder.layout.snapshot());
        if let Some(snapshot) = &snapshot {
            index.begin_snapshot_load(snapshot.entries, snapshot.charged_bytes);
        }
        let opened_at = index.stamp_opening();
        let last = PreviousProcess { snapshot, was_clean: folder.was_clean, opened_at };
        let memory_bytes = settings.memory_bytes;
        let disk = Arc::new(Self {
            can_link_unnamed: file::can_link_unnamed(&folder.layout),
            layout: folder.layout,
            settings,
            seal_mtime: folder.mtime,
            device: folder.device,
            index: Mutex::new(index),
            instance_folders: InstanceFolders::default(),
            index_complete: AtomicBool::new(false),
            loading: watch::Sender::new(Loading::Running),
            closed: AtomicBool::new(false),
            path_locks: [const { Mutex::new(()) }; LOCK_STRIPES],
            check_locks: [const { tokio::sync::Mutex::const_new(()) }; LOCK_STRIPES],
            writers: writers::Writers::new(),
            hashers: hashing::HasherPool::new(),
            eviction: Arc::default(),
            eviction_wanted: Notify::new(),
            // Small blobs get three quarters of the memory, results the rest. 5,000 is an estimate
            // of the number of results, not a limit.
            small_blobs: small_blobs::SmallBlobs::new(memory_bytes / 4 * 3),
            results: Cache::with_weighter(5_000, memory_bytes / 4, ResultWeight),
            counters: Counters::default(),
            write_out: folder.write_out,
            recent_failures: Mutex::default(),
            deletions: deletions::DeletionDetector::new(),
            repair: repair::RepairState::default(),
            lock: Mutex::new(folder.lock),
        });
        disk.layout.sentinels().iter().for_each(|path| disk.deletions.watch_sentinel(path));
        disk.keep_tmpfiles_out();
        tracing::info!(dir = %disk.layout.root().display(), taken_bytes = disk.stats().taken_bytes,
            was_clean = last.was_clean, "opened the disk store");
        Ok((disk, last))
    }

    /// The blobs of an instance.
    pub fn cas(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Cas> {
        Arc::new(blobs::DiskCas { instance: DiskInstance::new(self, instance) })
    }

    /// The results of an instance. Wrap them in [`Complete`](bbb_store::Complete) to check that
    /// their blobs exist.
    pub fn action_cache(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn ActionCache> {
        Arc::new(ResultRecords(records::DiskRecords::new(self, instance)))
    }

    /// The digest of the blob that has the function and hash of `hash`, whose size is ignored.
    /// Records no use.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the blob is not known while the index is still loading.
    pub fn find_by_hash(
        self: &Arc<Self>,
        instance: &InstanceName,
        hash: Digest,
    ) -> Result<Option<Digest>> {
        let is_complete = self.is_index_complete();
        let key = DiskInstance::new(self, instance).key(FileKind::Blob, hash);
        match key.and_then(|key| self.index().find_by_hash(&key)) {
            None if !is_complete => {
                let cause = io::Error::other("the index of the disk is still loading");
                Err(Error::unavailable("finding a blob by its hash", cause))
            }
            found => Ok(found),
        }
    }

    /// The named records of an instance.
    pub fn records(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn Records> {
        Arc::new(records::DiskRecords::new(self, instance))
    }

    /// The blobs of an instance, for placing them in folders on this file system.
    pub fn local_files(self: &Arc<Self>, instance: &InstanceName) -> Arc<dyn LocalFiles> {
        Arc::new(DiskInstance::new(self, instance))
    }

    /// The interface through which other components account for their files in the store's folder.
    pub fn external_entries(self: &Arc<Self>) -> Arc<dyn ExternalEntries> {
        Arc::new(external::DiskExternalEntries { disk: Arc::clone(self) })
    }

    /// A folder on the store's file system, for hard links to blobs and for files to be moved into
    /// the store. It is emptied at startup. Account for its contents with [`Self::reserve`].
    pub fn scratch(&self) -> PathBuf {
        self.layout.scratch()
    }

    /// Opens the queue of pending write-backs.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if its folder cannot be read or written.
    pub async fn write_back_queue(self: &Arc<Self>) -> Result<Arc<dyn QueueStore>> {
        Ok(Arc::new(queue::DiskQueue::open(self).await?))
    }

    /// The folder of the store.
    pub fn dir(&self) -> &Path {
        self.layout.root()
    }

    /// Whether `dir` holds a store already.
    pub fn exists(dir: &Path) -> bool {
        !state::is_new(&Layout::new(dir.to_owned()))
    }

    /// The entries evicted since the last call.
    pub fn take_evictions(&self) -> Vec<Eviction> {
        self.index().evictions.take()
    }

    /// The current size and counters.
    pub fn stats(&self) -> DiskStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let write_out_failures = self.write_out.failures();
        let index = self.index();
        let (externals, external_bytes) = index.externals();
        let result_hits = load(&self.counters.result_hits);
        let result_misses = load(&self.counters.result_misses);
        DiskStats {
            taken_bytes: index.taken_bytes(),
            limit_bytes: index.limit_bytes(),
            blobs: index.count(FileKind::Blob),
            results: index.count(FileKind::Result),
            executables: index.count(FileKind::Executable),
            externals,
            external_bytes,
            is_complete: self.is_index_complete(),
            hits: load(&self.counters.blob_hits) + result_hits,
            misses: load(&self.counters.blob_misses) + result_misses,
            result_hits,
            result_misses,
            evicted_bytes: load(&self.counters.evicted_bytes),
            evictions: load(&self.counters.evictions),
            damaged: load(&self.counters.damaged),
            write_out_failures,
        }
    }

    /// Stops cleanly: refuses further writes, writes the index snapshot and syncs the file system,
    /// so that no file needs hashing after a reboot. Call it when all tasks have ended.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if that fails, or any write-out has failed since the store was
    /// opened. The stop is then not recorded as clean, and the next process hashes the affected
    /// files before it uses them.
    pub async fn close(self: &Arc<Self>) -> Result<()> {
        self.closed.store(true, Ordering::Release);
        let disk = Arc::clone(self);
        blocking("closing the store", move || {
            let lists_all_files = disk.is_index_complete();
            // A partly loaded index must not overwrite the previous snapshot.
            let written = if disk.is_loaded() { disk.write_snapshot() } else { Ok(()) };
            disk.sync_for_close()
                .and(written)
                .and_then(|()| state::mark_clean(&disk.layout, disk.seal_mtime, lists_all_files))
                .map_err(|error| Error::unavailable("closing the store", error))
        })
        .await
    }

    fn is_index_complete(&self) -> bool {
        self.index_complete.load(Ordering::Acquire)
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks a digest's files and index entries against concurrent changes. For blocking threads
    /// only.
    fn path_lock(&self, digest: Digest) -> MutexGuard<'_, ()> {
        self.path_locks[stripe_of(digest)].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, key: &index::Key) -> PathBuf {
        self.layout.entry(&self.instance_folders.get(key.instance), key.kind, key.digest)
    }

    fn refuse_when_closed(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            Err(Error::unavailable("writing", io::Error::other("the store is closed")))
        } else {
            Ok(())
        }
    }
}

impl LocalStore for Disk {
    fn local_cache(self: Arc<Self>, instance: &InstanceName) -> Arc<dyn LocalCache> {
        Arc::new(blobs::DiskCas { instance: DiskInstance::new(&self, instance) })
    }
}

fn stripe_of(digest: Digest) -> usize {
    usize::from(digest.hash()[1]) % LOCK_STRIPES
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "disk({})", self.layout.root().display())
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("dir", &self.layout.root()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
