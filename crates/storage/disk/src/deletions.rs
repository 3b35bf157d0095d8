//! Detects when another program, such as a tmp cleaner, deletes from staged input trees, so that no
//! action result comes from a partial tree.
//!
//! The kernel queues an inotify event before the deleting call returns, so
//! [`DeletionDetector::count`] is always current for a watched folder. Folders beyond the watch
//! budget and those of running actions have no watch. Two sentinels cover them: an old file and an
//! empty folder, which a cleaner deletes along with the rest.

use std::{
    fs, io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bbb_sync::lock;

use crate::os::Watcher;

/// Removing a watch queues an inotify event. The queue is drained after this many removals, long
/// before it overflows.
const UNWATCH_BATCH: usize = 512;
/// The store uses at most `max_user_watches` divided by this. Persistent workers and editors need
/// watches too.
const WATCH_LIMIT_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) struct DeletionDetector {
    watcher: Watcher,
    /// Locked while events are read, so that no caller returns before the events that another
    /// caller has read are counted.
    count: Mutex<u64>,
    spare_watches: AtomicUsize,
}

/// The watches on the folders of one tree. Drop or [end](Self::end) it before the tree is removed.
#[derive(Debug)]
pub struct TreeWatch {
    deletions: Arc<DeletionDetector>,
    watches: Mutex<Vec<i32>>,
    /// The number of deletions detected before the watch began.
    count_before: u64,
    entries: u64,
}

impl DeletionDetector {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            watcher: Watcher::new(),
            count: Mutex::default(),
            spare_watches: AtomicUsize::new(Watcher::max_watches() / WATCH_LIMIT_DIVISOR),
        })
    }

    /// The number of deletions detected so far.
    pub(super) fn count(&self) -> u64 {
        let mut count = lock(&self.count);
        *count += self.watcher.take_deletions();
        *count
    }

    /// Counts the deletion of a sentinel that had no watch.
    pub(super) fn record_unwatched(&self) {
        *lock(&self.count) += 1;
    }

    pub(super) fn watch_sentinel(&self, path: &Path) {
        self.watcher.watch_sentinel(path);
    }

    /// Watches one folder, which its owner may move.
    pub(super) fn watch_movable(self: &Arc<Self>, folder: &Path) -> TreeWatch {
        let watch = self.empty_watch();
        lock(&watch.watches).extend(self.watch_within_budget(folder, /* may_move */ true));
        watch
    }

    fn empty_watch(self: &Arc<Self>) -> TreeWatch {
        let deletions = Arc::clone(self);
        TreeWatch { deletions, watches: Mutex::default(), count_before: self.count(), entries: 0 }
    }

    /// Watches the folders of a tree, and counts its entries. Blocks.
    pub(super) fn watch_tree(self: &Arc<Self>, root: &Path) -> io::Result<TreeWatch> {
        let mut tree = self.empty_watch();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            lock(&tree.watches).extend(self.watch_within_budget(&folder, /* may_move */ false));
            let entries = match fs::read_dir(&folder) {
                // Skip a folder that this process may not list, or whose path is too long.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidFilename
                    ) =>
                {
                    continue;
                }
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                tree.entries += 1;
                if entry.file_type()?.is_dir() {
                    folders.push(entry.path());
                }
            }
        }
        Ok(tree)
    }

    /// Returns the watch descriptor; `None` if the budget is used up or the watch fails.
    fn watch_within_budget(&self, folder: &Path, may_move: bool) -> Option<i32> {
        self.spare_watches
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1))
            .ok()?;
        let watch = self.watcher.watch_folder(folder, may_move);
        self.spare_watches.fetch_add(watch.is_none().into(), Ordering::Relaxed);
        watch
    }
}

impl TreeWatch {
    /// The files, folders and links that the tree had below its root.
    pub const fn entries(&self) -> u64 {
        self.entries
    }

    /// Whether a deletion was detected since the watch began, in this tree or any other.
    pub fn is_suspect(&self) -> bool {
        self.deletions.count() != self.count_before
    }

    /// Stops watching.
    pub fn end(&self) {
        let mut watches = lock(&self.watches);
        for batch in std::mem::take(&mut *watches).chunks(UNWATCH_BATCH) {
            batch.iter().for_each(|watch| self.deletions.watcher.unwatch(*watch));
            self.deletions.spare_watches.fetch_add(batch.len(), Ordering::Relaxed);
            self.deletions.count();
        }
    }
}

impl Drop for TreeWatch {
    fn drop(&mut self) {
        self.end();
    }
}
