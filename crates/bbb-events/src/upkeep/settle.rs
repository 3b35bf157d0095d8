//! Records the rows of a build, and tidies its objects once no more events will come.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Mutex;

use super::{host::Host, rows, summary::Summary};
use crate::{
    builds::{ABANDONED_AFTER, Builds, Snapshot},
    error::Error,
    keys::{BuildKey, ChunkObject, KEPT, Listing, OPEN},
};

/// How long a build waits for events from a spool, or from a client that may come back. Rows of
/// targets and tests cannot be replaced, so they are held back for this long.
pub(super) const CLOSE_AFTER: Duration = Duration::from_secs(3600);
/// The size up to which chunks are merged into one object.
const MERGED_BYTES: u64 = 1 << 20;
/// Fewer chunks are read in one round of requests anyway.
const MIN_MERGED_CHUNKS: usize = 4;
/// How many rows are recorded at once.
const ROW_BATCH: usize = 2000;

pub(super) struct Settler {
    pub builds: Builds,
    pub host: Arc<dyn Host>,
    /// Keeps two tasks from settling one build. The key's hash picks the lock.
    locks: [Mutex<()>; 32],
    hasher: RandomState,
}

impl Settler {
    pub(super) fn new(builds: Builds, host: Arc<dyn Host>) -> Self {
        Self { builds, host, locks: Default::default(), hasher: RandomState::new() }
    }

    /// Records the row of a build that is running.
    pub(super) async fn announce(&self, key: &BuildKey) -> Result<(), Error> {
        if let Some(snapshot) = self.builds.load(key).await?.filter(|found| !has_ended(found)) {
            self.host.record(vec![rows::running(&snapshot).into()]).await;
        }
        Ok(())
    }

    /// Does what is left to do for a build that has ended.
    pub(super) async fn settle(&self, key: &BuildKey) -> Result<(), Error> {
        let _lock = self.locks[self.hasher.hash_one(key) as usize % self.locks.len()].lock().await;
        let store = &self.builds.store;
        let Some(snapshot) = self.builds.load(key).await?.filter(has_ended) else { return Ok(()) };
        let Snapshot { build, listing, .. } = &snapshot;
        let before = Summary::read(store, key).await?;
        let before = before.filter(|before| before.stream == listing.stream).unwrap_or_default();
        let row = rows::ended(&snapshot);
        let is_whole = build.complete && build.omitted.missing_events == 0;
        let files = build.diagnostic_files().filter(|file| file.uri.starts_with("bytestream:"));
        let summary = Summary {
            stream: listing.stream.clone(),
            row_us: row.ts.0,
            whole: is_whole,
            closed: before.closed || is_whole || listing.silence >= CLOSE_AFTER,
            files: files.map(|file| file.uri.clone()).collect(),
        };
        // A client that missed the last acknowledgements sends those events again.
        if summary != before && !before.whole {
            let ts = row.ts;
            if is_whole || summary.row_us != before.row_us {
                self.host.record(vec![row.into()]).await;
            }
            // The row above may repeat after a crash. The rows below would count twice.
            summary.write(store, key).await?;
            if summary.closed && !before.closed {
                let batches = stream::iter(rows::details(build, ts)).chunks(ROW_BATCH).boxed();
                batches.for_each(|rows| self.host.record(rows)).await;
            }
        }
        if summary.closed {
            store.put(&key.marker(KEPT), Bytes::new()).await?;
            // A merged object is new, and would make an abandoned build look alive.
            if is_whole {
                self.merge(key, listing).await?;
            }
            store.delete(vec![key.marker(OPEN)]).await?;
        }
        Ok(())
    }

    /// Replaces runs of small chunks with one object each. The listing has no gaps.
    async fn merge(&self, key: &BuildKey, listing: &Listing) -> Result<(), Error> {
        let store = &self.builds.store;
        for run in runs(&listing.chunks) {
            let objects: Vec<_> = self.builds.fetch(run.to_vec()).try_collect().await?;
            let path = key.chunk(&listing.stream, run[0].first, run[run.len() - 1].last);
            store.put(&path, objects.concat().into()).await?;
            store.delete(run.iter().map(|chunk| chunk.meta.location.clone()).collect()).await?;
        }
        Ok(())
    }
}

fn has_ended(snapshot: &Snapshot) -> bool {
    snapshot.build.complete || snapshot.listing.silence >= ABANDONED_AFTER
}

/// The runs of chunks that are worth merging.
fn runs(chunks: &[ChunkObject]) -> Vec<&[ChunkObject]> {
    let mut bytes = 0;
    let runs = chunks.chunk_by(|previous, next| {
        bytes += previous.meta.size;
        let fits = bytes + next.meta.size <= MERGED_BYTES;
        if !fits {
            bytes = 0;
        }
        fits
    });
    runs.filter(|run| run.len() >= MIN_MERGED_CHUNKS).collect()
}
