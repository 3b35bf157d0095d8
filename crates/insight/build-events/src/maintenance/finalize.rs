//! Finalizes a build once no more events will come: records its rows, merges its small chunks so
//! that it loads faster, and moves its marker, the empty object by which the periodic sweep finds
//! it, to the folder of finalized builds.
//!
//! Both the receiving node and the sweep may call this, so [`RecordingState`] keeps target and test
//! rows from being recorded twice. An invocation attempt is `closed` once those rows are recorded.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::Duration,
};

use bbb_rows::{MAX_INVOCATION_ATTEMPTS, Timestamp};
use bbb_sync::spawn_blocking;
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::Mutex;

use super::{
    host::MaintenanceHost,
    rows,
    summary::{RecordedAttempt, RecordingState},
};
use crate::{
    builds::{ABANDONED_AFTER, BuildSnapshot, Builds},
    chunk,
    error::Error,
    fold::Entries,
    keys::{
        AttemptKey, BuildKey, ChunkObject, FINALIZED_BUILD_MARKERS, StreamListing, StreamTag,
        UNFINALIZED_BUILD_MARKERS,
    },
    model::Build,
};

/// How long a build waits for events that a node has kept on its disk during a bucket outage, or
/// that come from a client that may come back. Rows of targets and tests cannot be replaced, so
/// they are delayed for this long.
pub(super) const MAX_WAIT_FOR_LATE_EVENTS: Duration = Duration::from_secs(3600);
/// The size up to which chunks are merged into one object.
const MERGED_BYTES: u64 = 1 << 20;
/// Fewer chunks are read in one round of requests anyway.
const MIN_MERGED_CHUNKS: usize = 4;
/// How many rows are recorded at once.
const ROW_BATCH: usize = 2000;
const PREFETCHED_BYTES: usize = 16 << 20;

type Objects = BoxStream<'static, Result<Bytes, Error>>;

pub(super) struct Finalizer {
    pub builds: Builds,
    pub host: Arc<dyn MaintenanceHost>,
    /// Keeps two tasks from finalizing one build. The key's hash picks the lock.
    locks: [Mutex<()>; 32],
    hasher: RandomState,
}

impl Finalizer {
    pub(super) fn new(builds: Builds, host: Arc<dyn MaintenanceHost>) -> Self {
        Self { builds, host, locks: Default::default(), hasher: RandomState::new() }
    }

    /// Records the row of a build that is running.
    pub(super) async fn record_start(&self, key: &BuildKey) -> Result<(), Error> {
        let snapshot = self.builds.load(&AttemptKey::latest(key.clone())).await?;
        if let Some(snapshot) = snapshot.filter(|found| !has_ended(found)) {
            self.host.record(vec![rows::running(&snapshot).into()]).await;
        }
        Ok(())
    }

    /// Does what is left to do for the attempts of an invocation that have ended.
    pub(super) async fn finalize(&self, key: &BuildKey) -> Result<(), Error> {
        let _lock = self.locks[self.hasher.hash_one(key) as usize % self.locks.len()].lock().await;
        let store = &self.builds.store;
        let attempts = tracked_attempts(self.builds.list(key).await?);
        let mut recorded = RecordingState::read(store, key).await?.unwrap_or_default();
        for (position, stream) in attempts.iter().enumerate() {
            let is_latest = position + 1 == attempts.len();
            if !is_latest && recorded.of_attempt(stream).closed {
                continue;
            }
            // The latest attempt is loaded without its tag, so that it shares a cache entry with
            // the web UI.
            let attempt =
                AttemptKey { build: key.clone(), stream: (!is_latest).then(|| stream.clone()) };
            let snapshot = self.builds.load(&attempt).await?;
            let is_due =
                |found: &BuildSnapshot| found.listing.stream == *stream && has_ended(found);
            let Some(snapshot) = snapshot.filter(is_due) else { continue };
            self.record(key, &snapshot, &mut recorded, &attempts).await?;
            // An incomplete build is not merged: the new object's modification time would make an
            // abandoned build look alive.
            if has_all_events(&snapshot) {
                self.merge(key, &snapshot.listing).await?;
            }
        }
        if !attempts.is_empty() && attempts.iter().all(|stream| recorded.of_attempt(stream).closed)
        {
            store.put(&key.marker(FINALIZED_BUILD_MARKERS), Bytes::new()).await?;
            store.delete(vec![key.marker(UNFINALIZED_BUILD_MARKERS)]).await?;
        }
        Ok(())
    }

    /// Records the rows that an ended attempt lacks, and notes them in `recorded`.
    async fn record(
        &self,
        key: &BuildKey,
        snapshot: &BuildSnapshot,
        recorded: &mut RecordingState,
        attempts: &[StreamTag],
    ) -> Result<(), Error> {
        let BuildSnapshot { build, listing, silence, .. } = snapshot;
        let before = recorded.of_attempt(&listing.stream);
        let row = rows::ended(snapshot);
        let ts = row.ts;
        let whole = has_all_events(snapshot);
        let closed = before.closed || whole || *silence >= MAX_WAIT_FOR_LATE_EVENTS;
        let after =
            RecordedAttempt { stream: listing.stream.to_string(), row_us: ts.0, whole, closed };
        // A client that missed the last acknowledgements sends those events again, so the attempt
        // may be recorded already.
        if after == before || before.whole {
            return Ok(());
        }
        if whole || after.row_us != before.row_us {
            self.host.record(vec![row.into()]).await;
        }
        recorded.set(after, attempts);
        if attempts.len() == MAX_INVOCATION_ATTEMPTS {
            // Otherwise the list of blobs to renew would grow for as long as clients reuse the
            // invocation id.
            recorded.files.clear();
        }
        let files = build.diagnostic_files().chain(&build.call_output);
        let files = files.filter(|file| file.uri.starts_with("bytestream:"));
        recorded.files.extend(files.map(|file| file.uri.clone()));
        // Fetched first, so that a failed read can be repeated. Only a very large build has more.
        let chunks = if closed && !before.closed { listing.chunks.clone() } else { Vec::new() };
        let objects = self.prefetch(chunks).await?;
        // The order matters after a crash. Repeating the invocation row is harmless, so it is
        // recorded before this write. Target and test rows would count twice, so they follow it.
        recorded.write(&self.builds.store, key).await?;
        self.record_details(build, ts, objects).await
    }

    /// The contents of `chunks`, of which the first [`PREFETCHED_BYTES`] have arrived.
    async fn prefetch(&self, chunks: Vec<ChunkObject>) -> Result<Objects, Error> {
        let mut objects = self.builds.fetch(chunks).fuse();
        let mut first = Vec::new();
        let mut bytes = 0;
        while bytes < PREFETCHED_BYTES
            && let Some(object) = objects.try_next().await?
        {
            bytes += object.len();
            first.push(Ok(object));
        }
        Ok(stream::iter(first).chain(objects).boxed())
    }

    /// Records the rows of targets and tests from the events, because the model may lack some.
    async fn record_details(
        &self,
        build: &Build,
        ts: Timestamp,
        mut objects: Objects,
    ) -> Result<(), Error> {
        let mut entries = Entries::of(build);
        let mut batch = Vec::new();
        while let Some(mut object) = objects.try_next().await? {
            while !object.is_empty() {
                (entries, batch, object) = spawn_blocking(move || {
                    let mut rest = &*object;
                    match chunk::decode_next(&mut rest) {
                        Some(chunk) => batch.extend(entries.apply(&chunk)),
                        None => rest = &[],
                    }
                    (entries, batch, object.slice_ref(rest))
                })
                .await?;
                while batch.len() >= ROW_BATCH {
                    self.host
                        .record(rows::details(build, ts, batch.drain(..ROW_BATCH).collect()))
                        .await;
                }
            }
        }
        let mut rest =
            stream::iter(batch.into_iter().chain(entries.finish())).chunks(ROW_BATCH).boxed();
        while let Some(batch) = rest.next().await {
            self.host.record(rows::details(build, ts, batch)).await;
        }
        Ok(())
    }

    /// Replaces series of small chunks with one object each. The listing has no gaps.
    async fn merge(&self, key: &BuildKey, listing: &StreamListing) -> Result<(), Error> {
        let store = &self.builds.store;
        for chunks in mergeable(&listing.chunks) {
            let objects: Vec<_> = self.builds.fetch(chunks.to_vec()).try_collect().await?;
            let path = key.chunk(&listing.stream, chunks[0].first, chunks[chunks.len() - 1].last);
            store.put(&path, objects.concat().into()).await?;
            store.delete(chunks.iter().map(|chunk| chunk.meta.location.clone()).collect()).await?;
        }
        Ok(())
    }
}

fn has_all_events(snapshot: &BuildSnapshot) -> bool {
    snapshot.build.complete && snapshot.build.omitted.missing_events == 0
}

fn has_ended(snapshot: &BuildSnapshot) -> bool {
    snapshot.build.complete || snapshot.silence >= ABANDONED_AFTER
}

/// The attempts that may lack rows, the latest last. Of stored attempts without a number, only the
/// last has a recording state. Other unnumbered attempts are skipped, because
/// their rows could be recorded twice.
fn tracked_attempts(listings: Vec<StreamListing>) -> Vec<StreamTag> {
    let unnumbered = listings.iter().filter(|listing| listing.stream.earlier_attempts == 0).count();
    let skipped =
        unnumbered.saturating_sub(1).max(listings.len().saturating_sub(MAX_INVOCATION_ATTEMPTS));
    listings.into_iter().skip(skipped).map(|listing| listing.stream).collect()
}

/// The series of chunks that are worth merging.
fn mergeable(chunks: &[ChunkObject]) -> Vec<&[ChunkObject]> {
    let mut bytes = 0;
    let series = chunks.chunk_by(|previous, next| {
        bytes += previous.meta.size;
        let fits = bytes + next.meta.size <= MERGED_BYTES;
        if !fits {
            bytes = 0;
        }
        fits
    });
    series.filter(|chunks| chunks.len() >= MIN_MERGED_CHUNKS).collect()
}
