//! Gives `LocalExecutor` a folder for each action, and cleans it up in the background after the
//! last reference is dropped.
//!
//! The number of folders in use or awaiting cleanup is bounded; below that bound, cleanup never
//! delays an action. Emptied folders are reused. A separate task removes large folders, so that
//! they do not delay the reuse of small ones.
//!
//! # Why a reused folder carries nothing over
//! 1. No code of the node still uses it. Only `ActionFolder::drop` queues it, and blocking work
//!    holds a reference.
//! 2. No process still has it open. `SandboxRunner::run` forbids reuse before the command starts,
//!    and allows it only after the sandbox reports the exit of a command that had neither the host
//!    network nor a shared cache.
//! 3. The action could change only the parts mounted for it. Without namespaces that does not hold,
//!    so the pool then has size 0.
//! 4. `reset` empties or removes each part, and the folder enters the pool only if that succeeds.
//! 5. One action gets it, because `SparePool::take` removes it from the pool. The pool starts
//!    empty.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bbb_disk::ExternalPin;
use bbb_lifecycle::{Stop, TaskGroup};
use bbb_sandbox_api::removal::{Budget, Incomplete, remove_tree_within};
use bbb_staging::{ActionSpace, DIRECTORY_MODE, OverlayFolders};
use bbb_sync::lock;
use tokio::sync::mpsc;

use crate::{
    error::Error,
    executor::TaskReporter,
    folder::{
        block_groups::spread_over_block_groups,
        parts::{FolderPart, FolderParts, reset},
        scratch::SpaceClaim,
    },
};

/// The limit on folders in use or queued for cleanup, not counting the current batch and large
/// folders. At the limit, new actions wait.
const MAX_FOLDERS: usize = 1024;

/// Folders emptied per blocking task.
const BATCH: usize = 64;

/// Folders with more entries count as large. Removing this many takes a few milliseconds.
const MAX_SMALL_ENTRIES: u64 = 2000;

/// The queue length for large folders. When the queue is full, they are removed inline.
const MAX_LARGE: usize = 64;

/// How long a shutdown waits for the folders of persistent workers that are being killed.
const LAST_FOLDERS_WAIT: Duration = Duration::from_secs(5);

/// How long a shutdown goes on removing large folders, such as those of runners. The next process
/// removes the rest.
const LARGE_FOLDERS_WAIT: Duration = Duration::from_secs(2);

/// The subdirectory for exec roots kept for debugging.
pub(crate) const KEPT_ROOTS_FOLDER: &str = "kept";

/// The subdirectory for staged trees, managed by `bbb-staging`.
pub(crate) const STAGED_TREES_FOLDER: &str = "trees";

/// Makes folders for actions, and removes them.
#[derive(Debug)]
pub struct Cleaner {
    /// The worker's folder, which contains the folders of actions.
    parent: PathBuf,
    /// The number that names the next folder.
    next: AtomicU64,
    queue: mpsc::Sender<UsedFolder>,
    spare: Arc<SparePool>,
}

/// The pool of emptied folders.
#[derive(Debug)]
struct SparePool {
    /// The store's count of lost writes and deleted files when the spare folders were last checked.
    damage_count: AtomicU64,
    /// Each folder with the parts that exist in it.
    folders: Mutex<Vec<(PathBuf, FolderParts)>>,
    limit: usize,
}

/// A folder whose action is over.
#[derive(Debug)]
struct UsedFolder {
    path: PathBuf,
    /// Whether another action may get it.
    is_reusable: bool,
    /// Keeps the folder's space reserved until cleanup is done.
    _claim: Arc<SpaceClaim>,
}

/// The folder of one action. It is cleaned up when this is dropped, unless it is to be kept.
pub struct ActionFolder {
    path: PathBuf,
    /// The parts that already exist. `None` if the folder itself has to be created.
    parts: Option<FolderParts>,
    kept_path: PathBuf,
    is_kept: AtomicBool,
    /// Prevents eviction of a kept folder until it has been moved to `kept_path`.
    kept_space: OnceLock<ExternalPin>,
    is_reusable: AtomicBool,
    /// A place in the cleanup queue. It is reserved at creation, because `drop` cannot wait for
    /// one.
    cleanup_permit: Option<mpsc::OwnedPermit<UsedFolder>>,
    /// The folder's space in the store.
    claim: Arc<SpaceClaim>,
    /// Holds the action's slot while any remaining work still references the folder.
    report: TaskReporter,
}

impl Cleaner {
    /// Takes exclusive ownership of `parent` and removes leftovers in the background, except kept
    /// exec roots and staged trees. Up to `spare` folders are pooled for reuse; pass 0 unless
    /// actions are confined to the parts they are given.
    ///
    /// # Errors
    /// If the folder cannot be created or read.
    pub(crate) fn start(parent: PathBuf, spare: usize, tasks: &TaskGroup) -> io::Result<Self> {
        fs::create_dir_all(&parent)?;
        spread_over_block_groups(&parent);
        let mut leftovers = Vec::new();
        for entry in fs::read_dir(&parent)? {
            let entry = entry?;
            if ![KEPT_ROOTS_FOLDER, STAGED_TREES_FOLDER]
                .map(OsStr::new)
                .contains(&&*entry.file_name())
            {
                leftovers.push(UsedFolder {
                    path: entry.path(),
                    is_reusable: false,
                    _claim: Arc::default(),
                });
            }
        }
        let (queue, folders) = mpsc::channel(MAX_FOLDERS);
        let (large, large_folders) = mpsc::channel(MAX_LARGE);
        let spare =
            Arc::new(SparePool { folders: Mutex::default(), limit: spare, damage_count: 0.into() });
        let emptier = Emptier { spare: Arc::clone(&spare), large };
        let stop = tasks.stop();
        tasks.spawn("cleanup", async move {
            emptier.empty(leftovers).await;
            emptier.run(folders, stop).await;
        });
        tasks.spawn("cleanup of large folders", remove_all(large_folders, tasks.stop()));
        // Folders of the previous process may still await removal, so numbers start from the pid.
        let next = AtomicU64::new(u64::from(std::process::id()) << 32);
        Ok(Self { parent, next, queue, spare })
    }

    /// Discards the spare folders if the store has noticed more lost or deleted files. The cause
    /// may be another program's clean-up job, which would delete these empty folders too.
    pub(crate) fn discard_spares_if_damaged(&self, damage_count: u64) {
        let mut spares = lock(&self.spare.folders);
        if self.spare.damage_count.swap(damage_count, Ordering::Relaxed) != damage_count {
            for (path, _) in spares.drain(..) {
                // If the queue is full, the next process removes the folder.
                let _ = self.queue.try_send(UsedFolder {
                    path,
                    is_reusable: false,
                    _claim: Arc::default(),
                });
            }
        }
    }

    /// Allocates a folder, which may not exist on disk yet and holds the slot of `report`. `name`
    /// prefixes its name if it is kept. Waits while the cleanup queue is full.
    ///
    /// # Errors
    /// If the worker is shutting down.
    pub(crate) async fn folder(
        &self,
        name: &str,
        report: &TaskReporter,
    ) -> Result<ActionFolder, Error> {
        let cleanup_permit = self.queue.clone().reserve_owned().await;
        let cleanup_permit =
            cleanup_permit.map_err(|error| Error::fault("create a folder", error))?;
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let kept_path = self.parent.join(KEPT_ROOTS_FOLDER).join(format!("{name}-{number:x}"));
        let (path, parts) = match self.spare.take() {
            Some((path, parts)) => (path, Some(parts)),
            None => (self.parent.join(format!("{number:x}")), None),
        };
        Ok(ActionFolder {
            path,
            parts,
            kept_path,
            is_kept: AtomicBool::new(false),
            kept_space: OnceLock::new(),
            is_reusable: AtomicBool::new(true),
            cleanup_permit: Some(cleanup_permit),
            claim: Arc::default(),
            report: report.clone(),
        })
    }
}

impl SparePool {
    fn take(&self) -> Option<(PathBuf, FolderParts)> {
        lock(&self.folders).pop()
    }

    /// Empties a folder and adds it to the pool. Returns false if the pool is full. Blocks.
    fn recycle(&self, folder: &Path, budget: &mut Budget) -> Result<bool, Incomplete> {
        // Only this task adds folders, so the pool cannot fill up after the check.
        if lock(&self.folders).len() >= self.limit {
            return Ok(false);
        }
        let parts = reset(folder, budget)?;
        lock(&self.folders).push((folder.to_owned(), parts));
        Ok(true)
    }
}

impl ActionFolder {
    /// Creates the folder and `parts`, where they do not exist yet. Blocks.
    pub(crate) fn make(&self, parts: &[FolderPart]) -> io::Result<()> {
        if self.parts.is_none() {
            fs::create_dir(&self.path)?;
        }
        let existing = self.parts.unwrap_or_default();
        for part in parts.iter().filter(|part| !existing.has(**part)) {
            let path = self.part(*part);
            if part.is_file() {
                drop(fs::File::create_new(path)?);
            } else {
                fs::create_dir(&path)?;
                // The action sees this mode, which the node's umask must not change. Staging sets
                // the modes of the other parts.
                if *part == FolderPart::Temporary {
                    fs::set_permissions(path, fs::Permissions::from_mode(DIRECTORY_MODE))?;
                }
            }
        }
        Ok(())
    }

    /// Tells the scheduler that the command has ended by itself, although a fault keeps it from
    /// having a result.
    pub(crate) fn report_command_ended(&self) {
        self.report.progress(bbb_scheduler::Progress::Uploading);
    }

    /// The folder's space in the store.
    pub fn space_claim(&self) -> &Arc<SpaceClaim> {
        &self.claim
    }

    /// The folder itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of one of its parts.
    pub fn part(&self, part: FolderPart) -> PathBuf {
        self.path.join(part.name())
    }

    /// The directory for spooled blobs and copies of outputs, created on first use.
    pub(crate) fn blobs(&self) -> PathBuf {
        self.path.join("blobs")
    }

    /// The path that a kept folder is moved to.
    pub(crate) fn kept_path(&self) -> &Path {
        &self.kept_path
    }

    /// Keeps the folder for debugging; `space_pin` pins its space in the store. Returns the path
    /// that the folder is moved to on drop.
    pub(crate) fn keep(&self, space_pin: Option<ExternalPin>) -> &Path {
        if let Some(space_pin) = space_pin {
            // Cannot fail, because a folder is kept at most once.
            let _ = self.kept_space.set(space_pin);
        }
        self.is_kept.store(true, Ordering::Relaxed);
        &self.kept_path
    }

    /// Sets whether another action may get the folder.
    pub(crate) fn set_reusable(&self, is_reusable: bool) {
        self.is_reusable.store(is_reusable, Ordering::Relaxed);
    }
}

impl ActionSpace for ActionFolder {
    fn make_plain(&self) -> io::Result<PathBuf> {
        use FolderPart::{Root, Stderr, Stdout, Temporary};
        self.make(&[Temporary, Stdout, Stderr, Root]).map(|()| self.part(Root))
    }

    fn make_overlay(&self) -> io::Result<OverlayFolders> {
        use FolderPart::{Lower, Stderr, Stdout, Temporary, Upper, Work};
        self.make(&[Temporary, Stdout, Stderr, Upper, Work, Lower])?;
        let [upper, work, order] = [Upper, Work, Lower].map(|part| self.part(part));
        Ok(OverlayFolders { upper, work, order })
    }

    fn downloads(&self) -> PathBuf {
        self.blobs()
    }
}

impl Drop for ActionFolder {
    fn drop(&mut self) {
        if self.is_kept.load(Ordering::Relaxed) {
            let moved = self.kept_path.parent().map_or(Ok(()), fs::create_dir_all);
            match moved.and_then(|()| fs::rename(&self.path, &self.kept_path)) {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(
                        id = "keeping_folder_failed", path = %self.path.display(), %error,
                        "Failed to keep an action's folder; removing it. Fix the cause and run the action again"
                    );
                }
            }
        }
        if let Some(cleanup_permit) = self.cleanup_permit.take() {
            let is_reusable = self.is_reusable.load(Ordering::Relaxed);
            let path = std::mem::take(&mut self.path);
            let claim = Arc::clone(&self.claim);
            cleanup_permit.send(UsedFolder { path, is_reusable, _claim: claim });
        }
    }
}

/// Empties folders in order, and passes large ones to a separate task.
#[derive(Clone)]
struct Emptier {
    spare: Arc<SparePool>,
    large: mpsc::Sender<UsedFolder>,
}

impl Emptier {
    /// Empties folders until shutdown, then removes those still queued.
    async fn run(self, mut folders: mpsc::Receiver<UsedFolder>, stop: Stop) {
        let mut batch = Vec::new();
        loop {
            let count = tokio::select! {
                count = folders.recv_many(&mut batch, BATCH) => count,
                () = stop.requested() => break,
            };
            if count == 0 {
                return;
            }
            self.empty(std::mem::take(&mut batch)).await;
        }
        folders.close();
        let receive_all = async { while folders.recv_many(&mut batch, BATCH).await > 0 {} };
        // The next process removes the folders that arrive later.
        let _ = tokio::time::timeout(LAST_FOLDERS_WAIT, receive_all).await;
        batch.iter_mut().for_each(|used| used.is_reusable = false);
        self.empty(batch).await;
    }

    async fn empty(&self, folders: Vec<UsedFolder>) {
        if folders.is_empty() {
            return;
        }
        let emptier = self.clone();
        let emptied = bbb_sync::spawn_blocking(move || {
            folders.into_iter().for_each(|used| emptier.empty_one(used));
        });
        if emptied.await.is_err() {
            tracing::error!(
                id = "removal_panicked",
                "Removal of folders panicked; please report this bug, and restart the node to free their space"
            );
        }
    }

    /// Pools a folder, removes it, or queues it as large. Blocks.
    fn empty_one(&self, used: UsedFolder) {
        let path = &used.path;
        let mut budget = Budget::of(MAX_SMALL_ENTRIES);
        let recycled =
            if used.is_reusable { self.spare.recycle(path, &mut budget) } else { Ok(false) };
        let removed = match recycled {
            Ok(true) => return,
            Err(Incomplete::OverBudget) => Err(Incomplete::OverBudget),
            // An error that prevents reuse also fails the removal, which logs it.
            Ok(false) | Err(Incomplete::Failed(_)) => remove_tree_within(path, &mut budget),
        };
        match removed {
            Ok(()) => {}
            Err(Incomplete::OverBudget) => {
                if let Err(error) = self.large.try_send(used) {
                    remove(&error.into_inner(), Budget::unlimited());
                }
            }
            Err(Incomplete::Failed(error)) => cannot_remove(path, &error),
        }
    }
}

/// Removes large folders until the channel closes, or until shortly after `stop`.
async fn remove_all(mut folders: mpsc::Receiver<UsedFolder>, stop: Stop) {
    let is_late = Arc::new(AtomicBool::new(false));
    let removing = async {
        while let Some(used) = folders.recv().await {
            let budget = Budget::until(Arc::clone(&is_late));
            if bbb_sync::spawn_blocking(move || remove(&used, budget)).await.is_err() {
                tracing::error!(
                    id = "removal_panicked",
                    "Removal of a large folder panicked; please report this bug, and restart the node to free its space"
                );
            }
        }
    };
    let giving_up = async {
        stop.requested().await;
        tokio::time::sleep(LARGE_FOLDERS_WAIT).await;
        is_late.store(true, Ordering::Relaxed);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = removing => {}
        () = giving_up => {}
    }
}

fn remove(used: &UsedFolder, mut budget: Budget) {
    if let Err(Incomplete::Failed(error)) = remove_tree_within(&used.path, &mut budget) {
        cannot_remove(&used.path, &error);
    }
}

fn cannot_remove(path: &Path, error: &io::Error) {
    tracing::warn!(
        id = "folder_removal_failed", path = %path.display(), %error,
        "Failed to remove an action's folder; it still takes space in --cache_dir. Check it for mounts and immutable files, and delete it"
    );
}

/// A reference that keeps a folder from being cleaned up.
pub type SharedFolder = Arc<ActionFolder>;

#[cfg(test)]
mod tests {
    use super::*;

    impl UsedFolder {
        fn test(path: &Path, is_reusable: bool) -> Self {
            Self { path: path.to_owned(), is_reusable, _claim: Arc::default() }
        }
    }

    /// A folder as an action leaves it, with so many files in it.
    fn used(parent: &Path, name: &str, files: u64) -> PathBuf {
        let path = parent.join(name);
        fs::create_dir_all(path.join("tmp")).unwrap();
        for file in 0..files {
            fs::write(path.join("tmp").join(file.to_string()), "").unwrap();
        }
        path
    }

    #[tokio::test]
    async fn large_folders_do_not_delay_small_ones() {
        let folder = tempfile::tempdir().unwrap();
        let (large, mut large_queue) = mpsc::channel(1);
        let spare =
            Arc::new(SparePool { folders: Mutex::default(), limit: 1, damage_count: 0.into() });
        let emptier = Emptier { spare: Arc::clone(&spare), large };
        let paths = [("large", MAX_SMALL_ENTRIES + 10), ("small", 10), ("more", 10)]
            .map(|(name, files)| used(folder.path(), name, files));
        let [large, small, more] = &paths;
        let all = paths.iter().map(|path| UsedFolder::test(path, true));
        emptier.empty(all.collect()).await;
        // This test has not started the remover of large folders.
        assert!(large.exists() && !more.exists());
        let (pooled, _) = spare.take().unwrap();
        assert_eq!(&pooled, small);
        assert_eq!(fs::read_dir(small.join("tmp")).unwrap().count(), 0);
        assert_eq!(large_queue.try_recv().unwrap().path, *large);
        // When the queue is full, large folders are removed inline.
        let again = ["a", "b"].map(|name| used(folder.path(), name, MAX_SMALL_ENTRIES + 10));
        let all = again.iter().map(|path| UsedFolder::test(path, false));
        emptier.empty(all.collect()).await;
        assert!(again[0].exists() && !again[1].exists());
        drop(emptier);
        remove_all(large_queue, TaskGroup::new("test").stop()).await;
        assert!(!again[0].exists());
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_leaves_large_folders_to_the_next_process() {
        let folder = tempfile::tempdir().unwrap();
        let path = used(folder.path(), "runner", 10);
        let (large, large_queue) = mpsc::channel(1);
        let stopped = TaskGroup::new("stopped");
        stopped.shut_down(Duration::ZERO).await;
        let late = async {
            tokio::time::sleep(2 * LARGE_FOLDERS_WAIT).await;
            large.send(UsedFolder::test(&path, false)).await.unwrap();
            drop(large);
        };
        tokio::join!(remove_all(large_queue, stopped.stop()), late);
        assert_eq!(fs::read_dir(path.join("tmp")).unwrap().count(), 10);
    }
}
