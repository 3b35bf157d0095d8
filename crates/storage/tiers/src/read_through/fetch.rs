//! Fetches blobs from the backing store into the local cache. Concurrent readers of a blob share
//! one fetch.
//!
//! A fetch is a task that publishes its progress in a watch channel, and runs as long as the
//! channel has a receiver. Readers subscribe only under the lock of the fetch table. A fetch
//! without readers checks again under that lock before it removes itself, so no reader joins a
//! cancelled fetch.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, LocalCache, PinnedFile, ReadOptions, Result, Spool,
    checked::{Hashing, VerifiedBlob},
    zstd,
};
use bbb_sync::{Budget, Reservation, lock};
use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::watch;

use crate::direct::mismatch_as_damage;

/// Blobs up to this size are fetched into memory and served only when complete.
pub(super) const SMALL_BYTES: u64 = 4 << 20;

/// The size up to which already received pieces of a large blob are batched into one disk write.
const APPEND_BYTES: usize = 1 << 20;

/// The memory reserved for a large fetch: one batch being written and one being received.
const LARGE_IN_MEMORY_BYTES: u64 = 2 * APPEND_BYTES as u64;

/// The tail of a large blob that is withheld from readers until the digest is verified.
pub(super) const WITHHELD_BYTES: u64 = 64 << 10;

/// The state of a fetch.
#[derive(Clone, Debug)]
pub(super) enum FetchProgress {
    /// The backing store has not answered yet.
    Requested,
    /// The first `readable_bytes` of `file` can be read. `frames` holds the zstd frames, if the
    /// blob arrives compressed.
    Growing { file: PinnedFile, readable_bytes: u64, frames: Option<PinnedFile> },
    /// The blob is complete and verified.
    Complete(CompletedFetch),
    /// The local cache cannot take the blob. Readers must use the backing store directly.
    NoSpace,
    /// The fetch failed, or the backing store lacks the blob.
    Failed(Arc<Error>),
}

/// A blob that was fetched.
#[derive(Clone, Debug)]
pub(super) enum CompletedFetch {
    /// In memory, with the zstd frames if it arrived compressed. `is_cached` is set once it is in
    /// the local cache.
    Memory { bytes: Bytes, frames: Option<Bytes>, is_cached: bool },
    /// In a file of the local cache, with the zstd frames in a second file if it arrived
    /// compressed.
    File { file: PinnedFile, frames: Option<PinnedFile> },
}

type FetchKey = (InstanceName, Digest);

/// The table of running fetches.
pub(crate) struct Fetches {
    group: TaskGroup,
    running: Mutex<HashMap<FetchKey, Arc<watch::Sender<FetchProgress>>>>,
    /// How many fetches have added a blob to the local cache.
    completed: AtomicU64,
    buffers: Budget,
}

impl Fetches {
    /// Creates an empty table. Its fetches share `buffer_bytes` of memory.
    pub(crate) fn new(buffer_bytes: u64, group: &TaskGroup) -> Self {
        Self {
            group: group.clone(),
            running: Mutex::default(),
            completed: AtomicU64::new(0),
            buffers: Budget::new(buffer_bytes),
        }
    }

    /// How many fetches have added a blob to the local cache. Read this before checking the cache.
    pub(super) fn completed(&self) -> u64 {
        self.completed.load(Ordering::Acquire)
    }

    /// Joins the blob's fetch, if one is running.
    pub(super) fn join(&self, instance: &InstanceName, digest: Digest) -> Option<Subscription> {
        let running = lock(&self.running);
        let fetch = running.get(&(instance.clone(), digest))?;
        Some(Subscription { progress: fetch.subscribe(), has_joined: true })
    }

    /// Joins or starts the blob's fetch. Returns `None` instead of starting one if `completed` is
    /// an outdated value of [`Self::completed`], because the blob may be cached by now.
    pub(super) fn join_or_begin(
        self: &Arc<Self>,
        instance: &InstanceName,
        digest: Digest,
        request: FetchRequest,
        completed: Option<u64>,
    ) -> Option<Subscription> {
        let id = (instance.clone(), digest);
        let mut running = lock(&self.running);
        if let Some(fetch) = running.get(&id) {
            return Some(Subscription { progress: fetch.subscribe(), has_joined: true });
        }
        if completed.is_some_and(|completed| completed != self.completed()) {
            return None;
        }
        let (progress, reader) = watch::channel(FetchProgress::Requested);
        let progress = Arc::new(progress);
        running.insert(id.clone(), Arc::clone(&progress));
        drop(running);
        let fetch = Fetch { fetches: Arc::clone(self), id, progress };
        self.group.spawn("fetch", fetch.run(request));
        Some(Subscription { progress: reader, has_joined: false })
    }

    /// The number of running fetches.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.running).len()
    }
}

/// A subscription to a fetch.
pub(super) struct Subscription {
    pub(super) progress: watch::Receiver<FetchProgress>,
    /// Whether the fetch was already running. If so, it can miss a recently written blob.
    pub(super) has_joined: bool,
}

/// The source, destination and preferred encoding of a fetch.
#[derive(Debug)]
pub(super) struct FetchRequest {
    pub(super) local: Arc<dyn LocalCache>,
    pub(super) backing_store: Arc<dyn Cas>,
    pub(super) prefer: Encoding,
}

/// One fetch. Dropping it removes it from the table.
struct Fetch {
    fetches: Arc<Fetches>,
    id: FetchKey,
    progress: Arc<watch::Sender<FetchProgress>>,
}

/// The outcome of a download.
enum Downloaded {
    /// The verified blob, not yet cached; its zstd frames, if any; and its memory reservation.
    Memory(VerifiedBlob, Option<Bytes>, Reservation),
    /// The blob's file in the local cache, and the file of its zstd frames, if any.
    File(PinnedFile, Option<PinnedFile>),
    /// The local cache is full, or has failed.
    NoSpace,
}

impl Fetch {
    /// Runs until the fetch completes, fails or loses its last reader, or the task group stops.
    async fn run(self, request: FetchRequest) {
        let (_, digest) = self.id;
        let stop = self.fetches.group.stop();
        let outcome = {
            let download = self.download(&request);
            tokio::pin!(download);
            loop {
                tokio::select! {
                    biased;
                    outcome = &mut download => break outcome,
                    () = self.progress.closed() => if self.unregister_if_unread() { return },
                    () = stop.requested() => {
                        let error = io::Error::other("the node is stopping");
                        break Err(Error::unavailable(format!("fetching {digest}"), error));
                    }
                }
            }
        };
        match outcome {
            Ok(Downloaded::Memory(checked, frames, _buffer)) => {
                let bytes = checked.bytes().clone();
                let completed = |is_cached| CompletedFetch::Memory {
                    bytes: bytes.clone(),
                    frames: frames.clone(),
                    is_cached,
                };
                self.publish(FetchProgress::Complete(completed(/* is_cached */ false)));
                // The fetch stays in the table during the write, so new readers are served from
                // memory.
                let is_cached = self.store(&*request.local, &checked).await;
                self.unregister();
                self.publish(FetchProgress::Complete(completed(is_cached)));
            }
            Ok(Downloaded::File(file, frames)) => {
                self.unregister();
                self.publish(FetchProgress::Complete(CompletedFetch::File { file, frames }));
            }
            Ok(Downloaded::NoSpace) => {
                self.unregister();
                self.publish(FetchProgress::NoSpace);
            }
            Err(error) => {
                self.unregister();
                self.publish(FetchProgress::Failed(Arc::new(error)));
            }
        }
    }

    async fn download(&self, request: &FetchRequest) -> Result<Downloaded> {
        let (_, digest) = self.id;
        let size_bytes = digest.size_bytes();
        let downloaded = if size_bytes <= SMALL_BYTES {
            self.download_small(request).await
        } else {
            self.download_large(request).await
        };
        downloaded.map_err(|error| mismatch_as_damage(error, &*request.backing_store))
    }

    /// Fetches a blob into memory.
    async fn download_small(&self, request: &FetchRequest) -> Result<Downloaded> {
        let (_, digest) = self.id;
        let size_bytes = digest.size_bytes();
        let buffer = self.fetches.buffers.reserve(size_bytes).await;
        let options = ReadOptions { prefer: request.prefer, ..ReadOptions::ALL };
        let blob = request.backing_store.get(digest, options).await?;
        let (bytes, frames) = match (blob.encoding, blob.content) {
            (Encoding::Identity, Content::Bytes(bytes)) => (bytes, None),
            (Encoding::Zstd, Content::Bytes(frames)) => {
                (decode(digest, frames.clone()).await?, Some(frames))
            }
            (_, content) => (collect_bytes(digest, Blob { content, ..blob }).await?, None),
        };
        let is_verified =
            request.backing_store.verifies_reads() && bytes.len() as u64 == size_bytes;
        let checked = if is_verified {
            VerifiedBlob::verified(digest, bytes)
        } else {
            VerifiedBlob::new(digest, bytes).await?
        };
        Ok(Downloaded::Memory(checked, frames, buffer))
    }

    /// Fetches a blob into a cache file that readers can read while it grows.
    async fn download_large(&self, request: &FetchRequest) -> Result<Downloaded> {
        let (_, digest) = self.id;
        let local = &request.local;
        if digest.size_bytes() > local.limit_bytes() {
            return Ok(Downloaded::NoSpace);
        }
        let _buffer = self.fetches.buffers.reserve(LARGE_IN_MEMORY_BYTES).await;
        // Ask the backing store before reserving space, so that a missing blob evicts nothing.
        let options = ReadOptions { prefer: request.prefer, ..ReadOptions::ALL };
        let blob = request.backing_store.get(digest, options).await?;
        let is_verified = request.backing_store.verifies_reads();
        let hashing = if is_verified { Hashing::Skipped } else { Hashing::Needed };
        let mut growing = match local.begin_blob(digest, hashing).await {
            Ok(growing) => growing,
            Err(error) => return Ok(self.not_cached(&error)),
        };
        let (stream, spooled) = match blob.encoding {
            Encoding::Identity => (blob.into_stream(), None),
            Encoding::Zstd => match local.spool().await {
                Ok(spool) => decode_and_spool(blob, spool),
                Err(error) => return Ok(self.not_cached(&error)),
            },
        };
        // `next_pieces` may see the end of the stream twice.
        let mut stream = stream.fuse().boxed();
        let frames = || spooled.as_ref().and_then(|spooled| spooled.borrow().clone());
        let file = growing.reader().clone();
        let grown = |readable_bytes| {
            let file = file.clone();
            let frames = frames();
            FetchProgress::Growing { file, readable_bytes, frames }
        };
        self.publish(grown(0));
        let mut arrived_bytes = 0;
        while let Some(pieces) = next_pieces(&mut stream).await? {
            arrived_bytes += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
            if arrived_bytes > digest.size_bytes() {
                let found = format!("more than {} bytes", digest.size_bytes());
                return Err(Error::Mismatch { expected: digest, found });
            }
            growing = match growing.append(pieces).await {
                Ok(growing) => growing,
                Err(error) => return Ok(self.not_cached(&error)),
            };
            self.publish(grown(arrived_bytes.min(digest.size_bytes() - WITHHELD_BYTES)));
        }
        match growing.finish().await {
            Ok(file) => {
                local.mark_read(digest);
                self.fetches.completed.fetch_add(1, Ordering::Release);
                Ok(Downloaded::File(file, frames()))
            }
            Err(error @ Error::Mismatch { .. }) => Err(error),
            Err(error) => Ok(self.not_cached(&error)),
        }
    }

    /// Stores a fetched blob in the local cache. Returns `false` if that fails.
    async fn store(&self, local: &dyn LocalCache, checked: &VerifiedBlob) -> bool {
        match local.put_checked(checked).await {
            Ok(()) => {
                local.mark_read(checked.digest());
                self.fetches.completed.fetch_add(1, Ordering::Release);
                true
            }
            Err(error) => {
                self.not_cached(&error);
                false
            }
        }
    }

    fn not_cached(&self, error: &Error) -> Downloaded {
        let (_, digest) = self.id;
        match error {
            Error::Full { .. } => {
                tracing::debug!(%digest, %error, "Fetched blob does not fit in the local cache");
            }
            error => {
                tracing::warn!(
                    id = "local_write_failed", %digest, %error,
                    "Failed to store a blob in the local cache; check the disk of --cache_dir"
                );
            }
        }
        Downloaded::NoSpace
    }

    fn publish(&self, progress: FetchProgress) {
        self.progress.send_replace(progress);
    }

    /// Removes the fetch from the table, so that the next reader starts a new one.
    fn unregister(&self) {
        let mut running = lock(&self.fetches.running);
        if running.get(&self.id).is_some_and(|ours| Arc::ptr_eq(ours, &self.progress)) {
            running.remove(&self.id);
        }
    }

    /// Removes the fetch from the table if it has no readers. Returns whether it did.
    fn unregister_if_unread(&self) -> bool {
        let mut running = lock(&self.fetches.running);
        let is_unread = self.progress.receiver_count() == 0;
        if is_unread {
            running.remove(&self.id);
        }
        is_unread
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        // Covers an aborted task, whose readers would otherwise wait for ever.
        self.unregister();
    }
}

/// The file with the frames received so far; `None` once a write to it has failed.
type SpooledFrames = watch::Receiver<Option<PinnedFile>>;

/// Decodes a compressed blob and also writes its frames to `spool`.
fn decode_and_spool(
    blob: Blob,
    spool: Box<dyn Spool>,
) -> (BoxStream<'static, Result<Bytes>>, Option<SpooledFrames>) {
    let (progress, spooled) = watch::channel(Some(spool.reader().clone()));
    // Labelled as uncompressed, so that `into_stream` yields the frames undecoded.
    let frames = Blob { encoding: Encoding::Identity, ..blob }.into_stream();
    let frames = stream::try_unfold((frames, spool), move |(mut frames, mut spool)| {
        let progress = progress.clone();
        async move {
            let Some(piece) = frames.try_next().await? else { return Ok(None) };
            if progress.borrow().is_some() {
                let appended = spool.append(piece.clone()).await;
                progress.send_replace(appended.is_ok().then(|| spool.reader().clone()));
            }
            Ok(Some((piece, (frames, spool))))
        }
    });
    let unreadable = |error| Error::unavailable("decoding a blob", error);
    (zstd::decode(frames.boxed(), unreadable), Some(spooled))
}

/// Waits for one piece, then adds those that are ready, up to about [`APPEND_BYTES`].
async fn next_pieces(stream: &mut BoxStream<'static, Result<Bytes>>) -> Result<Option<Vec<Bytes>>> {
    let Some(first) = stream.try_next().await? else { return Ok(None) };
    let mut gathered = first.len();
    let mut pieces = vec![first];
    while gathered < APPEND_BYTES
        && let Some(Some(piece)) = stream.next().now_or_never()
    {
        let piece = piece?;
        gathered += piece.len();
        pieces.push(piece);
    }
    Ok(Some(pieces))
}

/// Decodes a small blob on a blocking thread.
async fn decode(digest: Digest, frames: Bytes) -> Result<Bytes> {
    let decoded =
        bbb_sync::spawn_blocking(move || zstd::decode_bytes(&frames, digest.size_bytes() as usize));
    let decoded = decoded.await.map_err(io::Error::other).flatten();
    decoded.map_err(|error| Error::Mismatch {
        expected: digest,
        found: format!("invalid zstd frames: {error}"),
    })
}

/// Collects a small blob in memory. Fails if it exceeds the digest's size.
async fn collect_bytes(digest: Digest, blob: Blob) -> Result<Bytes> {
    let size_bytes = digest.size_bytes() as usize;
    let mut stream = blob.into_stream();
    let mut bytes = BytesMut::new();
    while let Some(piece) = stream.try_next().await? {
        if bytes.len() + piece.len() > size_bytes {
            let found = format!("more than {size_bytes} bytes");
            return Err(Error::Mismatch { expected: digest, found });
        }
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes.freeze())
}
