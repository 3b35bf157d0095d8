//! The layer that writes a blob to the local cache and the backing store as its bytes arrive. The
//! backing store's answer decides the outcome.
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
//! 1. `put` returns `Ok` only as the result of the backing store's `put`. Uncompressed input is
//!    hashed here, once for both tiers, and its last piece enters the pipes only if it matches.
//!    Each tier checks the size, and hashes compressed input, so a pipe that closes early stores
//!    nothing.
//! 2. After a stall, `sent_bytes` is exactly what entered the upload's pipe, and the rest is read
//!    back and verified once the local write has succeeded. Compressed uploads start again instead.
//! 3. `write_both` owns the first upload, so that upload is dropped before the second starts.

mod pipe;

use std::{
    convert::identity,
    fmt, io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Encoding, Error, HashedFile, LocalCache, ReadOptions, Result, Source, SourceContent,
    SourceStream,
    checked::{VerifiedBlob, verify},
    open_as_source,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{
    sync::{mpsc, oneshot},
    time,
};

use self::pipe::{RemainingInput, TimedInput, clone_piece, pipe};

/// How long the backing store may stall a stream before the rest goes only to the local cache.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The layer for one instance.
#[derive(Debug)]
pub(crate) struct WriteThrough {
    /// Passes writes on to the backing store.
    pub(crate) inner: Arc<dyn Cas>,
    pub(crate) local: Arc<dyn LocalCache>,
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for WriteThrough {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        self.inner.get(digest, options).await
    }

    /// Writes a blob to both tiers. Errors of the local cache matter only if the upload has to read
    /// from it.
    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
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

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.verify_and_write(digest, stream).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.inner.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.inner.verifies_reads()
    }
}

impl fmt::Display for WriteThrough {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl WriteThrough {
    async fn write_bytes(&self, digest: Digest, encoding: Encoding, bytes: Bytes) -> Result<()> {
        if encoding == Encoding::Identity {
            VerifiedBlob::new(digest, bytes.clone()).await?;
        }
        let input = || stream::iter([Ok(bytes.clone())]).boxed();
        let local = log_local_failure(digest, put(&*self.local, digest, encoding, input()));
        let (stored, _) = tokio::join!(put(&*self.inner, digest, encoding, input()), local);
        stored
    }

    async fn verify_and_write(&self, digest: Digest, input: SourceStream) -> Result<()> {
        // The tiers see a mismatch only as a broken stream, so record it here to return the right
        // error.
        let mismatch = Arc::new(OnceLock::new());
        let recorded = Arc::clone(&mismatch);
        let input = verify(digest, input, move |error| {
            if let Error::Mismatch { found, .. } = &error {
                recorded.get_or_init(|| found.clone());
            }
            io::Error::other(error)
        });
        let stored = self.write_stream(digest, Encoding::Identity, input).await;
        stored.map_err(|error| match mismatch.get() {
            Some(found) => Error::Mismatch { expected: digest, found: found.clone() },
            None => error,
        })
    }

    /// Writes a stream to both tiers. Uncompressed `input` must come from [`verify`], because the
    /// tiers do not hash it.
    async fn write_stream(
        &self,
        digest: Digest,
        encoding: Encoding,
        input: SourceStream,
    ) -> Result<()> {
        match self.write_both(digest, encoding, input).await {
            FirstAttempt::Finished(stored) => stored,
            // Start the second upload only after the first has released its buffers. Otherwise both
            // can deadlock on the buffer budget.
            FirstAttempt::LocalOnly => upload_from_local(&*self.local, &*self.inner, digest).await,
        }
    }

    /// Runs the local write, the upload and `forward`, which feeds both through pipes, until the
    /// upload ends or has to restart from the local copy.
    async fn write_both(
        &self,
        digest: Digest,
        encoding: Encoding,
        input: SourceStream,
    ) -> FirstAttempt {
        let (local_end, local) = pipe();
        let (backing_end, backing_store) = pipe();
        let local = log_local_failure(digest, put(&*self.local, digest, encoding, local));
        let mut backing_store = Box::pin(put(&*self.inner, digest, encoding, backing_store));
        let (notify, cached) = oneshot::channel();
        let forward = self.forward(
            digest,
            encoding,
            input,
            Pipes { local: local_end, backing_store: backing_end, cached },
        );
        tokio::pin!(local, forward);
        let mut notify = Some(notify);
        let mut local_error = None;
        let mut is_local_done = false;
        let mut is_forwarded = false;
        let stored = loop {
            tokio::select! {
                stored = &mut backing_store => break stored,
                cached = &mut local, if !is_local_done => {
                    is_local_done = true;
                    local_error = cached.err();
                    // On an error the sender is dropped, which signals the failure.
                    let notify = notify.take().filter(|_| local_error.is_none());
                    notify.map(|notify| notify.send(()));
                }
                forwarded = &mut forward, if !is_forwarded => match forwarded {
                    Forwarded::Done => is_forwarded = true,
                    Forwarded::LocalOnly => return FirstAttempt::LocalOnly,
                    Forwarded::LocalFailed => break Err(local_copy_failed(digest, local_error.take())),
                    Forwarded::Slow(rest) => {
                        drop(backing_store);
                        let (cached, ()) = tokio::join!(local, rest.forward());
                        return match cached {
                            Ok(()) => FirstAttempt::LocalOnly,
                            Err(fault) => FirstAttempt::Finished(Err(local_copy_failed(digest, Some(fault)))),
                        };
                    }
                },
            }
        };
        // The backing store may finish early because it already has the blob. The local write is
        // then abandoned.
        if stored.is_ok() && is_forwarded && !is_local_done {
            let _logged = local.await;
        }
        FirstAttempt::Finished(stored)
    }

    /// Copies a stream into both pipes at the pace of the slower one, until the backing store stops
    /// reading. If the backing store stalls, completes the local write first.
    async fn forward(
        &self,
        digest: Digest,
        encoding: Encoding,
        input: SourceStream,
        pipes: Pipes,
    ) -> Forwarded {
        let Pipes { local, backing_store, cached } = pipes;
        let mut sent_bytes = 0;
        let mut is_stalled = false;
        let mut input = TimedInput::new(input);
        while let Some(next) = input.next(&local).await {
            let Ok(piece) = next else {
                return Forwarded::Slow(RemainingInput { input: input.input, local });
            };
            // The local write may have ended: it found the blob cached, or failed.
            let local_accepts = local.send(clone_piece(&piece)).await.is_ok();
            // After a stall, pieces go only to the local cache.
            if is_stalled {
                if local_accepts {
                    continue;
                }
                break;
            }
            let len = piece.as_ref().map_or(0, |piece| piece.len() as u64);
            let is_sent = match time::timeout(STALL_TIMEOUT, backing_store.reserve()).await {
                Ok(permit) => permit.map(|permit| permit.send(piece)).is_ok(),
                Err(_) if local_accepts && piece.is_ok() => {
                    is_stalled = true;
                    continue;
                }
                // Without a local copy to continue from, the write has to wait for the backing
                // store.
                Err(_) => backing_store.send(piece).await.is_ok(),
            };
            if !is_sent {
                return Forwarded::Done;
            }
            sent_bytes += len;
        }
        drop(local);
        if !is_stalled {
            return Forwarded::Done;
        }
        if cached.await.is_err() {
            return Forwarded::LocalFailed;
        }
        if encoding != Encoding::Identity {
            // The cached copy is decompressed, so it cannot continue a partial upload of frames.
            return Forwarded::LocalOnly;
        }
        let mut rest = self.read_back(digest, sent_bytes).await;
        while let Some(piece) = rest.next().await {
            if backing_store.send(piece).await.is_err() {
                break;
            }
        }
        Forwarded::Done
    }

    /// Streams a cached blob from `offset` on. All of it is read, so that it can be verified.
    async fn read_back(&self, digest: Digest, mut offset: u64) -> SourceStream {
        let whole = match self.local.get(digest, ReadOptions::ALL).await {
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

    /// Stores a file. The local cache may move it, so it is opened for the upload first.
    async fn write_file(&self, digest: Digest, file: HashedFile) -> Result<()> {
        if file.digest() != digest {
            let found = file.digest().to_string();
            return Err(Error::Mismatch { expected: digest, found });
        }
        let opened = open_as_source(digest, file.path().to_owned()).await.map_err(|error| {
            Error::unavailable(format!("reading {}", file.path().display()), error)
        })?;
        let _logged = log_local_failure(digest, self.local.put(digest, file.into())).await;
        self.inner.put(digest, opened).await
    }
}

/// Uploads a blob from the local cache.
pub(crate) async fn upload_from_local(
    local: &dyn Cas,
    backing_store: &dyn Cas,
    digest: Digest,
) -> Result<()> {
    let local = local.get(digest, ReadOptions::ALL).await;
    let local = local.map_err(|error| match error {
        // The blob was evicted meanwhile. `Missing` is not a valid answer to a write.
        Error::Missing(_) => local_copy_failed(digest, Some(error)),
        error => error,
    })?;
    let content = SourceContent::Stream(local.into_stream().map_err(io::Error::other).boxed());
    backing_store.put(digest, Source { encoding: Encoding::Identity, content }).await
}

/// Writes to one tier. The caller verifies uncompressed `input`; the tier verifies compressed
/// input.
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
async fn log_local_failure(digest: Digest, write: impl Future<Output = Result<()>>) -> Result<()> {
    let cached = write.await;
    match &cached {
        Ok(()) => {}
        Err(error @ Error::Unavailable { .. }) => {
            tracing::warn!(
                id = "local_write_failed", %digest, %error,
                "Failed to store a blob in the local cache; check the disk of --cache_dir"
            );
        }
        // The cache is full, or the input is bad, which the backing store also reports.
        Err(error) => tracing::debug!(%digest, %error, "Blob not stored in the local cache"),
    }
    cached
}

/// The pipes to the two tiers.
struct Pipes {
    local: mpsc::Sender<io::Result<Bytes>>,
    backing_store: mpsc::Sender<io::Result<Bytes>>,
    /// Notified when the local cache has the whole blob.
    cached: oneshot::Receiver<()>,
}

/// The outcome of copying a stream to both tiers.
enum Forwarded {
    /// The backing store needs no more input.
    Done,
    /// The blob is cached, and the upload must restart from the cached copy.
    LocalOnly,
    /// The upload depended on the local write, which failed.
    LocalFailed,
    /// The client is slow, so the upload must not wait for the rest.
    Slow(RemainingInput),
}

/// The outcome of the first attempt to write a stream to both tiers.
enum FirstAttempt {
    /// The final result of the write.
    Finished(Result<()>),
    /// Only the local cache has the blob.
    LocalOnly,
}

/// The error for a write whose upload depended on a local copy that failed.
fn local_copy_failed(digest: Digest, local_error: Option<Error>) -> Error {
    match local_error {
        // These errors concern the client's input.
        Some(
            error @ (Error::Mismatch { .. } | Error::Unreadable { .. } | Error::Interrupted { .. }),
        ) => error,
        fault => {
            let what =
                format!("storing {digest} in the local cache for its upload to the backing store");
            Error::unavailable(
                what,
                fault.map_or_else(
                    || io::Error::other("the local write was abandoned"),
                    io::Error::other,
                ),
            )
        }
    }
}
