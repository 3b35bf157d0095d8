//! Detects when another program, such as a tmp cleaner, deletes from staged input trees, so that no
//! action result comes from a partial tree.
//!
//! The kernel queues an inotify event before the deleting call returns, so
//! [`DeletionDetector::count`] is always current for a watched folder. Two sentinels reveal a
//! cleaner that has spared those folders: an old file and an empty folder.
//!
//! Folders beyond the watch budget and those of running actions have no watch. To find them, a
//! program lists their parent, which is watched for that.

use std::{
    fs, io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bbb_sync::lock;

use crate::os::Watcher;

/// Removing a watch queues an inotify event. The queue is drained after this many removals, long
/// before it overflows.
const UNWATCH_BATCH: usize = 512;
/// The store uses at most `max_user_watches` divided by this. Persistent workers and editors need
/// watches too.
const WATCH_LIMIT_DIVISOR: usize = 4;
/// How long a program that has listed a folder is taken to be at work below it.
const SEARCH_DURATION: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) struct DeletionDetector {
    watcher: Watcher,
    /// Locked while events are read, so that no caller returns before the events that another
    /// caller has read are counted.
    events: Mutex<Events>,
    spare_watches: AtomicUsize,
    /// Whether any folder was ever refused a watch.
    has_lacked_watches: AtomicBool,
}

/// What the watches have reported so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Events {
    pub(crate) deletions: u64,
    pub(crate) last_listing: Option<Instant>,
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
            events: Mutex::default(),
            spare_watches: AtomicUsize::new(Watcher::max_watches() / WATCH_LIMIT_DIVISOR),
            has_lacked_watches: AtomicBool::new(false),
        })
    }

    /// The number of deletions detected so far.
    pub(super) fn count(&self) -> u64 {
        self.events().deletions
    }

    pub(super) fn events(&self) -> Events {
        let mut events = lock(&self.events);
        self.watcher.read_into(&mut events);
        *events
    }

    /// A folder that cannot be watched counts as listed.
    pub(super) fn watch_listings(&self, folder: &Path) {
        if !self.watcher.watch_listings(folder) {
            lock(&self.events).last_listing = Some(Instant::now());
        }
    }

    /// Whether a search may have affected files that were staged at `since`. An unwatched tree can
    /// have lost them at any earlier time.
    pub(super) fn may_have_been_searched(&self, since: Instant) -> bool {
        self.events().last_listing.is_some_and(|listing| {
            listing + SEARCH_DURATION > since || self.has_lacked_watches.load(Ordering::Relaxed)
        })
    }

    /// Counts a deletion that no watch has reported.
    pub(super) fn record_unwatched(&self) {
        lock(&self.events).deletions += 1;
    }

    pub(super) fn watch_sentinel(&self, path: &Path) {
        self.watcher.watch_sentinel(path);
    }

    /// Watches one folder, which its owner may move.
    pub(super) fn watch_movable(self: &Arc<Self>, folder: &Path) -> TreeWatch {
        let watch = self.empty_watch();
        lock(&watch.watches).extend(self.watch_within_budget(folder, /* may_move */ true));
        self.has_lacked_watches.fetch_or(!watch.is_active(), Ordering::Relaxed);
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1))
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

    /// Whether any folder is being watched.
    pub fn is_active(&self) -> bool {
        !lock(&self.watches).is_empty()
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
