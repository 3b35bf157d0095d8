//! Cuts a blob into content-defined chunks and stores them in the CAS, for `SplitBlob` and
//! `GetChunkMapping`.
//!
//! The chunk list of a blob is remembered, also if the call ended midway. A later call reads the
//! blob only from the first chunk that is unknown or no longer stored, so retries after a deadline
//! make progress.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use bbb_digest::Digest;
use bbb_store::{
    Cas, Error, ReadOptions,
    chunking::{MAX_CHUNK_BYTES, MIN_CHUNK_BYTES, cut},
};
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _};
use quick_cache::{Weighter, unsync::Cache};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::{
    Budget,
    status::{IntoStatus as _, exhausted, not_found},
};

/// How many chunks of one blob are stored concurrently.
const CONCURRENT_PUTS: usize = 32;

/// Extra memory that one call takes for concurrent puts if the budget can spare it.
const MAX_EXTRA_BYTES: u64 = 16 << 20;

/// Memory for remembered chunk lists: enough for about 25 GB of blobs.
const CHUNK_LIST_CACHE_BYTES: u64 = 4 << 20;

/// Splits blobs for all instances. A chunk list depends on the content alone; existence is checked
/// per call.
pub(super) struct Splitter {
    budget: Budget,
    lists: Mutex<ChunkLists>,
}

type ChunkLists = Cache<Digest, Arc<[Digest]>, ChunkListWeight>;

impl Splitter {
    pub(super) fn new(budget: Budget) -> Self {
        Self {
            budget,
            lists: Mutex::new(Cache::with_weighter(CHUNK_LIST_CACHE_BYTES, ChunkListWeight)),
        }
    }

    /// Returns the chunks of `blob` in order. All of them are stored and count as just used.
    ///
    /// # Errors
    /// NOT_FOUND if the blob is missing or its chunks do not stay stored; RESOURCE_EXHAUSTED above
    /// `max_chunks`.
    pub(super) async fn split(
        &self,
        cas: &dyn Cas,
        blob: Digest,
        max_chunks: usize,
    ) -> Result<Vec<Digest>, Status> {
        let fewest = blob.size_bytes().div_ceil(MAX_CHUNK_BYTES as u64);
        check_count(blob, fewest as usize, max_chunks)?;
        let mut chunks = lock(&self.lists).get(&blob).map(|list| list.to_vec()).unwrap_or_default();
        chunks.truncate(stored_prefix(cas, blob, &chunks).await?);
        check_count(blob, chunks.len(), max_chunks)?;
        if total_bytes(&chunks) == blob.size_bytes() {
            return Ok(chunks);
        }
        let mut progress = SplitProgress { splitter: self, blob, chunks };
        self.store_rest(cas, &mut progress, max_chunks).await?;
        // Bazel 8.7 to 9.2 write a corrupt file if a named chunk is missing. After NOT_FOUND they
        // read the whole blob.
        if stored_prefix(cas, blob, &progress.chunks).await? < progress.chunks.len() {
            let what = format!("chunks of {blob} were evicted (--cache_size): read the whole blob");
            return Err(not_found(what));
        }
        Ok(progress.chunks.clone())
    }

    /// Cuts and stores the part of the blob that follows the known chunks.
    async fn store_rest(
        &self,
        cas: &dyn Cas,
        progress: &mut SplitProgress<'_>,
        max_chunks: usize,
    ) -> Result<(), Status> {
        let blob = progress.blob;
        // The buffer that is being cut, one chunk that is being stored, and the list.
        let listed = (blob.size_bytes() / MIN_CHUNK_BYTES as u64 + 1).min(max_chunks as u64);
        let needed = 3 * MAX_CHUNK_BYTES as u64 + listed * size_of::<Digest>() as u64;
        let _memory = self.budget.reserve(needed.min(2 * blob.size_bytes())).await?;
        let extra_bytes = MAX_EXTRA_BYTES.min(blob.size_bytes()).min(self.budget.free_bytes() / 4);
        let extra = self.budget.try_reserve_spare(extra_bytes);
        let window =
            &Semaphore::new(MAX_CHUNK_BYTES + extra.as_ref().map_or(0, |_| extra_bytes as usize));

        let rest = cas.get(blob, ReadOptions::part(total_bytes(&progress.chunks), None)).await;
        let mut stored = cut(rest.map_err(Error::into_status)?.into_stream(), blob.function())
            .and_then(|(digest, data)| async move {
                let permit = window.acquire_many(data.len() as u32).await;
                Ok(async move {
                    // The only chunk of a blob is the blob itself.
                    if digest != blob {
                        cas.put(digest, data.into()).await?;
                    }
                    drop(permit);
                    Ok(digest)
                })
            })
            .try_buffered(CONCURRENT_PUTS)
            .boxed();
        while let Some(chunk) = stored.try_next().await.map_err(Error::into_status)? {
            progress.chunks.push(chunk);
            check_count(blob, progress.chunks.len(), max_chunks)?;
        }
        Ok(())
    }
}

/// The leading chunks of a blob that are stored. Remembered on drop, which includes cancelled
/// calls.
struct SplitProgress<'a> {
    splitter: &'a Splitter,
    blob: Digest,
    chunks: Vec<Digest>,
}

impl Drop for SplitProgress<'_> {
    fn drop(&mut self) {
        let mut lists = lock(&self.splitter.lists);
        if lists.peek(&self.blob).map_or(0, |list| list.len()) < self.chunks.len() {
            lists.insert(self.blob, self.chunks.as_slice().into());
        }
    }
}

struct ChunkListWeight;

impl Weighter<Digest, Arc<[Digest]>> for ChunkListWeight {
    fn weight(&self, _: &Digest, list: &Arc<[Digest]>) -> u64 {
        // The key and the cache's own entry take about two digests.
        ((list.len() + 2) * size_of::<Digest>()) as u64
    }
}

fn total_bytes(chunks: &[Digest]) -> u64 {
    chunks.iter().map(Digest::size_bytes).sum()
}

fn check_count(blob: Digest, count: usize, max_chunks: usize) -> Result<(), Status> {
    if count > max_chunks {
        let what = format!("{blob} exceeds the limit of {max_chunks} chunks: read the whole blob");
        return Err(exhausted("chunks", what));
    }
    Ok(())
}

/// How many leading chunks are stored. Counts as a use of the blob and of its chunks.
async fn stored_prefix(cas: &dyn Cas, blob: Digest, chunks: &[Digest]) -> Result<usize, Status> {
    let missing = cas.find_missing(&[chunks, &[blob]].concat()).await;
    let missing: HashSet<Digest> = missing.map_err(Error::into_status)?.into_iter().collect();
    if missing.contains(&blob) {
        return Err(Error::Missing(blob).into_status());
    }
    Ok(chunks.iter().take_while(|chunk| !missing.contains(chunk)).count())
}
