//! All bucket access for build events, with deadlines and retries. While the bucket is unreachable,
//! writes go to a local [`Spool`] and are uploaded later, so that an outage does not fail builds.

mod clock;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bbb_bucket_errors::retried;
use bbb_sync::{Backoff, with_causes};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};
use serde::Serialize;
use tokio::{
    sync::{Notify, RwLock},
    time::{sleep, timeout},
};

use self::clock::StoreClock;
use crate::error::Error;

/// How long a build waits for the bucket before its events go to the spool.
const SPOOL_AFTER: Duration = Duration::from_secs(3);
/// How long a build waits for reads while the bucket is unreachable: long enough for the local
/// spool.
const SPOOL_READ_WITHIN: Duration = Duration::from_millis(200);
/// The deadline of other requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The pauses between attempts to upload the spool.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// How many requests one operation makes at once.
pub(crate) const CONCURRENT_REQUESTS: usize = 8;
/// What a spooled file takes beside its content.
const FILE_BYTES: u64 = 4096;

/// A local store that takes events while the bucket does not.
#[derive(Clone, Debug)]
pub struct Spool {
    /// The local object store. Its writes must be durable.
    pub objects: Arc<dyn ObjectStore>,
    /// The size limit. Events that do not fit are dropped and counted.
    pub max_bytes: u64,
}

/// Events that this node has acknowledged and the bucket does not have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Backlog {
    /// The size of the spool.
    pub spooled_bytes: u64,
    /// Events lost since the node started, because they could not be spooled either.
    pub dropped_events: u64,
}

pub(crate) struct EventStore {
    bucket: Arc<dyn ObjectStore>,
    spool: Option<Spool>,
    /// Set from a failed write until an upload from the spool succeeds.
    is_unreachable: AtomicBool,
    spooled_bytes: AtomicU64,
    /// Held exclusively to count the spool, and shared to write to it.
    spool_recount: RwLock<()>,
    spool_written: Notify,
    clock: StoreClock,
    pub dropped_events: AtomicU64,
}

impl EventStore {
    pub(crate) fn new(bucket: Arc<dyn ObjectStore>, spool: Option<Spool>) -> Self {
        Self {
            bucket,
            spool,
            is_unreachable: AtomicBool::new(false),
            spooled_bytes: AtomicU64::new(0),
            spool_recount: RwLock::new(()),
            spool_written: Notify::new(),
            clock: StoreClock::default(),
            dropped_events: AtomicU64::new(0),
        }
    }

    pub(crate) fn backlog(&self) -> Backlog {
        Backlog {
            spooled_bytes: self.spooled_bytes.load(Relaxed),
            dropped_events: self.dropped_events.load(Relaxed),
        }
    }

    /// The time since `written`, which is a time of the bucket's clock.
    pub(crate) async fn age(&self, written: SystemTime) -> Duration {
        if !self.is_unreachable.load(Relaxed) {
            self.clock.check(&*self.bucket).await;
        }
        self.clock.at(SystemTime::now()).duration_since(written).unwrap_or_default()
    }

    /// The result of `reads`, unless they fail or a build would have to wait for them.
    pub(crate) async fn unless_slow<T>(
        &self,
        reads: impl Future<Output = Result<T, Error>>,
    ) -> Option<T> {
        let max_wait =
            if self.is_unreachable.load(Relaxed) { SPOOL_READ_WITHIN } else { SPOOL_AFTER };
        timeout(max_wait, reads).await.ok()?.ok()
    }

    /// Writes to the bucket.
    pub(crate) async fn put(&self, path: &Path, bytes: Bytes) -> Result<(), Error> {
        send(|| self.bucket.put(path, bytes.clone().into())).await.map(drop)
    }

    /// Writes to the bucket if it answers soon, or else to the spool.
    pub(crate) async fn put_or_spool(&self, path: &Path, bytes: Bytes) -> Result<(), Error> {
        let Some(spool) = &self.spool else { return self.put(path, bytes).await };
        if !self.is_unreachable.load(Relaxed) {
            let written = timeout(SPOOL_AFTER, self.put(path, bytes.clone())).await;
            let Err(error) = written.map_err(Error::from).flatten() else { return Ok(()) };
            if !self.is_unreachable.swap(true, Relaxed) {
                let error = with_causes(&error);
                tracing::warn!(
                    id = "events_spooled",
                    error,
                    "Failed to write build events to the bucket; spooling them. Fix the bucket before the spool is full"
                );
            }
        }
        let _writing = self.spool_recount.read().await;
        // The uploader can be woken already, because the lock delays its recount until this write
        // has ended. The recount corrects `spooled_bytes` if the write fails.
        self.spool_written.notify_one();
        let size = bytes.len() as u64 + FILE_BYTES;
        let grown = |total| Some(total + size).filter(|total| *total <= spool.max_bytes);
        if self.spooled_bytes.try_update(Relaxed, Relaxed, grown).is_err() {
            let source = "it is full".into();
            return Err(object_store::Error::Generic { store: "spool", source }.into());
        }
        send(|| spool.objects.put(path, bytes.clone().into())).await.map(drop)
    }

    pub(crate) async fn get(&self, path: &Path) -> Result<Bytes, Error> {
        if let Some(spool) = self.spool_in_use()
            && let Ok(bytes) = read(spool, path).await
        {
            return Ok(bytes);
        }
        send(|| read(&*self.bucket, path)).await
    }

    /// Lists both stores. While the bucket is unreachable, it is skipped if the spool has events in
    /// `folder`. A spooled heartbeat is not enough for that, because the build would seem to have
    /// no events.
    pub(crate) async fn list(&self, folder: &Path) -> Result<Vec<ObjectMeta>, Error> {
        let mut objects = Vec::new();
        if let Some(spool) = self.spool_in_use() {
            objects = list(spool, folder).await?;
            for meta in &mut objects {
                meta.last_modified = self.clock.at(meta.last_modified.into()).into();
            }
        }
        // Only chunks of events have this extension.
        let has_events = objects.iter().any(|meta| meta.location.extension() == Some("zst"));
        if !has_events || !self.is_unreachable.load(Relaxed) {
            objects.extend(list(&*self.bucket, folder).await?);
        }
        Ok(objects)
    }

    /// Lists a folder of the bucket that can be large.
    pub(crate) fn scan(
        &self,
        folder: &str,
    ) -> stream::BoxStream<'static, Result<ObjectMeta, Error>> {
        let objects = self.bucket.list(Some(&folder.into()));
        stream::try_unfold(objects, |mut objects| async {
            let next = timeout(REQUEST_TIMEOUT, objects.try_next()).await??;
            Ok(next.map(|meta| (meta, objects)))
        })
        .boxed()
    }

    /// Deletes from both stores. An absent object is no error.
    pub(crate) async fn delete(&self, paths: Vec<Path>) -> Result<(), Error> {
        if let Some(spool) = self.spool_in_use() {
            delete(spool, &paths).await?;
        }
        delete(&*self.bucket, &paths).await
    }

    /// Moves spooled objects to the bucket, those from before a restart too. Never returns if
    /// there is a spool.
    pub(crate) async fn run_uploader(&self) {
        let Some(spool) = &self.spool else { return };
        let mut failures = 0;
        loop {
            match self.upload_all(&*spool.objects).await {
                Ok(0) => {
                    failures = 0;
                    self.is_unreachable.store(false, Relaxed);
                    self.spool_written.notified().await;
                }
                Ok(objects) => tracing::info!(objects, "Uploaded spooled build events"),
                Err(error) => {
                    tracing::debug!(error = with_causes(&error), "Failed to upload the spool");
                    sleep(BACKOFF.jittered(failures)).await;
                    failures += 1;
                }
            }
        }
    }

    /// Recounts the size of the spool, moves its objects to the bucket, and returns their number.
    async fn upload_all(&self, spool: &dyn ObjectStore) -> Result<usize, Error> {
        let spool_recount = self.spool_recount.write().await;
        let listed = list(spool, &Path::default()).await;
        // A spool that cannot be read must not keep events from the bucket.
        let objects = listed.inspect_err(|_| self.is_unreachable.store(false, Relaxed))?;
        self.spooled_bytes.store(objects.iter().map(|meta| meta.size + FILE_BYTES).sum(), Relaxed);
        drop(spool_recount);
        let count = objects.len();
        let upload = |meta: ObjectMeta| async move {
            self.put(&meta.location, read(spool, &meta.location).await?).await?;
            self.is_unreachable.store(false, Relaxed);
            delete(spool, &[meta.location]).await
        };
        stream::iter(objects).map(Ok).try_for_each_concurrent(CONCURRENT_REQUESTS, upload).await?;
        Ok(count)
    }

    fn spool_in_use(&self) -> Option<&dyn ObjectStore> {
        let spool = self.spool.as_ref().filter(|_| self.spooled_bytes.load(Relaxed) > 0)?;
        Some(&*spool.objects)
    }
}

async fn read(objects: &dyn ObjectStore, path: &Path) -> object_store::Result<Bytes> {
    objects.get(path).await?.bytes().await
}

async fn list(objects: &dyn ObjectStore, folder: &Path) -> Result<Vec<ObjectMeta>, Error> {
    send(|| objects.list(Some(folder)).try_collect()).await
}

async fn delete(objects: &dyn ObjectStore, paths: &[Path]) -> Result<(), Error> {
    let mut results = objects.delete_stream(stream::iter(paths.to_vec()).map(Ok).boxed());
    while let Some(result) = timeout(REQUEST_TIMEOUT, results.next()).await? {
        if !matches!(result, Err(object_store::Error::NotFound { .. })) {
            result?;
        }
    }
    Ok(())
}

async fn send<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = object_store::Result<T>>,
{
    Ok(timeout(REQUEST_TIMEOUT, retried(request)).await??)
}
