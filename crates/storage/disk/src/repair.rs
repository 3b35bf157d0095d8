//! The background task that repairs the store's folder after another program has deleted from it.
//! The task also evicts entries to keep some inodes free.
//!
//! Each second it recreates missing folders and control files, and checks that the files of a few
//! random entries exist. After any sign of a deletion it checks all entries, and drops those
//! without a file. The other program may still be running, so for [`DELETION_REPORTED_FOR`] every
//! lookup also checks that its file exists.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_lifecycle::Stop;
use bbb_sync::{lock, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::{
    Disk,
    free_space::lacks_inodes,
    index::{Key, SlotEntry},
    instance::is_gone,
    space::Evicted,
    state,
};

const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// How many random entries are checked in each round.
const SAMPLE_LEN: u32 = 4;
/// How long after a deletion [`Disk::recent_deletion`] reports it.
const DELETION_REPORTED_FOR: Duration = Duration::from_mins(10);

/// Initialises a recreated folder.
pub type SetUpFolder = fn(&Path) -> io::Result<()>;

#[derive(Debug, Default)]
pub(super) struct RepairState {
    /// The folders of other components, parents first.
    kept: Mutex<Vec<KeptFolder>>,
    /// Holds the `flock` of [`Disk::keep_tmpfiles_out`].
    locked_root: Mutex<Option<File>>,
    /// Whether a file was found missing since the last check of all entries.
    has_lost_file: AtomicBool,
    /// The latest deletion, until it is [`DELETION_REPORTED_FOR`] old.
    last: Mutex<Option<RecentDeletion>>,
    /// Whether `last` is set. Lookups read this flag to avoid the lock.
    index_may_be_stale: AtomicBool,
}

#[derive(Clone, Debug)]
struct KeptFolder {
    folder: PathBuf,
    permissions: Permissions,
    set_up: SetUpFolder,
}

#[derive(Clone, Copy, Debug)]
struct RecentDeletion {
    detected_at: Instant,
    /// Includes the entries lost to deletions shortly before this one.
    lost_entries: u64,
}

impl RepairState {
    /// Whether lookups must check that an entry's file still exists.
    pub(super) fn index_may_be_stale(&self) -> bool {
        self.index_may_be_stale.load(Ordering::Relaxed)
    }

    pub(super) fn record_lost_file(&self) {
        self.has_lost_file.store(true, Ordering::Relaxed);
        self.record_deletion(/* entries */ 1);
    }

    fn record_deletion(&self, entries: u64) {
        let mut last = lock(&self.last);
        let lost_entries = last.map_or(0, |deletion| deletion.lost_entries) + entries;
        *last = Some(RecentDeletion { detected_at: Instant::now(), lost_entries });
        self.index_may_be_stale.store(true, Ordering::Relaxed);
    }

    fn forget_old_deletion(&self) {
        let mut last = lock(&self.last);
        last.take_if(|deletion| deletion.detected_at.elapsed() >= DELETION_REPORTED_FOR);
        self.index_may_be_stale.store(last.is_some(), Ordering::Relaxed);
    }
}

impl Disk {
    /// Registers a subfolder of the store to be recreated, with its current mode, whenever it is
    /// deleted.
    ///
    /// # Errors
    /// If it does not exist now.
    pub fn keep_folder(&self, folder: &Path, set_up: SetUpFolder) -> io::Result<()> {
        let permissions = folder.metadata()?.permissions();
        lock(&self.repair.kept).push(KeptFolder { folder: folder.to_owned(), permissions, set_up });
        Ok(())
    }

    /// The number of blobs and results lost, if another program has recently deleted from the
    /// folder.
    pub fn recent_deletion(&self) -> Option<u64> {
        lock(&self.repair.last).map(|deletion| deletion.lost_entries)
    }

    /// Runs until `stop` is requested.
    pub(super) async fn repair_at_intervals(self: Arc<Self>, stop: Stop) {
        let mut deletions = 0;
        while stop.until_requested(sleep(REPAIR_INTERVAL)).await.is_some() {
            let disk = Arc::clone(&self);
            let stopping = stop.clone();
            deletions = spawn_blocking(move || disk.repair(deletions, &stopping))
                .await
                .unwrap_or(deletions);
            stop.until_requested(self.keep_inodes_free()).await;
        }
    }

    /// One round. Takes the count of deletions that the last round has handled, and returns the new
    /// one. Blocks.
    fn repair(&self, handled: u64, stop: &Stop) -> u64 {
        self.repair.forget_old_deletion();
        // The sentinels are an old file and an empty folder, which any tmp cleaner deletes. If one
        // is gone and inotify has reported nothing, count the deletion here.
        let has_lost_sentinel = self.layout.sentinels().iter().any(|path| is_gone(path));
        if has_lost_sentinel && self.deletions.count() == handled {
            self.deletions.record_unwatched();
        }
        let deletions = self.deletions.count();
        let has_restored = match self.restore_folder() {
            Ok(has_restored) => has_restored,
            Err(error) => {
                self.report_failing(&error);
                return deletions;
            }
        };
        self.keep_tmpfiles_out();
        let slots = self.index().slots();
        for _ in 0..SAMPLE_LEN.min(slots) {
            self.drop_slot_if_deleted(bbb_sync::random() as u32 % slots);
        }
        let has_lost_file = self.repair.has_lost_file.swap(false, Ordering::Relaxed);
        if has_restored || has_lost_file || deletions != handled {
            self.repair.record_deletion(/* entries */ 0);
            (0..slots)
                .take_while(|_| !stop.is_requested())
                .for_each(|slot| self.drop_slot_if_deleted(slot));
        }
        deletions
    }

    /// Recreates missing folders and control files, and returns whether any were missing.
    fn restore_folder(&self) -> io::Result<bool> {
        let layout = &self.layout;
        let kept = lock(&self.repair.kept).clone();
        let files =
            [layout.version(), layout.state(), layout.lock(), layout.synced(), layout.sentinel()];
        let mut needed = files
            .into_iter()
            .chain(layout.own_folders())
            .chain(kept.iter().map(|it| it.folder.clone()));
        if !needed.any(|path| is_gone(&path)) || self.closed.load(Ordering::Acquire) {
            return Ok(false);
        }
        // If the volume was unmounted, do not recreate the store on the file system below it.
        let nearest = layout.root().ancestors().find_map(|folder| folder.metadata().ok());
        if nearest.is_none_or(|folder| folder.dev() != self.device) {
            return Err(io::Error::other("its file system is no longer mounted there"));
        }
        if is_gone(layout.root()) {
            fs::create_dir(layout.root())?;
            state::make_private(layout.root());
        }
        self.lock_again()?;
        state::restore(layout, self.seal_mtime)?;
        layout.sentinels().iter().for_each(|path| self.deletions.watch_sentinel(path));
        for KeptFolder { folder, permissions, set_up } in
            kept.into_iter().filter(|it| is_gone(&it.folder))
        {
            fs::create_dir_all(&folder)?;
            set_up(&folder)?;
            fs::set_permissions(folder, permissions)?;
        }
        Ok(true)
    }

    /// Takes a shared `flock` on the store's directory, which systemd-tmpfiles then skips. Each
    /// round repeats this, because the directory may be new, or that program may have had the lock.
    pub(super) fn keep_tmpfiles_out(&self) {
        if let Ok(root) = File::open(self.layout.root())
            && root.try_lock_shared().is_ok()
        {
            *lock(&self.repair.locked_root) = Some(root);
        }
    }

    /// Locks the `LOCK` file again if it was deleted, because a lock on a deleted file excludes no
    /// other node.
    fn lock_again(&self) -> io::Result<()> {
        let mut held = lock(&self.lock);
        let file = File::create(self.layout.lock())?;
        if file.metadata()?.ino() != held.metadata()?.ino() {
            file.try_lock()?;
            *held = file;
        }
        Ok(())
    }

    fn drop_slot_if_deleted(&self, slot: u32) {
        let Some(SlotEntry { key, .. }) = self.index().at(slot) else { return };
        self.drop_if_deleted(&key);
    }

    /// Removes an entry if its file is gone. Blocks.
    pub(super) fn drop_if_deleted(&self, key: &Key) {
        let _path_lock = self.path_lock(key.digest);
        if is_gone(&self.path(key)) {
            self.drop_deleted(key);
        }
    }

    /// Removes an entry whose file is gone. The caller has its path lock.
    pub(super) fn drop_deleted(&self, key: &Key) {
        // Until the startup scan has ended, the index may list entries that were evicted before a
        // crash. A missing file is then no sign of another program.
        let is_complete = self.is_index_complete();
        let was_known = self.index().remove(key);
        self.forget_in_memory(key);
        if was_known && is_complete {
            self.repair.record_lost_file();
        }
    }

    /// Evicts while inodes are short, because some components create files in the store's folder
    /// and cannot evict.
    async fn keep_inodes_free(self: &Arc<Self>) {
        loop {
            let disk = Arc::clone(self);
            let is_short = spawn_blocking(move || lacks_inodes(disk.dir())).await.unwrap_or(false);
            if !is_short
                || !matches!(self.evict_batch(/* target_bytes */ 0).await, Ok(Evicted::Partial))
            {
                return;
            }
        }
    }
}
