//! The layer that assembles a large blob from the chunks that it shares with blobs in the local
//! cache, so that only the changed chunks are downloaded. It sits between the local cache and the
//! backing store.
//!
//! [`ChunkOrigins`] records the chunk offsets in the large blobs that this process has fetched or
//! written. External workers use it too.

use std::{fmt, sync::Arc, time::Duration};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, BucketIndex, Cas, Content, Encoding, LocalCache, ReadOptions, Result, Source,
    SourceStream,
    checked::{VerifiedBlob, verify_read},
    chunking::MAX_CHUNK_BYTES,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quick_cache::sync::Cache;

use crate::direct::read_direct;

/// Smaller blobs have too few chunks to gain from this.
const MIN_BLOB_BYTES: u64 = 2 * MAX_CHUNK_BYTES as u64;

/// How many chunks of one blob are read at once.
const CONCURRENT_CHUNKS: usize = 4;

/// How long a read waits for the list of chunks. The wait is short, because a peer may serve the
/// whole blob while the bucket is down.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The memory for one remembered chunk.
const ENTRY_BYTES: u64 = 256;

/// A large blob, and the offset of a chunk in it.
type Origin = (Digest, u64);

/// The remote store that lists and serves the chunks of large blobs.
#[dyn_async]
pub trait ChunkSource: Send + Sync + 'static {
    /// The chunks of `blob`. `None` if it is not stored as chunks, or on a fault. The caller then
    /// reads the whole blob.
    async fn chunks(&self, blob: Digest) -> Option<Vec<Digest>>;

    /// Reads `chunk`, which lies at `offset` in `blob`.
    async fn read(&self, chunk: Digest, blob: Digest, offset: u64) -> Result<Bytes>;
}

/// Maps each chunk to the blob in which it was last seen. Instances share the map, but that blob is
/// read only from the reader's own instance.
#[derive(Debug)]
pub struct ChunkOrigins(Cache<Digest, Origin>);

impl ChunkOrigins {
    /// Remembers as many chunks as fit into `limit_bytes`.
    pub fn new(limit_bytes: u64) -> Self {
        Self(Cache::new((limit_bytes / ENTRY_BYTES).max(1) as usize))
    }

    /// Assembles `blob` if `local` has at least half of its bytes in other blobs. The whole blob's
    /// digest is not verified. Records `blob` as the origin of its chunks either way, so the caller
    /// should then store it in `local`.
    pub async fn assemble(
        &self,
        blob: Digest,
        local: Arc<dyn Cas>,
        source: impl ChunkSource + Clone,
    ) -> Option<Content> {
        let chunks = chunks_of_large(&source, blob).await?;
        let plan = self.plan(&*local, blob, &chunks).await;
        self.insert(blob, &chunks);
        let pieces = stream::iter(plan?).zip(stream::iter(offsets(chunks))).map(
            move |(origin, (chunk, offset))| {
                let (local, source) = (Arc::clone(&local), source.clone());
                async move {
                    match read_local(&*local, chunk, origin).await {
                        Some(bytes) => Ok(bytes),
                        None => source.read(chunk, blob, offset).await,
                    }
                }
            },
        );
        Some(Content::Stream(pieces.buffered(CONCURRENT_CHUNKS).boxed()))
    }

    /// Learns the chunks of a blob that was just written.
    pub async fn remember(&self, blob: Digest, source: &impl ChunkSource) {
        if let Some(chunks) = chunks_of_large(source, blob).await {
            self.insert(blob, &chunks);
        }
    }

    fn insert(&self, blob: Digest, chunks: &[Digest]) {
        for (chunk, offset) in offsets(chunks.iter().copied()) {
            self.0.insert(chunk, (blob, offset));
        }
    }

    /// The origin of each chunk in `local`. `None` if less than half of the blob is there.
    async fn plan(
        &self,
        local: &dyn Cas,
        blob: Digest,
        chunks: &[Digest],
    ) -> Option<Vec<Option<Origin>>> {
        let mut plan: Vec<_> = chunks.iter().map(|chunk| self.0.get(chunk)).collect();
        let mut blobs: Vec<_> = plan.iter().flatten().map(|(blob, _)| *blob).collect();
        blobs.sort_unstable();
        blobs.dedup();
        let evicted = local.find_missing(&blobs).await.ok()?;
        let mut local_bytes = 0;
        for (chunk, origin) in chunks.iter().zip(&mut plan) {
            origin.take_if(|(blob, _)| evicted.contains(blob));
            local_bytes += origin.map_or(0, |_| chunk.size_bytes());
        }
        (local_bytes >= blob.size_bytes() / 2).then_some(plan)
    }
}

async fn chunks_of_large(source: &impl ChunkSource, blob: Digest) -> Option<Vec<Digest>> {
    if blob.size_bytes() > MIN_BLOB_BYTES { source.chunks(blob).await } else { None }
}

fn offsets(chunks: impl IntoIterator<Item = Digest>) -> Vec<(Digest, u64)> {
    let mut end = 0;
    let placed = chunks.into_iter().map(|chunk| {
        end += chunk.size_bytes();
        (chunk, end - chunk.size_bytes())
    });
    placed.collect()
}

/// Reads and verifies a chunk.
async fn read_local(local: &dyn Cas, chunk: Digest, origin: Option<Origin>) -> Option<Bytes> {
    let (blob, offset) = origin?;
    let part = local.get(blob, ReadOptions::part(offset, Some(chunk.size_bytes()))).await.ok()?;
    let checked = VerifiedBlob::new(chunk, part.into_bytes().await.ok()?).await.ok()?;
    Some(checked.bytes().clone())
}

/// The layer for one instance.
#[derive(Clone)]
pub(crate) struct ReuseChunks {
    pub(crate) instance: InstanceName,
    pub(crate) inner: Arc<dyn Cas>,
    pub(crate) local: Arc<dyn LocalCache>,
    pub(crate) index: Arc<dyn BucketIndex>,
    pub(crate) origins: Arc<ChunkOrigins>,
}

#[dyn_async]
impl ChunkSource for ReuseChunks {
    async fn chunks(&self, blob: Digest) -> Option<Vec<Digest>> {
        tokio::time::timeout(MAX_WAIT, self.index.chunks(&self.instance, blob)).await.ok()?.ok()?
    }

    async fn read(&self, chunk: Digest, _: Digest, _: u64) -> Result<Bytes> {
        read_direct(&self.inner, chunk, ReadOptions::ALL).await?.into_bytes().await
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for ReuseChunks {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        if options.is_all()
            && let Some(content) =
                self.origins.assemble(digest, Arc::clone(&self.local) as _, self.clone()).await
        {
            let blob =
                Blob { size_bytes: digest.size_bytes(), encoding: Encoding::Identity, content };
            // Each chunk is verified, but only the hash of the whole shows that their list is
            // right.
            return verify_read(blob, digest, options).await;
        }
        self.inner.get(digest, options).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.inner.put(digest, source).await?;
        self.origins.remember(digest, self).await;
        Ok(())
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.inner.put_verified(digest, stream).await?;
        self.origins.remember(digest, self).await;
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.inner.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.inner.verifies_reads()
    }
}

impl fmt::Display for ReuseChunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl fmt::Debug for ReuseChunks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
