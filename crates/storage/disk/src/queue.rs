//! Implements `QueueStore`: keeps the pending write-backs of `--write_back`.
//!
//! A pending blob is a pinned blob of the store with a second hard link in the queue's folder, so
//! it takes no more space. A pending result is a file there, with a reservation.

mod folder;

use std::{
    io, mem,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    ActionResult, EntryKind, Error, OnAdded, QueueEntry, QueueStore, Result, RetainedSpace, Source,
    blocking, open_as_source,
};
use bbb_sync::lock;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use self::folder::QueueFolder;
use crate::{
    Disk,
    batcher::{BATCH_COST, Batcher, JobReceiver},
    instance::DiskInstance,
    layout::FileKind,
    links::Linkable,
    read::read_from_kernel_caches,
};

/// A thread replies after this many changes of the folder.
const CHANGES_PER_BATCH: usize = 64;

/// Changes the folder, and returns the reply to its caller. Both block.
type FolderChange = Box<dyn FnOnce() -> Reply + Send>;
type Reply = Box<dyn FnOnce()>;

pub(super) struct DiskQueue {
    disk: Arc<Disk>,
    folder: Arc<QueueFolder>,
    changes: Batcher<FolderChange>,
    /// The entries of the previous process, until they are resumed.
    leftovers: Mutex<Vec<QueueEntry>>,
}

impl DiskQueue {
    pub(super) async fn open(disk: &Arc<Disk>) -> Result<Self> {
        let path = disk.layout.queue();
        let opening = blocking("writing back", move || {
            let what = format!("opening {}", path.display());
            QueueFolder::open(path).map_err(|error| Error::unavailable(what, error))
        });
        let (folder, leftovers) = opening.await?;
        Ok(Self {
            disk: Arc::clone(disk),
            folder: Arc::new(folder),
            changes: Batcher::new(run_batch),
            leftovers: leftovers.into(),
        })
    }

    async fn pin(&self, instance: &InstanceName, digest: Digest) -> Result<Linkable> {
        DiskInstance::new(&self.disk, instance).pin_file(digest, FileKind::Blob).await
    }

    /// Retains the space of an entry from the previous process. Restores a blob that was evicted
    /// meanwhile.
    async fn retain(&self, entry: &QueueEntry) -> Result<RetainedSpace> {
        let QueueEntry { instance, digest, .. } = entry;
        if entry.kind == EntryKind::Blob {
            if let Ok(blob) = self.pin(instance, *digest).await {
                return Ok(Some(Box::new(blob)));
            }
            let restored = match self.read_blob(entry).await {
                Ok(source) => self.disk.cas(instance).put(*digest, source).await,
                Err(error) => Err(Error::unavailable("reading a pending write-back", error)),
            };
            match restored {
                Ok(()) => return Ok(Some(Box::new(self.pin(instance, *digest).await?))),
                Err(error) => {
                    tracing::warn!(
                        id = "pending_write_not_restored", %digest, %error,
                        "Failed to restore a pending write-back to the local cache; it stays queued for upload"
                    );
                }
            }
        }
        let size_bytes = match entry.kind {
            EntryKind::Blob => digest.size_bytes(),
            EntryKind::Result => self.folder.len(entry),
        };
        match self.disk.reserve_file(size_bytes).await {
            Ok(reservation) => Ok(Some(Box::new(reservation))),
            Err(error) => {
                tracing::warn!(
                    id = "pending_write_too_large", %digest, %error,
                    "A pending write-back does not fit in --cache_size; disk use may exceed the limit until it is uploaded. Keep space free until then"
                );
                Ok(None)
            }
        }
    }

    /// Numbers an entry, has `write` create its file, and passes it to `added`. That goes on if
    /// this call is cancelled.
    async fn add(
        &self,
        (instance, kind, digest): (&InstanceName, EntryKind, Digest),
        write: impl FnOnce(&QueueFolder, &QueueEntry) -> Result<RetainedSpace> + Send + 'static,
        added: OnAdded,
    ) -> Result<()> {
        let folder = Arc::clone(&self.folder);
        let instance = instance.clone();
        let add = move || {
            let entry = folder.entry(&instance, kind, digest);
            let written = write(&folder, &entry);
            move || {
                if !added(entry.clone(), written?) {
                    folder.remove(&entry);
                }
                Ok(())
            }
        };
        self.in_batch(add).await?
    }

    /// Runs `change` on a blocking thread, and the function that it returns after the whole batch.
    async fn in_batch<T: Send + 'static, F: FnOnce() -> T + 'static>(
        &self,
        change: impl FnOnce() -> F + Send + 'static,
    ) -> Result<T> {
        let (sender, replied) = oneshot::channel();
        let job = move || -> Reply {
            let finish = change();
            Box::new(move || drop(sender.send(finish())))
        };
        self.changes.submit(Box::new(job), BATCH_COST / CHANGES_PER_BATCH).await;
        replied.await.map_err(|error| Error::unavailable("writing back", io::Error::other(error)))
    }
}

/// Replies after the whole batch, so that the runtime is woken once.
fn run_batch(changes: &mut JobReceiver<FolderChange>) {
    let replies = Vec::from_iter(changes.take(BATCH_COST).into_iter().map(|change| change()));
    for reply in replies {
        reply();
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl QueueStore for DiskQueue {
    fn limit_bytes(&self) -> u64 {
        self.disk.index().limit_bytes()
    }

    async fn resume(&self) -> Result<Vec<(QueueEntry, RetainedSpace)>> {
        let leftovers = mem::take(&mut *lock(&self.leftovers));
        let mut entries = Vec::with_capacity(leftovers.len());
        for entry in leftovers {
            let space = self.retain(&entry).await?;
            entries.push((entry, space));
        }
        Ok(entries)
    }

    async fn has_space(&self, size_bytes: u64) -> bool {
        self.disk.reserve_file(size_bytes).await.is_ok()
    }

    async fn add_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        added: OnAdded,
    ) -> Result<()> {
        let blob = self.pin(instance, digest).await?;
        let write = move |folder: &QueueFolder, entry: &QueueEntry| -> Result<RetainedSpace> {
            folder.add_blob(entry, &blob)?;
            Ok(Some(Box::new(blob)))
        };
        self.add((instance, EntryKind::Blob, digest), write, added).await
    }

    async fn add_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        added: OnAdded,
    ) -> Result<()> {
        let bytes = folder::encode(instance, action, result);
        let reservation = self.disk.reserve_file(bytes.len() as u64).await?;
        let write = move |folder: &QueueFolder, entry: &QueueEntry| -> Result<RetainedSpace> {
            folder.add_result(entry, &bytes)?;
            Ok(Some(Box::new(reservation)))
        };
        self.add((instance, EntryKind::Result, action), write, added).await
    }

    async fn durably(&self, write: BoxFuture<'_, Result<()>>) -> Result<()> {
        self.disk.durably(write).await
    }

    async fn read_blob(&self, entry: &QueueEntry) -> io::Result<Source> {
        let path = self.folder.path(entry);
        match read_from_kernel_caches(&path, entry.digest.size_bytes()) {
            Some(bytes) => Ok(bytes.into()),
            None => open_as_source(entry.digest, path).await,
        }
    }

    async fn read_result(&self, entry: &QueueEntry) -> io::Result<Option<ActionResult>> {
        let folder = Arc::clone(&self.folder);
        let entry = entry.clone();
        bbb_sync::spawn_blocking(move || folder.result(&entry)).await?
    }

    async fn remove(&self, entry: &QueueEntry) {
        let folder = Arc::clone(&self.folder);
        let entry = entry.clone();
        let remove = move || {
            folder.remove(&entry);
            || ()
        };
        // Fails only when the runtime shuts down. The next process then uploads the entry again.
        let _ = self.in_batch(remove).await;
    }

    fn location(&self, entry: &QueueEntry) -> String {
        self.folder.path(entry).display().to_string()
    }
}
