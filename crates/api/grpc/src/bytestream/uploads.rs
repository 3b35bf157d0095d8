//! The table of active and interrupted uploads, by resource name. It lets a client resume a
//! `ByteStream.Write` after asking `QueryWriteStatus` for the offset. Interrupted uploads expire,
//! or are evicted when memory is short.

use std::{
    collections::HashMap,
    fmt,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use bbb_port::STREAM_WINDOW_BYTES;
use bbb_reapi::{BlobResource, UploadResource};
use bbb_store::Cas;
use futures::{future, task::AtomicWaker};
use tokio::{sync::Notify, time::Instant};
use tonic::Status;

use super::{
    decoder::is_resumable,
    memory::{MemoryPool, UploadMemory, UploadReservation, working_bytes},
    upload::{Upload, UploadProgress},
};
use crate::{budget::memory_exhausted, status::aborted, wire::Requests};

/// How long an interrupted upload is retained. Clients resume within seconds, and meanwhile the
/// upload occupies memory and storage.
const RETAINED_FOR: Duration = Duration::from_secs(30);

/// The maximum number of retained uploads. Beyond it, the oldest is dropped.
const MAX_RETAINED: usize = 1_000;

/// How many bytes all interrupted uploads may have received. The newest is retained whatever its
/// size.
const MAX_RETAINED_BYTES: u64 = 4 << 30;

/// The uploads that are known by name.
///
/// If a call is interrupted, its [`Upload`] is retained until another call resumes it or it
/// expires. Meanwhile [`Uploads::drive`] polls its `put`, because a `put` that is not polled would
/// keep the store's permits from other uploads. Nothing is retained while `drive` is not running.
pub struct Uploads {
    table: Mutex<UploadTable>,
    /// Wakes the task that polls interrupted uploads.
    driver_waker: AtomicWaker,
    /// Bounds the memory that active and interrupted uploads hold between messages.
    pub(super) memory: UploadMemory,
}

#[derive(Default)]
struct UploadTable {
    entries: HashMap<UploadResource, UploadEntry>,
    generation: u64,
    /// Whether [`Uploads::drive`] is running.
    is_driven: bool,
}

struct UploadEntry {
    /// Distinguishes the current call from earlier calls that it replaced.
    generation: u64,
    progress: UploadProgress,
    /// The offset that `QueryWriteStatus` reported since the last `Write` arrived.
    offered: Option<u64>,
    last_used: Instant,
    /// The upload, while no call owns it.
    retained: Option<Upload>,
    /// Whether a call owns the upload now.
    active: bool,
    /// Notifies the owning call that another call wants to resume.
    takeover: Arc<Notify>,
}

/// Where a client may resume an upload.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ResumeOffer {
    pub(super) offset: u64,
    /// Whether no `Write` has followed the previous offer.
    pub(super) is_repeated: bool,
}

impl Uploads {
    /// Creates an empty table whose uploads reserve memory from `memory`.
    pub(crate) fn new(memory: UploadMemory) -> Self {
        Self { table: Mutex::default(), driver_waker: AtomicWaker::new(), memory }
    }

    /// Polls interrupted uploads until this future is dropped, which drops them too. At most one
    /// may run.
    pub(crate) async fn drive(&self) {
        let _driven = DriverGuard::begin(self);
        future::poll_fn(|context| {
            self.driver_waker.register(context.waker());
            self.table().poll_interrupted(context);
            Poll::<()>::Pending
        })
        .await;
    }

    /// Reserves the working memory of an upload that cannot be spooled. While the call waits, its
    /// data occupies the connection's flow-control window.
    pub(super) async fn reserve(
        &self,
        pool: MemoryPool,
        blob: &BlobResource,
        requests: &mut Requests,
    ) -> Result<UploadReservation, Status> {
        if let Some(reservation) = self.reserve_by_eviction(pool, blob) {
            return Ok(reservation);
        }
        let permit =
            requests.admit_waiter(blob.digest.size_bytes().min(STREAM_WINDOW_BYTES.into()));
        let _memory = self.memory.budget(pool).reserve(working_bytes(blob)).await?;
        // Without a permit the request body was discarded, so the call fails even though it got the
        // memory.
        permit.map(|_| UploadReservation { pool, _memory }).ok_or_else(memory_exhausted)
    }

    /// Reserves the working memory of an upload whose data is all in spools. Only the call's
    /// deadline limits the wait, because it delays nobody and a failure would waste the whole
    /// transfer.
    pub(super) async fn reserve_for_spooled(&self, blob: &BlobResource) -> UploadReservation {
        let pool = MemoryPool::Storing;
        let bytes = working_bytes(blob);
        let free = self.memory.try_reserve_from_either_pool(bytes);
        match free.or_else(|| self.reserve_by_eviction(pool, blob)) {
            Some(reservation) => reservation,
            None => UploadReservation {
                pool,
                _memory: self.memory.budget(pool).reserve_without_timeout(bytes).await,
            },
        }
    }

    /// Reserves without waiting, evicting interrupted uploads oldest first.
    fn reserve_by_eviction(
        &self,
        pool: MemoryPool,
        blob: &BlobResource,
    ) -> Option<UploadReservation> {
        loop {
            if let Some(reservation) = self.memory.try_reserve(pool, working_bytes(blob)) {
                return Some(reservation);
            }
            let oldest = self.table().take_oldest(|upload| upload.holds(pool));
            drop(oldest?);
        }
    }

    /// The offset at which an upload can be resumed. It is 0 if its compressed data is unusable.
    pub(super) async fn resume_offset(&self, blob: &BlobResource, progress: UploadProgress) -> u64 {
        let Some(segment) = progress.undecoded else { return progress.received };
        let _memory = self.reserve_for_spooled(blob).await;
        segment.decoded_end(blob).await.map_or(0, |end| end.max(progress.received))
    }

    /// Offers an offset at which an unfinished upload can be resumed; none if the upload is
    /// unknown.
    pub(super) async fn offer(&self, resource: &UploadResource) -> Option<ResumeOffer> {
        self.drop_expired();
        let known = |entry: &UploadEntry| (entry.generation, entry.progress.clone());
        let (generation, progress) = self.table().entries.get(resource).map(known)?;
        let received = self.resume_offset(&resource.blob, progress).await;
        let mut table = self.table();
        let entry =
            table.entries.get_mut(resource).filter(|entry| entry.generation == generation)?;
        // Bazel cannot resume with nothing left to send, so the offer leaves at least one byte.
        let offset = received.min(resource.blob.digest.size_bytes().saturating_sub(1));
        Some(ResumeOffer { offset, is_repeated: entry.offered.replace(offset).is_some() })
    }

    /// Starts an upload at offset 0, or resumes one at its end or at the offered offset. The upload
    /// may already be past the offered offset; the caller skips the overlap.
    ///
    /// The previous call may still look alive on a dead connection. A restart replaces that call. A
    /// resume makes it release the upload, and succeeds at the client's next attempt.
    ///
    /// # Errors
    /// ABORTED, after which clients query the offset again. The upload may have started on another
    /// node.
    pub(super) fn begin(
        self: &Arc<Self>,
        resource: &UploadResource,
        offset: u64,
        cas: &Arc<dyn Cas>,
    ) -> Result<ActiveUpload, Status> {
        let mut table = self.table();
        table.drop_expired();
        table.generation += 1;
        let generation = table.generation;
        let upload = match table.entries.get_mut(resource) {
            _ if offset == 0 => Upload::new(Arc::clone(cas), resource.blob.clone()),
            Some(entry) => entry.resume(offset)?,
            None => return Err(wrong_offset(offset, 0)),
        };
        let takeover = Arc::new(Notify::new());
        let entry = UploadEntry {
            generation,
            progress: upload.progress(),
            offered: None,
            last_used: Instant::now(),
            retained: None,
            active: true,
            takeover: Arc::clone(&takeover),
        };
        table.entries.insert(resource.clone(), entry);
        drop(table);
        let uploads = Arc::clone(self);
        let resource = resource.clone();
        Ok(ActiveUpload { uploads, resource, generation, takeover, upload, has_ended: false })
    }

    /// Drops expired uploads.
    pub fn drop_expired(&self) {
        self.table().drop_expired();
    }

    fn table(&self) -> MutexGuard<'_, UploadTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UploadEntry {
    fn resume(&mut self, offset: u64) -> Result<Upload, Status> {
        if self.offered.take() != Some(offset) && self.progress.received != offset {
            return Err(wrong_offset(offset, self.progress.received));
        }
        self.retained.take().ok_or_else(|| {
            self.takeover.notify_one();
            aborted("another call is writing this upload: try again")
        })
    }
}

fn wrong_offset(offset: u64, committed: u64) -> Status {
    aborted(format!(
        "write_offset is {offset}, but this node has {committed} bytes of the upload: \
         call QueryWriteStatus, or restart at offset 0"
    ))
}

/// Marks the driver as running. Dropping it discards all interrupted uploads.
struct DriverGuard<'a>(&'a Uploads);

impl<'a> DriverGuard<'a> {
    fn begin(uploads: &'a Uploads) -> Self {
        uploads.table().is_driven = true;
        Self(uploads)
    }
}

impl Drop for DriverGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.0.table();
        table.is_driven = false;
        table.entries.retain(|_, entry| entry.retained.is_none());
    }
}

impl UploadTable {
    /// Polls the `put` of each interrupted upload, and removes those that complete.
    fn poll_interrupted(&mut self, context: &mut Context<'_>) {
        self.entries.retain(|_, entry| {
            let put = entry.retained.as_mut().and_then(|upload| upload.put.as_mut());
            put.is_none_or(|put| pin!(put.ended()).poll(context).is_pending())
        });
    }

    fn drop_expired(&mut self) {
        let now = Instant::now();
        self.entries.retain(|_, entry| entry.active || now - entry.last_used < RETAINED_FOR);
        let retained = |table: &Self| {
            let retained = table.entries.values().filter(|entry| !entry.active);
            retained
                .fold((0, 0), |(count, bytes), entry| (count + 1, bytes + entry.progress.received))
        };
        loop {
            let (count, bytes) = retained(self);
            if count <= 1 || (count <= MAX_RETAINED && bytes <= MAX_RETAINED_BYTES) {
                break;
            }
            if self.take_oldest(|_| true).is_none() {
                break;
            }
        }
    }

    /// Removes and returns the oldest interrupted upload that `qualifies`.
    fn take_oldest(&mut self, qualifies: impl Fn(&Upload) -> bool) -> Option<UploadEntry> {
        let oldest = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.retained.as_ref().is_some_and(&qualifies));
        let oldest = oldest.min_by_key(|(_, entry)| entry.last_used).map(|(name, _)| name.clone());
        self.entries.remove(&oldest?)
    }
}

/// An upload that a call owns. If dropped unfinished, a resumable upload is retained for the next
/// call.
pub(super) struct ActiveUpload {
    uploads: Arc<Uploads>,
    resource: UploadResource,
    generation: u64,
    takeover: Arc<Notify>,
    pub(super) upload: Upload,
    has_ended: bool,
}

impl ActiveUpload {
    /// Resolves when another call wants to resume the upload.
    pub(super) fn takeover_requested(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.takeover).notified_owned()
    }

    /// Publishes the progress for `QueryWriteStatus`.
    pub(super) fn publish_progress(&mut self) {
        let progress = self.upload.progress();
        let mut table = self.uploads.table();
        let entry = table.entries.get_mut(&self.resource);
        if let Some(entry) = entry.filter(|entry| entry.generation == self.generation) {
            entry.progress = progress;
        }
    }

    /// Ends the upload after success or failure, without retaining it.
    pub(super) fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for ActiveUpload {
    fn drop(&mut self) {
        let upload = (!self.has_ended).then(|| self.upload.take());
        let mut table = self.uploads.table();
        let is_driven = table.is_driven;
        let entry = table.entries.get_mut(&self.resource);
        let Some(entry) = entry.filter(|entry| entry.generation == self.generation) else { return };
        match upload.filter(|_| is_driven && is_resumable(&self.resource.blob)) {
            Some(upload) => {
                entry.active = false;
                entry.last_used = Instant::now();
                entry.progress = upload.progress();
                entry.retained = Some(upload);
            }
            None => {
                table.entries.remove(&self.resource);
            }
        }
        table.drop_expired();
        drop(table);
        self.uploads.driver_waker.wake();
    }
}

impl fmt::Debug for Uploads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uploads").field("known", &self.table().entries.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::{Digest, Function};
    use bbb_dyn_async::dyn_async;
    use bbb_reapi::Resource;
    use bbb_store::{Blob, ReadOptions, Result, Source, SourceContent};
    use bytes::Bytes;
    use futures::{FutureExt as _, StreamExt as _};
    use tokio::{sync::Semaphore, time::timeout};

    use super::{super::upload::FeedResult, *};

    /// A store that receives a whole blob, takes its only write permit, and then waits for `disk`.
    #[derive(Debug)]
    struct OnePermitStore {
        permit: Semaphore,
        disk: Semaphore,
    }

    #[dyn_async]
    impl Cas for OnePermitStore {
        async fn get(&self, digest: Digest, _: ReadOptions) -> Result<Blob> {
            Err(bbb_store::Error::Missing(digest))
        }

        async fn put(&self, _: Digest, source: Source) -> Result<()> {
            if let SourceContent::Stream(stream) = source.content {
                stream.for_each(|_| future::ready(())).await;
            }
            let _permit = self.permit.acquire().await.unwrap();
            self.disk.acquire().await.unwrap().forget();
            Ok(())
        }

        async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
            Ok(digests.to_vec())
        }
    }

    impl fmt::Display for OnePermitStore {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("one permit")
        }
    }

    fn resource(data: &[u8]) -> UploadResource {
        let digest = Digest::of(Function::Sha256, data);
        match Resource::parse(&format!("uploads/u/blobs/{digest}")) {
            Ok(Resource::Upload(upload)) => upload,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a whole blob, then interrupts the call while the store is writing.
    fn interrupt_upload(uploads: &Arc<Uploads>, cas: &Arc<dyn Cas>, data: &'static [u8]) {
        let mut active = uploads.begin(&resource(data), 0, cas).ok().unwrap();
        active.upload.start(uploads.memory.try_reserve(MemoryPool::Streaming, 0).unwrap());
        let upload = active.upload.put.as_mut().unwrap();
        assert!(matches!(upload.feed(data.into()).now_or_never(), Some(FeedResult::NeedsMore)));
        assert!(upload.finish().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_uploads_release_store_permits() {
        let store = Arc::new(OnePermitStore { permit: Semaphore::new(1), disk: Semaphore::new(0) });
        let cas = Arc::clone(&store) as Arc<dyn Cas>;
        let uploads = Arc::new(Uploads::new(UploadMemory::new(1 << 20)));
        let calls = async {
            // The first holds the permit, and the second waits for it.
            interrupt_upload(&uploads, &cas, b"first");
            interrupt_upload(&uploads, &cas, b"second");
            // All six bytes have arrived, but an offer always leaves one to send.
            assert_eq!(uploads.offer(&resource(b"second")).await.unwrap().offset, 5);
            store.disk.add_permits(3);
            let other =
                cas.put(Digest::of(Function::Sha256, b"x"), Bytes::from_static(b"x").into());
            timeout(RETAINED_FOR / 2, other).await.expect("it gets the permit").unwrap();
        };
        future::select(Box::pin(uploads.drive()), Box::pin(calls)).await;
        assert_eq!(uploads.offer(&resource(b"first")).await, None, "it is stored");
    }

    #[tokio::test]
    async fn retains_no_upload_without_a_driver() {
        let store = Arc::new(OnePermitStore { permit: Semaphore::new(1), disk: Semaphore::new(0) });
        let cas = Arc::clone(&store) as Arc<dyn Cas>;
        let uploads = Arc::new(Uploads::new(UploadMemory::new(1 << 20)));
        interrupt_upload(&uploads, &cas, b"first");
        assert_eq!(uploads.offer(&resource(b"first")).await, None);
        assert_eq!(store.permit.available_permits(), 1);
        {
            let mut driving = Box::pin(uploads.drive());
            assert!((&mut driving).now_or_never().is_none());
            interrupt_upload(&uploads, &cas, b"second");
            assert_eq!(store.permit.available_permits(), 0);
        }
        assert_eq!(store.permit.available_permits(), 1);
    }
}
