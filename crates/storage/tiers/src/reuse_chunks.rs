//! The layer that builds a large blob from the chunks which it shares with blobs in the local cache, so that only the
//! changed chunks travel. It stands between the local cache and the backing store.
//!
//! A node remembers where the chunks lie in the large blobs that it has fetched or written since it started.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use bbb_digest::{Digest, InstanceName};
use bbb_store::{
    Blob, BucketIndex, Cas, Content, Encoding, LocalCache, Result, Source, SourceStream, Wanted,
    checked::Checked, chunking::MAX_CHUNK_BYTES,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quick_cache::sync::Cache;

use crate::direct::read_direct;

/// Smaller blobs have too few chunks to gain from this.
const MIN_BLOB_BYTES: u64 = 2 * MAX_CHUNK_BYTES as u64;

/// How many chunks of one blob are read at once.
const CONCURRENT_CHUNKS: usize = 4;

/// How long a read waits for the list of chunks. A peer may have the blob while the bucket is down.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The memory for one remembered chunk.
const ENTRY_BYTES: u64 = 256;

/// A large blob, and the offset of a chunk in it.
type Origin = (Digest, u64);

/// The blob in which each chunk was last seen. It is only read in the reader's own instance.
pub(crate) struct ChunkOrigins(Cache<Digest, Origin>);

impl ChunkOrigins {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        Self(Cache::new((limit_bytes / ENTRY_BYTES).max(1) as usize))
    }

    fn remember(&self, blob: Digest, chunks: &[Digest]) {
        let mut offset = 0;
        for chunk in chunks {
            self.0.insert(*chunk, (blob, offset));
            offset += chunk.size_bytes();
        }
    }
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

impl ReuseChunks {
    /// The chunks of a large blob. `None` also on a fault, which the read of the whole blob then reports or avoids.
    async fn chunks(&self, digest: Digest) -> Option<Vec<Digest>> {
        if digest.size_bytes() <= MIN_BLOB_BYTES {
            return None;
        }
        let chunks = tokio::time::timeout(MAX_WAIT, self.index.chunks(&self.instance, digest));
        chunks.await.ok()?.ok()?
    }

    /// The origin of each chunk in the local cache. `None` if less than half of the blob is there.
    async fn plan(&self, blob: Digest, chunks: &[Digest]) -> Option<Vec<(Digest, Option<Origin>)>> {
        let mut plan: Vec<_> =
            chunks.iter().map(|chunk| (*chunk, self.origins.0.get(chunk))).collect();
        let mut blobs: Vec<_> =
            plan.iter().filter_map(|(_, origin)| Some(origin.as_ref()?.0)).collect();
        blobs.sort_unstable();
        blobs.dedup();
        let evicted = self.local.find_missing(&blobs).await.ok()?;
        let mut local_bytes = 0;
        for (chunk, origin) in &mut plan {
            origin.take_if(|(blob, _)| evicted.contains(blob));
            local_bytes += origin.map_or(0, |_| chunk.size_bytes());
        }
        (local_bytes >= blob.size_bytes() / 2).then_some(plan)
    }

    /// Reads and verifies a chunk.
    async fn read(&self, chunk: Digest, origin: Option<Origin>) -> Result<Bytes> {
        if let Some((blob, offset)) = origin
            && let Ok(part) =
                self.local.get(blob, Wanted::part(offset, Some(chunk.size_bytes()))).await
            && let Ok(bytes) = part.into_bytes().await
            && let Ok(checked) = Checked::new(chunk, bytes).await
        {
            return Ok(checked.bytes().clone());
        }
        read_direct(&self.inner, chunk, Wanted::ALL).await?.into_bytes().await
    }

    async fn remember(&self, digest: Digest) {
        if let Some(chunks) = self.chunks(digest).await {
            self.origins.remember(digest, &chunks);
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Cas for ReuseChunks {
    async fn get(&self, digest: Digest, wanted: Wanted) -> Result<Blob> {
        let chunks = if wanted.is_all() { self.chunks(digest).await } else { None };
        let Some(chunks) = chunks else { return self.inner.get(digest, wanted).await };
        let plan = self.plan(digest, &chunks).await;
        self.origins.remember(digest, &chunks);
        let Some(plan) = plan else { return self.inner.get(digest, wanted).await };
        let layer = self.clone();
        let pieces = stream::iter(plan).map(move |(chunk, origin)| {
            let layer = layer.clone();
            async move { layer.read(chunk, origin).await }
        });
        let content = Content::Stream(pieces.buffered(CONCURRENT_CHUNKS).boxed());
        Ok(Blob { size_bytes: digest.size_bytes(), encoding: Encoding::Identity, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.inner.put(digest, source).await?;
        self.remember(digest).await;
        Ok(())
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.inner.put_verified(digest, stream).await?;
        self.remember(digest).await;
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
