//! A cache of numbered copies of large blobs, for input roots that have one blob at several paths.
//!
//! Toolchains often contain one large binary under several names (`clang`, `clang++`, `clang-18`). Each name needs its
//! own inode, but different actions can link to the same copies. Replicas count against the store's limit and are
//! evicted in LRU order together with blobs.

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use bbb_digest::{Digest, InstanceName};
use bbb_disk::{ExternalEntries, ExternalEntry, ExternalPin, input_mtime};
use bbb_reapi::NodeProperties;
use bbb_store::{Error as Storage, PinnedBlob};

use crate::{
    error::{Error, blocking},
    tree_writer::{FileContent, TreeWriter},
};

/// Bounds the table's memory to a few MiB. Further duplicates are copied for each tree.
const MAX_REPLICAS: usize = 16_384;

/// How many replicas can be created at the same time.
const CREATION_LOCKS: usize = 16;

/// Identifies a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ReplicaKey {
    pub(crate) instance: InstanceName,
    pub(crate) digest: Digest,
    pub(crate) is_executable: bool,
    pub(crate) number: usize,
}

/// The replicas of one worker.
#[derive(Debug)]
pub(crate) struct Replicas {
    folder: PathBuf,
    store: Arc<dyn ExternalEntries>,
    next_name: AtomicU64,
    table: Mutex<HashMap<ReplicaKey, Replica>>,
    /// Striped by digest, so that concurrent actions create a replica once.
    creating: [tokio::sync::Mutex<()>; CREATION_LOCKS],
}

/// A replica's file, which is removed on drop, and its space in the store.
#[derive(Debug)]
struct Replica {
    path: PathBuf,
    space: ExternalEntry,
}

/// A replica that cannot be evicted.
#[derive(Debug)]
struct PinnedReplica {
    path: PathBuf,
    _pin: ExternalPin,
}

impl Replicas {
    /// Keeps replicas below the worker's folder, counted in `store`.
    pub(crate) fn new(worker_folder: &Path, store: Arc<dyn ExternalEntries>) -> Arc<Self> {
        // The cleaner may still be removing the folder of the previous process.
        let started = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        Arc::new(Self {
            folder: worker_folder.join(format!("{started:x}.replicas")),
            store,
            next_name: AtomicU64::new(0),
            table: Mutex::default(),
            creating: Default::default(),
        })
    }

    /// The size limit of the store that replicas count against.
    pub(crate) fn limit_bytes(&self) -> u64 {
        self.store.limit_bytes()
    }

    /// Pins a replica, creating it from `content` if needed. Returns `None` if the cache has no space for it.
    pub(crate) async fn pin(
        self: &Arc<Self>,
        key: ReplicaKey,
        content: &FileContent,
    ) -> Result<Option<Arc<dyn PinnedBlob>>, Error> {
        let stripe = usize::from(key.digest.hash()[0]) % CREATION_LOCKS;
        let _creating = self.creating[stripe].lock().await;
        if let Some(pinned) = self.table().get(&key).and_then(Replica::pin) {
            return Ok(Some(pinned));
        }
        if self.table().len() >= MAX_REPLICAS {
            return Ok(None);
        }
        let name = self.next_name.fetch_add(1, Ordering::Relaxed).to_string();
        let path = self.folder.join(&name);
        let on_eviction = self.on_eviction(key.clone(), path.clone());
        let replica = match self.store.take(key.digest.size_bytes(), on_eviction).await {
            Ok(space) => Replica { path, space },
            Err(Storage::Full { .. }) => return Ok(None),
            Err(error) => return Err(Error::storage("reserve space for a duplicate input", error)),
        };
        let Some(pinned) = replica.pin() else { return Ok(None) };
        let replicas = Arc::clone(self);
        let content = content.clone();
        blocking("copy a duplicate input", move || {
            let created = replicas.create_file(&name, key.is_executable, &content);
            created.map_err(|error| Error::fault("copy a duplicate input", error))?;
            let _replaced = replicas.table().insert(key, replica);
            Ok(Some(pinned))
        })
        .await
    }

    fn create_file(
        &self,
        name: &str,
        is_executable: bool,
        content: &FileContent,
    ) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let mut folder = TreeWriter::open(self.folder.clone())?;
        folder.make_file("", name, is_executable, NodeProperties::default(), content)
    }

    fn on_eviction(self: &Arc<Self>, key: ReplicaKey, path: PathBuf) -> Box<dyn FnOnce() + Send> {
        let replicas = Arc::downgrade(self);
        Box::new(move || {
            let Some(replicas) = replicas.upgrade() else { return };
            let mut table = replicas.table();
            if table.get(&key).is_some_and(|replica| replica.path == path) {
                // Removing a large file takes time, so unlock first.
                let _evicted = table.remove(&key);
                drop(table);
            }
        })
    }

    fn table(&self) -> MutexGuard<'_, HashMap<ReplicaKey, Replica>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// Returns `None` if the replica is being evicted or may be damaged.
    fn pin(&self) -> Option<Arc<dyn PinnedBlob>> {
        let pin = self.space.pin().filter(|_| !self.space.is_suspect())?;
        self.space.used();
        Some(Arc::new(PinnedReplica { path: self.path.clone(), _pin: pin }))
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // The file may never have been created. Leftovers are removed at the next start.
        let _ = fs::remove_file(&self.path);
    }
}

impl PinnedBlob for PinnedReplica {
    fn place_at(&self, to: &Path) -> bbb_store::Result<()> {
        let link = || {
            // As in the store, a write from outside shows in the modification time.
            if self.path.symlink_metadata()?.modified()? != input_mtime() {
                return Err(io::Error::other("the file was modified"));
            }
            fs::hard_link(&self.path, to)
        };
        link().map_err(|error| Storage::unavailable("linking a replica", error))
    }
}
