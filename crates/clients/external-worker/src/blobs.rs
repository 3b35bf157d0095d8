//! [`LeasedBlobs`]: the CAS as one task of an external worker sees it. Reads go through the local
//! cache, and calls to the cluster carry the lease's ticket.
//!
//! All leases share the cache and its in-flight downloads. Existence checks always go to the
//! cluster, because a blob in the local cache may be missing there.

use std::{fmt, io, path::Path, sync::Arc};

use bbb_client::LocalBlob;
use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, LocalFiles, PinnedBlob, ReadOptions, Result, Source,
    SourceContent, checked::verify_read,
};
use bbb_sync::SingleFlight;
use bbb_tiers::{ChunkOrigins, ChunkSource};
use bbb_work_wire::MAX_INLINE_OUTPUT_BYTES;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::{
    client::{ClusterClient, LeaseKey, TaskState},
    transfers::{Transfers, read_small},
};

/// The downloads into the local cache.
pub(crate) type Fetches = SingleFlight<(InstanceName, Digest), Result<(), Arc<Error>>>;

#[derive(Clone)]
pub(crate) struct LeasedBlobs {
    pub(crate) lease: LeaseKey,
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) local: Arc<dyn Cas>,
    pub(crate) files: Arc<dyn LocalFiles>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) fetches: Arc<Fetches>,
    /// Remembers which cached blob contains each chunk, so that a similar large blob can be
    /// assembled without downloading all of it.
    pub(crate) chunk_origins: Arc<ChunkOrigins>,
}

impl LeasedBlobs {
    /// Brings a blob into the local cache, which verifies it.
    async fn fetch(&self, digest: Digest) -> Result<()> {
        let this = self.clone();
        let work = async move { this.download(digest).await.map_err(Arc::new) };
        let (call, is_joined) =
            self.fetches.join_or_start((self.lease.instance.clone(), digest), work);
        match call.await {
            // The shared download used another task's ticket, whose lease may have ended. Retry
            // with this task's.
            Err(_) if is_joined => self.download(digest).await,
            done => done.map_err(|error| error.duplicate()),
        }
    }

    async fn download(&self, digest: Digest) -> Result<()> {
        let content = match self
            .chunk_origins
            .assemble(digest, Arc::clone(&self.local), self.clone())
            .await
        {
            Some(content) => content,
            None => self.transfers.download(&self.lease, digest).await?,
        };
        let source = match content {
            Content::Bytes(bytes) => bytes.into(),
            content => {
                whole(digest, content).into_stream().map_err(io::Error::other).boxed().into()
            }
        };
        self.local.put(digest, source).await
    }

    /// Keeps a small output to be sent inline with the task's outcome. Uploads it instead if the
    /// local cache refuses it, or that report has no room left.
    async fn put_small(&self, digest: Digest, bytes: Bytes) -> Result<()> {
        let add_inline =
            |task: &mut TaskState| task.inline_outputs.add(digest, &bytes, &self.local);
        if self.local.put(digest, bytes.clone().into()).await.is_ok()
            && self.cluster.with_task(self.lease.operation, add_inline) == Some(true)
        {
            return Ok(());
        }
        self.transfers.upload(&self.lease, digest, LocalBlob::Bytes(bytes)).await
    }
}

fn whole(digest: Digest, content: Content) -> Blob {
    Blob { size_bytes: digest.size_bytes(), encoding: Encoding::Identity, content }
}

#[dyn_async]
impl Cas for LeasedBlobs {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        match self.local.get(digest, wanted).await {
            Err(Error::Missing(_)) => {}
            found => return found,
        }
        let cached = match self.fetch(digest).await {
            Ok(()) => self.local.get(digest, wanted).await,
            Err(error @ Error::Full { .. }) => Err(error),
            Err(error) => return Err(error),
        };
        match cached {
            // The local cache is too small to keep the blob, so read it straight from the cluster.
            Err(Error::Missing(_) | Error::Full { .. }) if wanted.is_all() => {
                let content = self.transfers.download(&self.lease, digest).await?;
                verify_read(whole(digest, content), digest, wanted).await
            }
            cached => cached,
        }
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        // An upload may be retried, so its source must be readable more than once.
        let output = match (&source.content, source.encoding) {
            (SourceContent::Bytes(bytes), Encoding::Identity) => LocalBlob::Bytes(bytes.clone()),
            (SourceContent::File(file), _) => LocalBlob::File(file.path().to_owned()),
            _ => {
                return Err(Error::unavailable(
                    "a stream cannot be sent twice",
                    io::ErrorKind::Unsupported.into(),
                ));
            }
        };
        if digest.size_bytes() <= MAX_INLINE_OUTPUT_BYTES && self.lease.caller.is_none() {
            return self.put_small(digest, read_small(&output, digest).await?).await;
        }
        self.transfers.upload(&self.lease, digest, output).await?;
        // Cache the output too, because the next action is likely to read it.
        if let Err(error) = self.local.put(digest, source).await {
            tracing::debug!(%digest, %error, "Failed to keep an output in the local cache");
        }
        self.chunk_origins.remember(digest, self).await;
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.transfers.find_missing(&self.lease, digests).await
    }
}

/// A ticket gives access to no chunk by its digest, so a chunk is read as a part of its blob.
#[dyn_async]
impl ChunkSource for LeasedBlobs {
    async fn chunks(&self, blob: Digest) -> Option<Vec<Digest>> {
        // The node answers only about the inputs of a task that the worker has.
        if self.lease.caller.is_some() {
            return None;
        }
        self.transfers.chunks(&self.lease, blob).await
    }

    async fn read(&self, chunk: Digest, blob: Digest, offset: u64) -> Result<Bytes> {
        let range = offset..offset + chunk.size_bytes();
        whole(chunk, self.transfers.download_part(&self.lease, blob, range).await?)
            .into_bytes()
            .await
    }
}

#[dyn_async]
impl LocalFiles for LeasedBlobs {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>> {
        match self.files.pin(digest, executable).await {
            Err(Error::Missing(_)) => self.fetch(digest).await?,
            pinned => return pinned,
        }
        Ok(Arc::new(Fetched(self.files.pin(digest, executable).await?)))
    }
}

/// Tells the scheduler's statistics that the blob was not here before.
#[derive(Debug)]
struct Fetched(Arc<dyn PinnedBlob>);

impl PinnedBlob for Fetched {
    fn place_at(&self, path: &Path) -> Result<()> {
        self.0.place_at(path)
    }

    fn was_fetched(&self) -> bool {
        true
    }
}

impl fmt::Display for LeasedBlobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leased({})", self.local)
    }
}

impl fmt::Debug for LeasedBlobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeasedBlobs").field("lease", &self.lease).finish_non_exhaustive()
    }
}
