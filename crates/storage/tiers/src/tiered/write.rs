//! Writes a blob to both tiers as its bytes arrive, for `blobs.rs`. The backing store's answer
//! decides the outcome.
//!
//! If the backing store stalls, the rest of the stream goes to the local cache and is uploaded from
//! there. Otherwise the unread bytes would fill the connection's flow-control window and block the
//! client's other streams. That can deadlock, because those streams may hold the buffers that this
//! write waits for.
//!
//! If the client is slow, the upload is cancelled and restarted once the local cache has the whole
//! blob. The backing store reserves memory for each upload, so a few slow or vanished clients could
//! otherwise exhaust it.
//!
//! # Why an acknowledged blob is whole and stored
//! 1. `write` returns `Ok` only as the result of the backing store's `put`. Uncompressed input
//!    is hashed here, once for both tiers, and its last piece enters the pipes only if it matches. Each
//!    tier checks the size, and hashes compressed input, so a pipe that closes early stores nothing.
//! 2. After a stall, `given_bytes` is exactly what entered the upload's pipe, and the rest is read
//!    back and verified once the local write has succeeded. Compressed uploads start again instead.
//! 3. `write_both` owns the first upload, so that upload is dropped before the second starts.
//! 4. `write_later` returns `Ok` only if the blob is in the write-back journal or the backing store.

use std::{
    convert::identity,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_disk::open_stored;
use bbb_store::{
    Cas, Encoding, Error, HashedFile, READ_CHUNK_BYTES, Result, Source, SourceContent,
    SourceStream, Wanted,
    checked::{Checked, verify},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    sync::{mpsc, oneshot},
    time::{self, Instant},
};

use super::{
    blobs::TieredCas,
    fetch::SMALL_BYTES,
    write_back::{Claim, Queue},
};

/// The most pieces of a stream that are buffered for each tier.
const PIPE_PIECES: usize = 2;

/// How long the backing store may stall a stream before the rest goes only to the local cache.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The total time that an upload waits for the client per [`STRETCH_BYTES`] of input.
const CLIENT_WAIT_BUDGET: Duration = Duration::from_secs(5);
const STRETCH_BYTES: u64 = 8 << 20;

impl TieredCas {
    /// Stores a blob in both tiers. The backing store decides the outcome; errors of the local
    /// cache matter only if the upload has to read from it.
    pub(super) async fn write(&self, digest: Digest, source: Source) -> Result<()> {
        let Source { encoding, content } = source;
        match content {
            SourceContent::Bytes(bytes) => self.write_bytes(digest, encoding, bytes).await,
            SourceContent::Stream(stream) if encoding == Encoding::Identity => {
                self.verify_and_write(digest, stream).await
            }
            SourceContent::Stream(frames) => self.write_stream(digest, encoding, frames).await,
            SourceContent::File(file) => self.write_file(digest, file).await,
        }
    }

    async fn write_bytes(&self, digest: Digest, encoding: Encoding, bytes: Bytes) -> Result<()> {
        if encoding == Encoding::Identity {
            Checked::new(digest, bytes.clone()).await?;
        }
        let put = |tier| put(tier, digest, encoding, stream::iter([Ok(bytes.clone())]).boxed());
        let local = logged(digest, put(&*self.local));
        let (stored, _) = tokio::join!(put(&*self.backing_store), local);
        stored
    }

    async fn verify_and_write(&self, digest: Digest, input: SourceStream) -> Result<()> {
        // The tiers see a mismatch only as a broken stream.
        let mismatch = Arc::new(OnceLock::new());
        let noted = Arc::clone(&mismatch);
        let input = verify(digest, input, move |error| {
            if let Error::Mismatch { found, .. } = &error {
                noted.get_or_init(|| found.clone());
            }
            io::Error::other(error)
        });
        let stored = self.write_stream(digest, Encoding::Identity, input).await;
        stored.map_err(|error| match mismatch.get() {
            Some(found) => Error::Mismatch { expected: digest, found: found.clone() },
            None => error,
        })
    }

    /// Uncompressed `input` must be verified.
    async fn write_stream(
        &self,
        digest: Digest,
        encoding: Encoding,
        input: SourceStream,
    ) -> Result<()> {
        match self.write_both(digest, encoding, input).await {
            Written::Finished(stored) => stored,
            // Start the second upload only after the first has released its buffers. Otherwise both
            // can deadlock on the buffer budget.
            Written::LocalOnly => self.upload_from_local(digest).await,
        }
    }

    async fn write_both(&self, digest: Digest, encoding: Encoding, input: SourceStream) -> Written {
        let (local_end, local) = pipe();
        let (backing_end, backing_store) = pipe();
        let local = logged(digest, put(&*self.local, digest, encoding, local));
        let mut backing_store =
            Box::pin(put(&*self.backing_store, digest, encoding, backing_store));
        let (tell, kept) = oneshot::channel();
        let forward = self.forward(
            digest,
            encoding,
            input,
            Pipes { local: local_end, backing_store: backing_end, kept },
        );
        tokio::pin!(local, forward);
        let mut tell = Some(tell);
        let mut local_error = None;
        let mut is_local_done = false;
        let mut is_forwarded = false;
        let stored = loop {
            tokio::select! {
                stored = &mut backing_store => break stored,
                kept = &mut local, if !is_local_done => {
                    is_local_done = true;
                    local_error = kept.err();
                    // On an error the sender is dropped, which signals the failure.
                    let tell = tell.take().filter(|_| local_error.is_none());
                    tell.map(|tell| tell.send(()));
                }
                forwarded = &mut forward, if !is_forwarded => match forwarded {
                    Forwarded::Done => is_forwarded = true,
                    Forwarded::LocalOnly => return Written::LocalOnly,
                    Forwarded::Lost => break Err(lost(digest, local_error.take())),
                    Forwarded::Slow(rest) => {
                        drop(backing_store);
                        let (kept, ()) = tokio::join!(local, rest.forward());
                        return match kept {
                            Ok(()) => Written::LocalOnly,
                            Err(trouble) => Written::Finished(Err(lost(digest, Some(trouble)))),
                        };
                    }
                },
            }
        };
        // The backing store may finish early because it already has the blob. The local write is
        // then abandoned.
        if stored.is_ok() && is_forwarded && !is_local_done {
            let _trouble = local.await;
        }
        Written::Finished(stored)
    }

    /// Copies a stream into both pipes at the pace of the slower one, until the backing store stops
    /// reading. If the backing store stalls, completes the local write first.
    async fn forward(
        &self,
        digest: Digest,
        encoding: Encoding,
        input: SourceStream,
        ends: Pipes,
    ) -> Forwarded {
        let Pipes { local, backing_store, kept } = ends;
        let mut given_bytes = 0;
        let mut is_behind = false;
        let mut input = TimedInput::new(input);
        while let Some(next) = input.next(&local).await {
            let Ok(piece) = next else {
                return Forwarded::Slow(Rest { input: input.input, local });
            };
            // The local write may have ended: it found the blob cached, or failed.
            let is_local = local.send(copy(&piece)).await.is_ok();
            if is_behind {
                if is_local {
                    continue;
                }
                break;
            }
            let len = piece.as_ref().map_or(0, |piece| piece.len() as u64);
            let is_given = match time::timeout(STALL_TIMEOUT, backing_store.reserve()).await {
                Ok(room) => room.map(|room| room.send(piece)).is_ok(),
                Err(_) if is_local && piece.is_ok() => {
                    is_behind = true;
                    continue;
                }
                Err(_) => backing_store.send(piece).await.is_ok(),
            };
            if !is_given {
                return Forwarded::Done;
            }
            given_bytes += len;
        }
        drop(local);
        if !is_behind {
            return Forwarded::Done;
        }
        if kept.await.is_err() {
            return Forwarded::Lost;
        }
        if encoding != Encoding::Identity {
            // The cached copy is decompressed, so it cannot continue a partial upload of frames.
            return Forwarded::LocalOnly;
        }
        let mut rest = self.read_back(digest, given_bytes).await;
        while let Some(piece) = rest.next().await {
            if backing_store.send(piece).await.is_err() {
                break;
            }
        }
        Forwarded::Done
    }

    /// Streams a cached blob from `offset` on. All of it is read, so that it can be verified.
    async fn read_back(&self, digest: Digest, mut offset: u64) -> SourceStream {
        let whole = match self.local.get(digest, Wanted::ALL).await {
            Ok(blob) => blob.into_stream(),
            Err(error) => stream::once(async { Err(error) }).boxed(),
        };
        let rest = verify(digest, whole, identity).map_ok(move |piece| {
            let skipped = offset.min(piece.len() as u64);
            offset -= skipped;
            piece.slice(skipped as usize..)
        });
        rest.map_err(io::Error::other).boxed()
    }

    /// Uploads a blob from the local cache.
    pub(super) async fn upload_from_local(&self, digest: Digest) -> Result<()> {
        let local = self.local.get(digest, Wanted::ALL).await;
        let local = local.map_err(|error| match error {
            // The blob was evicted meanwhile. `Missing` is not a valid answer to a write.
            Error::Missing(_) => lost(digest, Some(error)),
            error => error,
        })?;
        let content = SourceContent::Stream(local.into_stream().map_err(io::Error::other).boxed());
        self.backing_store.put(digest, Source { encoding: Encoding::Identity, content }).await
    }

    /// Stores a file. The local cache may move it, so it is opened for the upload first.
    async fn write_file(&self, digest: Digest, file: HashedFile) -> Result<()> {
        if file.digest() != digest {
            let found = file.digest().to_string();
            return Err(Error::Mismatch { expected: digest, found });
        }
        let opened = open(digest, file.path().to_owned()).await.map_err(|error| {
            Error::unavailable(format!("reading {}", file.path().display()), error)
        })?;
        let _trouble = logged(digest, self.local.put(digest, file.into())).await;
        self.backing_store.put(digest, opened).await
    }

    /// Stores a blob in the local cache and queues its write-back. Writes through if that is not
    /// possible.
    pub(super) async fn write_later(
        &self,
        queue: &Arc<Queue>,
        digest: Digest,
        source: Source,
    ) -> Result<()> {
        if digest.is_empty() {
            return self.write(digest, source).await;
        }
        let room = match queue.claim(&self.instance, digest) {
            Claim::QueueSlot(room) => room,
            Claim::AlreadyPending => return Ok(()),
            Claim::Full => return self.write(digest, source).await,
        };
        // Check for space first, because a stream cannot be replayed after a failed local write.
        if self.disk.reserve_file(digest.size_bytes()).await.is_err() {
            queue.back_off();
            return self.write(digest, source).await;
        }
        let again: Option<Source> = match &source.content {
            SourceContent::Bytes(bytes) => {
                let content = SourceContent::Bytes(bytes.clone());
                Some(Source { encoding: source.encoding, content })
            }
            SourceContent::File(file) => Some(file.clone().into()),
            SourceContent::Stream(_) => None,
        };
        match self.local.put(digest, source).await {
            Ok(()) => {}
            Err(error @ (Error::Full { .. } | Error::Unavailable { .. })) => {
                tracing::warn!(%digest, %error, "Failed to store a blob for write-back; writing it to the bucket directly");
                queue.back_off();
                return match again {
                    Some(source) => self.write(digest, source).await,
                    None => Err(error),
                };
            }
            Err(error) => return Err(error),
        }
        let Err(error) = queue.add_blob(&self.instance, digest, room).await else { return Ok(()) };
        tracing::warn!(%digest, %error, "Failed to queue a write-back; writing the blob to the bucket directly");
        queue.back_off();
        self.upload_from_local(digest).await
    }
}

/// Writes to one tier. Uncompressed `input` must be verified.
async fn put(
    tier: &dyn Cas,
    digest: Digest,
    encoding: Encoding,
    input: SourceStream,
) -> Result<()> {
    match encoding {
        Encoding::Identity => tier.put_verified(digest, input).await,
        Encoding::Zstd => {
            tier.put(digest, Source { encoding, content: SourceContent::Stream(input) }).await
        }
    }
}

/// Runs a write to the local cache and logs its failure. Callers can ignore the error unless they
/// need the cached copy.
async fn logged(digest: Digest, write: impl Future<Output = Result<()>>) -> Result<()> {
    let kept = write.await;
    match &kept {
        Ok(()) => {}
        Err(error @ Error::Unavailable { .. }) => {
            tracing::warn!(%digest, %error, "Failed to store a blob in the local cache; check the disk of --cache_dir");
        }
        // The cache is full, or the input is bad, which the backing store also reports.
        Err(error) => tracing::debug!(%digest, %error, "Blob not stored in the local cache"),
    }
    kept
}

/// The pipes to the two tiers.
struct Pipes {
    local: mpsc::Sender<io::Result<Bytes>>,
    backing_store: mpsc::Sender<io::Result<Bytes>>,
    /// Notified when the local cache has the whole blob.
    kept: oneshot::Receiver<()>,
}

/// The outcome of copying a stream to both tiers.
enum Forwarded {
    /// The backing store needs no more input.
    Done,
    /// The blob is cached, and the upload must restart from the cached copy.
    LocalOnly,
    /// The upload depended on the local write, which failed.
    Lost,
    /// The client is slow, so the upload must not wait for the rest.
    Slow(Rest),
}

/// The outcome of the first attempt to write a stream to both tiers.
enum Written {
    /// The final result of the write.
    Finished(Result<()>),
    /// Only the local cache has the blob.
    LocalOnly,
}

/// The rest of a stream, which goes only to the local cache.
struct Rest {
    input: SourceStream,
    local: mpsc::Sender<io::Result<Bytes>>,
}

impl Rest {
    async fn forward(mut self) {
        while let Some(piece) = self.input.next().await
            && self.local.send(piece).await.is_ok()
        {}
    }
}

/// A client's stream with its remaining wait budget.
struct TimedInput {
    input: SourceStream,
    patience: Duration,
    /// The bytes still to arrive before the wait budget is reset.
    stretch_bytes: u64,
}

/// The client has used up its wait budget, and the local cache still accepts its input.
struct IsSlow;

impl TimedInput {
    fn new(input: SourceStream) -> Self {
        Self { input, patience: CLIENT_WAIT_BUDGET, stretch_bytes: STRETCH_BYTES }
    }

    /// Returns the next piece. Waits without a limit if the pipe to the local cache is closed.
    async fn next(
        &mut self,
        local: &mpsc::Sender<io::Result<Bytes>>,
    ) -> Option<Result<io::Result<Bytes>, IsSlow>> {
        let asked = Instant::now();
        let piece = match time::timeout(self.patience, self.input.next()).await {
            Ok(piece) => piece?,
            Err(_) if !local.is_closed() => return Some(Err(IsSlow)),
            Err(_) => self.input.next().await?,
        };
        self.patience = self.patience.saturating_sub(asked.elapsed());
        self.stretch_bytes =
            self.stretch_bytes.saturating_sub(piece.as_ref().map_or(0, |piece| piece.len() as u64));
        if self.stretch_bytes == 0 {
            (self.patience, self.stretch_bytes) = (CLIENT_WAIT_BUDGET, STRETCH_BYTES);
        }
        Some(Ok(piece))
    }
}

fn copy(piece: &io::Result<Bytes>) -> io::Result<Bytes> {
    match piece {
        Ok(bytes) => Ok(bytes.clone()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}

/// The error for a write whose upload depended on a local copy that failed.
fn lost(digest: Digest, local_error: Option<Error>) -> Error {
    match local_error {
        // These errors concern the client's input.
        Some(
            error @ (Error::Mismatch { .. } | Error::Unreadable { .. } | Error::Interrupted { .. }),
        ) => error,
        trouble => {
            let what =
                format!("storing {digest} in the local cache for its upload to the backing store");
            Error::unavailable(
                what,
                trouble.map_or_else(
                    || io::Error::other("the local write was abandoned"),
                    io::Error::other,
                ),
            )
        }
    }
}

/// Opens a file as a blob source that survives a later rename or unlink. A small file is read at
/// once.
pub(super) async fn open(digest: Digest, path: PathBuf) -> io::Result<Source> {
    let size_bytes = digest.size_bytes();
    let opened = bbb_sync::spawn_blocking(move || {
        let file = open_stored(&path)?;
        if size_bytes <= SMALL_BYTES {
            read(&file, 0, size_bytes).map(SourceContent::Bytes)
        } else {
            Ok(SourceContent::Stream(pieces(file, size_bytes)))
        }
    });
    let content = opened.await.map_err(io::Error::other).flatten()?;
    Ok(Source { encoding: Encoding::Identity, content })
}

fn pipe() -> (mpsc::Sender<io::Result<Bytes>>, SourceStream) {
    let (sender, mut receiver) = mpsc::channel(PIPE_PIECES);
    (sender, stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
}

/// Streams an open file, reading on blocking threads.
fn pieces(file: File, size_bytes: u64) -> SourceStream {
    let file = Arc::new(file);
    stream::try_unfold(0, move |start| {
        let file = Arc::clone(&file);
        async move {
            if start >= size_bytes {
                return Ok(None);
            }
            let end = size_bytes.min(start + READ_CHUNK_BYTES);
            let piece = bbb_sync::spawn_blocking(move || read(&file, start, end));
            Ok(Some((piece.await.map_err(io::Error::other)??, end)))
        }
    })
    .boxed()
}

fn read(file: &File, start: u64, end: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; (end - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    Ok(bytes.into())
}
