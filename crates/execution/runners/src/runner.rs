//! One runner: a sandbox, the folder that holds its checkout and its home, and that folder's entry
//! in the store.

use std::{
    collections::HashSet,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::SystemTime,
};

use bbb_digest::Digest;
use bbb_disk::{ExternalEntries, ExternalEntry, ExternalPin};
use bbb_platform::run::HOME;
use bbb_sandbox_api::{OpenFolders, remove_tree};
use bbb_store::Subtree;
use bbb_sync::lock;
use bbb_worker::{
    Error,
    parts::{
        DiskDamageCheck, FolderPart, SANDBOX_GRACE, SharedFolder, blocking, blocking_io, measure,
    },
};
use futures::{StreamExt as _, stream};
use tokio::{runtime::Handle, time};

use crate::{
    call::Call,
    files::{RunnerFiles, Turn, rest_of_second},
    kept::KeptPaths,
    lineage::Lineage,
    pool::Pool,
    sandbox::RunnerSandbox,
    saves::{Save, restore::Restore},
};

/// An idle runner may take 1/N of the store.
const STORE_SHARE: u64 = 2;

const CONCURRENT_FETCHES: usize = 64;

/// A sandbox between calls or during one. Dropping it kills its processes and removes its folder in
/// the background.
pub(crate) struct Runner {
    pub(crate) sandbox: RunnerSandbox,
    /// Shared with blocking work.
    pub(crate) files: Arc<Mutex<RunnerFiles>>,
    pub(crate) space: Arc<RunnerSpace>,
    /// The folders that its processes had open when they were suspended.
    pub(crate) open: Arc<OpenFolders>,
    pub(crate) lineage: Lineage,
    /// Protects it from eviction during a call, and while a CI job holds it.
    pub(crate) pin: Option<ExternalPin>,
    /// The directories of the tree in `files`.
    directories: HashSet<Digest>,
    /// When the last update began.
    updated: SystemTime,
    damage_check: DiskDamageCheck,
}

/// A runner's folder and its entry in the store. While a call runs, the disk monitor counts what
/// the folder has grown by.
pub(crate) struct RunnerSpace {
    pub(crate) folder: SharedFolder,
    entry: ExternalEntry,
    /// The size of `entry`.
    counted_bytes: AtomicU64,
    pub(crate) has_changed: AtomicBool,
}

impl Runner {
    /// Starts a runner for `call`, which is empty or has what the job inherits of `save`.
    pub(crate) async fn start(call: &Call, save: Option<&Save>) -> Result<Self, Error> {
        const WHAT: &str = "start a runner";
        let Call { runners, prepared, .. } = call;
        let folder = runners.worker.cleaner.lasting_folder(prepared.has_image()).await?;
        // With this link, the folder resolves the absolute paths that the command sees.
        symlink(FolderPart::Root.name(), folder.path().join(HOME.trim_start_matches('/')))
            .map_err(|error| Error::fault(WHAT, error))?;
        let on_evict = evict(Arc::downgrade(&runners.pool), folder.path());
        let (restore, lineage) = match save {
            Some(save) => (Some(Restore::plan(call, save).await?), Lineage::of_save(save)),
            None => (None, Lineage::of_cold_start()),
        };
        let bytes = restore.as_ref().map_or(0, |restore| restore.size.disk_bytes);
        let entry = runners.store.add(bytes, on_evict).await;
        let entry = entry.map_err(|error| Error::fault(WHAT, error))?;
        let pin = entry.pin().ok_or_else(|| Error::fault(WHAT, "the store is full"))?;
        if let Some(restore) = restore {
            Arc::new(restore).write(&folder).await?;
        }
        Ok(Self {
            sandbox: RunnerSandbox::start(call, &folder).await?,
            files: Arc::new(Mutex::new(RunnerFiles::new(Arc::clone(&folder), prepared.user))),
            space: Arc::new(RunnerSpace {
                folder,
                entry,
                counted_bytes: AtomicU64::new(bytes),
                has_changed: AtomicBool::new(false),
            }),
            open: Arc::default(),
            lineage,
            pin: Some(pin),
            directories: HashSet::new(),
            updated: SystemTime::UNIX_EPOCH,
            damage_check: prepared.damage_check.clone(),
        })
    }

    /// Protects an idle runner from eviction. `None` if it has lost files or processes meanwhile.
    pub(crate) async fn pin_if_intact(&mut self) -> Option<()> {
        self.damage_check.check().ok()?;
        let sample = self.sandbox.session.control().measure().await.ok()?;
        self.pin = Some(self.space.entry.pin()?);
        (!sample.has_lost_process).then_some(())
    }

    /// Ends what an earlier job has left running. Also returns the paths that the job of `call`
    /// takes over.
    pub(crate) async fn end_job(mut self, call: &Call) -> Result<(Self, KeptPaths), Error> {
        let kept;
        (self.sandbox, kept) = self.sandbox.end_job(call, &self.space.folder).await?;
        let open = self.sandbox.session.control().suspend().await;
        self.open = Arc::new(open.map_err(|error| Error::fault("suspend a runner", error))?);
        Ok((self, kept))
    }

    /// Makes the sent files those of `call`, and lets the processes continue. Returns the paths of
    /// the files whose edits this has undone.
    pub(crate) async fn update(&mut self, call: &Call, turn: Turn) -> Result<Vec<PathBuf>, Error> {
        const WHAT: &str = "update the runner's files";
        let Call { runners, prepared, tree, .. } = call;
        // The files at the top are no sources, and may differ in each call.
        let is_edited = tree.children().any(|(_, it)| !self.directories.contains(&it.digest()));
        let earlier = std::mem::take(&mut self.directories);
        let mut changed = Vec::new();
        list_changes(tree, &earlier, &mut self.directories, &mut changed);
        if let Some(files) = runners.worker.coordinator.local_files(prepared.task()) {
            // The copy below reads one blob after another, and reports those that fail.
            let fetch = async |digest| drop(files.pin(digest, /* executable */ false).await);
            stream::iter(changed).for_each_concurrent(CONCURRENT_FETCHES, fetch).await;
        }
        if is_edited {
            // Python, for one, takes two versions of equal length within a second for the same.
            time::sleep(rest_of_second(self.updated)).await;
            self.updated = SystemTime::now();
        }
        let (files, open, tree) =
            (Arc::clone(&self.files), Arc::clone(&self.open), Arc::clone(tree));
        let read = call.blob_reader();
        let update = move || {
            let updated = lock(&files).check_out(&tree, turn, &read, &open);
            updated.map_err(|error| match error.downcast() {
                Ok(error) => Error::storage(WHAT, error),
                Err(error) => Error::fault(WHAT, error),
            })
        };
        let restored = blocking(WHAT, update).await?;
        if is_edited {
            self.updated = SystemTime::now();
        }
        let resumed = self.sandbox.session.control().resume().await;
        resumed.map(|()| restored).map_err(|error| Error::fault(WHAT, error))
    }
}

impl RunnerSpace {
    pub(crate) fn counted_bytes(&self) -> u64 {
        self.counted_bytes.load(Ordering::Relaxed)
    }

    /// Itself, once after each call.
    pub(crate) fn if_changed(self: &Arc<Self>) -> Option<Arc<Self>> {
        self.has_changed.swap(false, Ordering::Relaxed).then(|| Arc::clone(self))
    }

    /// Makes the store count what the folder holds now. Returns false if that is too much.
    pub(crate) async fn account(&self, store: &dyn ExternalEntries) -> bool {
        let Some(_pin) = self.entry.pin() else { return false };
        let path = self.folder.path().to_owned();
        let Ok(usage) = blocking_io("measure a runner", move || measure(&path)).await else {
            return false;
        };
        self.counted_bytes.store(usage.bytes, Ordering::Relaxed);
        usage.bytes <= store.limit_bytes() / STORE_SHARE
            && self.entry.resize(usage.bytes).await.is_ok()
    }
}

/// What the store calls to evict the idle runner in `folder`. It must free the space itself.
fn evict(pool: Weak<Pool<Runner>>, folder: &Path) -> Box<dyn FnOnce() + Send> {
    let (path, runtime) = (folder.to_owned(), Handle::current());
    Box::new(move || {
        let is_meant = |runner: &Runner| runner.space.folder.path() == path;
        let Some(runner) = pool.upgrade().and_then(|it| it.remove_idle(is_meant)) else {
            return;
        };
        let Runner { sandbox, space, .. } = runner;
        let _ = runtime.block_on(async { time::timeout(SANDBOX_GRACE, sandbox.end()).await });
        for part in [FolderPart::Root, FolderPart::Temporary, FolderPart::ImageUpper] {
            // The cleaner tries again when it gets the folder, and reports a failure.
            let _ = remove_tree(&space.folder.part(part));
        }
    })
}

/// Adds the directories of `tree` to `all`, and the files of those that are not among the `earlier`
/// ones to `changed`.
fn list_changes(
    tree: &Subtree,
    earlier: &HashSet<Digest>,
    all: &mut HashSet<Digest>,
    changed: &mut Vec<Digest>,
) {
    let mut pending = vec![tree];
    while let Some(tree) = pending.pop() {
        if !all.insert(tree.digest()) {
            continue;
        }
        if !earlier.contains(&tree.digest()) {
            changed.extend(tree.directory().files.iter().map(|file| file.digest));
        }
        pending.extend(tree.children().map(|(_, below)| &**below));
    }
}
