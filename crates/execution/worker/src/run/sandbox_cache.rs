//! The folders of `--sandbox_cache`, in which tools keep files from one action to the next.
//!
//! Actions share a folder, also while they run, if they have the same [`SharingKey`]. Each folder
//! is an entry of the store, which evicts it whole while no action has it. None outlives the
//! process, because a crash may leave a tool's files half written.

use std::{
    collections::{BTreeMap, HashMap},
    fs, mem,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::{ExternalEntries, ExternalEntry, ExternalPin};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::status::Code;
use bbb_sandbox_api::{CacheMount, remove_tree};
use bbb_scheduler::Restrictions;
use bbb_sync::lock;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use crate::{
    error::{Error, RetryCause, blocking},
    folder::scratch::measure,
    load::LoadedAction,
};

/// Folders in use are measured this often, or so rarely that it takes a twentieth of a core.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
const PAUSE_PER_MEASURING: u32 = 20;

/// A larger folder is replaced by an empty one, because a folder that is always in use would never
/// be evicted.
const MAX_PERCENT_OF_STORE: u64 = 50;

/// All cache folders of a worker.
#[derive(Debug)]
pub(crate) struct SandboxCaches {
    /// Where commands see the subfolders.
    mount_points: Vec<PathBuf>,
    parent: PathBuf,
    /// Numbers the folders. It starts at the current time, because the folders of the last process
    /// may still await their removal.
    next_number: AtomicU64,
    store: Arc<dyn ExternalEntries>,
    /// The folders that new actions get.
    current: Mutex<HashMap<SharingKey, Arc<CacheFolder>>>,
    /// Held while a folder is created, so that the first actions with one key get the same one.
    creating: tokio::sync::Mutex<()>,
    /// A clone of each guard, kept until its action has ended and the folder was measured again.
    unmeasured: Mutex<Vec<Arc<CacheGuard>>>,
    has_unmeasured: Notify,
}

/// Actions share a cache folder only if this key is equal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SharingKey {
    instance: InstanceName,
    restrictions: Restrictions,
    /// Reproducible images give all files one time, so a tool could take one's files for another's.
    image: Option<Digest>,
    /// Changes when an operator withdraws results, so that files from before are not used either.
    trust_epoch: u64,
    /// Rises when the disk loses writes or files, which may have damaged the older folders.
    damage_count: u64,
}

#[derive(Debug)]
struct CacheFolder {
    path: PathBuf,
    entry: ExternalEntry,
    last_input_time: Arc<Mutex<Option<SystemTime>>>,
    /// Set when the store has no room for what the folder holds.
    has_overflowed: watch::Sender<bool>,
}

/// Keeps a folder for one action, or for one persistent worker.
#[derive(Debug)]
pub(crate) struct CacheGuard {
    pub(crate) mounts: Vec<CacheMount>,
    /// False for an empty folder that only this action gets.
    pub(crate) is_shared: bool,
    _pin: ExternalPin,
    folder: Arc<CacheFolder>,
}

impl SandboxCaches {
    /// Keeps the folders in `parent`, which its owner empties at each start, and measures them in
    /// `tasks`.
    pub(crate) fn start(
        mount_points: Vec<PathBuf>,
        parent: PathBuf,
        store: Arc<dyn ExternalEntries>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let caches = Arc::new(Self {
            mount_points,
            parent,
            next_number: (UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64).into(),
            store,
            current: Mutex::default(),
            creating: tokio::sync::Mutex::default(),
            unmeasured: Mutex::default(),
            has_unmeasured: Notify::new(),
        });
        tasks.spawn_until_stop("sandbox caches", Arc::clone(&caches).run_accounting());
        caches
    }

    /// The folder for `loaded`. Rechecks and probes get an empty one, so that they depend on no
    /// earlier action. So does a last attempt, so that only its own files can make it overflow.
    pub(crate) async fn open(
        self: &Arc<Self>,
        loaded: &LoadedAction,
        image: Option<Digest>,
    ) -> Result<Arc<CacheGuard>, Error> {
        let task = &loaded.task;
        let key = &task.submission.key;
        let is_shared = !key.restrictions.is_check() && !loaded.is_last_attempt();
        let sharing_key = SharingKey {
            instance: key.instance.clone(),
            restrictions: key.restrictions.clone(),
            image,
            trust_epoch: task.submission.trust_epoch,
            damage_count: self.store.damage_count(),
        };
        let _creating = self.creating.lock().await;
        let known = lock(&self.current).get(&sharing_key).filter(|_| is_shared).cloned();
        let (pin, folder) = match known.and_then(|folder| Some((folder.entry.pin()?, folder))) {
            Some(pinned) => pinned,
            None => self.create(is_shared.then_some(sharing_key)).await?,
        };
        let mounts = self.mounts(&folder.path);
        let cache = Arc::new(CacheGuard { mounts, is_shared, _pin: pin, folder });
        lock(&self.unmeasured).push(Arc::clone(&cache));
        self.has_unmeasured.notify_one();
        Ok(cache)
    }

    async fn create(
        self: &Arc<Self>,
        sharing_key: Option<SharingKey>,
    ) -> Result<(ExternalPin, Arc<CacheFolder>), Error> {
        const WHAT: &str = "create a folder for --sandbox_cache";
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let path = self.parent.join(format!("cache-{number:x}"));
        let on_eviction = {
            let caches = Arc::downgrade(self);
            let path = path.clone();
            move || {
                remove(&path);
                caches.upgrade().inspect(|caches| caches.retire(&path));
            }
        };
        let entry = self
            .store
            .add(0, Box::new(on_eviction))
            .await
            .map_err(|error| Error::fault(WHAT, error))?;
        let pin = entry.pin().ok_or_else(|| Error::fault(WHAT, "the store is full"))?;
        for CacheMount { folder, .. } in self.mounts(&path) {
            fs::create_dir_all(folder).map_err(|error| Error::fault(WHAT, error))?;
        }
        let folder = Arc::new(CacheFolder {
            path,
            entry,
            last_input_time: Arc::default(),
            has_overflowed: watch::Sender::new(false),
        });
        lock(&self.current)
            .extend(sharing_key.map(|sharing_key| (sharing_key, Arc::clone(&folder))));
        Ok((pin, folder))
    }

    fn mounts(&self, folder: &Path) -> Vec<CacheMount> {
        let mount = |(index, point): (usize, &PathBuf)| CacheMount {
            folder: folder.join(index.to_string()),
            point: point.clone(),
        };
        self.mount_points.iter().enumerate().map(mount).collect()
    }

    /// Gives the folder to no further action.
    fn retire(&self, path: &Path) {
        lock(&self.current).retain(|_, folder| folder.path != path);
    }

    /// Gives the folder of `cache` to no further action, because a write to it may have failed.
    pub(crate) fn discard(&self, cache: &CacheGuard) {
        self.retire(&cache.folder.path);
    }

    async fn run_accounting(self: Arc<Self>) {
        let mut pause = MEASURE_EVERY;
        loop {
            if lock(&self.unmeasured).is_empty() {
                self.has_unmeasured.notified().await;
            }
            sleep(pause).await;
            let began = Instant::now();
            let uses = mem::take(&mut *lock(&self.unmeasured));
            let folders: BTreeMap<_, _> =
                uses.iter().map(|it| (it.folder.path.clone(), Arc::clone(&it.folder))).collect();
            let (ended, ongoing): (Vec<_>, _) =
                uses.into_iter().partition(|it| Arc::strong_count(it) == 1);
            lock(&self.unmeasured).extend(ongoing);
            for folder in folders.values() {
                self.account(folder).await;
            }
            pause = MEASURE_EVERY.max(began.elapsed() * PAUSE_PER_MEASURING);
            drop(ended);
            for unused in folders.into_values().filter_map(Arc::into_inner) {
                let path = unused.path.clone();
                let _ = bbb_sync::spawn_blocking(move || remove(&path)).await;
            }
        }
    }

    /// Makes the store count what the folder holds now.
    async fn account(&self, folder: &CacheFolder) {
        let path = folder.path.clone();
        let usage =
            blocking("measure a cache", move || Ok(measure(&path).ok())).await.ok().flatten();
        let bytes = usage.map_or(0, |usage| usage.bytes);
        let has_overflowed = folder.entry.resize(bytes).await.is_err();
        let is_too_large = bytes > self.store.limit_bytes() / 100 * MAX_PERCENT_OF_STORE;
        if has_overflowed || is_too_large || usage.is_none_or(|usage| usage.is_incomplete) {
            tracing::info!(
                bytes,
                "Replacing a --sandbox_cache that is too large or cannot be measured"
            );
            self.retire(&folder.path);
        }
        folder.has_overflowed.send_replace(has_overflowed);
    }
}

impl CacheGuard {
    /// The latest time that any persistent worker with this folder has given to its inputs.
    pub(crate) fn last_input_time(&self) -> Arc<Mutex<Option<SystemTime>>> {
        Arc::clone(&self.folder.last_input_time)
    }

    /// Returns when the command must stop, because the folder does not fit into the store.
    pub(crate) async fn overflow(&self) -> Error {
        let _never_closed = self.folder.has_overflowed.subscribe().wait_for(|it| *it).await.is_ok();
        let why =
            "the folders of --sandbox_cache have outgrown the worker's --cache_size; raise it";
        if self.is_shared {
            Error::Retry(RetryCause::Action, why.into())
        } else {
            Error::Refused(Code::FailedPrecondition, why.into())
        }
    }
}

fn remove(folder: &Path) {
    if let Err(error) = remove_tree(folder) {
        tracing::warn!(
            id = "sandbox_cache_removal_failed", path = %folder.display(), %error,
            "Failed to remove a folder of --sandbox_cache; it takes space until the next start. Check it for mounts and immutable files"
        );
    }
}
