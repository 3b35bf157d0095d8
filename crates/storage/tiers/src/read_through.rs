//! The layer that reads from the local cache, and fills it from the backing store on a miss. It
//! decides whether a read starts a fetch, joins one or goes directly to the backing store. Writes
//! and existence checks go to the backing store.
//!
//! A *fetch* downloads a whole blob into the local cache, once for all its readers. A *direct* read
//! caches nothing. `fetch` fills the cache, `reader` serves running fetches, and `files` fetches
//! for workers.
//!
//! # Why a read finds every blob that the backing store acknowledged before it
//! A local miss or error is never the answer, so `Missing` comes from the backing store. It is
//! valid if that request began after the read did:
//! 1. That holds for a direct read, and for a fetch that the read starts.
//! 2. A joined fetch may be older, so its miss is retried once. A fetch leaves the table of running
//!    fetches before it publishes a failure. The retry thus gets a fetch that entered the table
//!    after the first join.
//!
//! The count of completed fetches only saves duplicate fetches; no answer depends on it.

mod fetch;
mod files;
mod reader;

use std::{collections::HashSet, fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{Blob, Cas, Error, LocalCache, ReadOptions, Result, Source, SourceStream};

pub(crate) use self::{fetch::Fetches, files::FetchingFiles};
use self::{
    fetch::{FetchProgress, FetchRequest, SMALL_BYTES, Subscription},
    reader::Reader,
};
use crate::direct::{read_direct, read_local};

/// How far ahead of a fetch a read may start and still wait for it, instead of asking the backing
/// store itself.
const WORTH_WAITING_BYTES: u64 = 8 << 20;

/// A large blob is fetched whole if a read covers at least its size divided by this.
const WORTH_FETCHING_DIVISOR: u64 = 4;

/// The layer for one instance.
#[derive(Clone)]
pub(crate) struct ReadThrough {
    pub(crate) instance: InstanceName,
    pub(crate) local: Arc<dyn LocalCache>,
    pub(crate) backing_store: Arc<dyn Cas>,
    pub(crate) fetches: Arc<Fetches>,
}

impl ReadThrough {
    /// Reads a blob that missed the local cache. Returns `None` if it may have been cached since.
    ///
    /// `completed` is the count of completed fetches from before that miss. A changed count means
    /// that the blob may be cached now. Without a count, this always reads the blob.
    async fn get_uncached(
        &self,
        digest: Digest,
        options: ReadOptions,
        completed: Option<u64>,
    ) -> Result<Option<Blob>> {
        let is_small = digest.size_bytes() <= SMALL_BYTES;
        let reader = if is_small || is_worth_fetching(digest, options) {
            self.join_or_begin_fetch(digest, options, completed)
        } else {
            match self.join_fetch_if_near(digest, options) {
                Some(reader) => Some(reader),
                None => return read_direct(&self.backing_store, digest, options).await.map(Some),
            }
        };
        let Some(reader) = reader else { return Ok(None) };
        let has_joined = reader.has_joined;
        match reader.blob(options).await {
            // The joined fetch may have missed a write that was acknowledged before this read
            // began. The next fetch starts later and sees it.
            Err(Error::Missing(_)) if has_joined => {
                match self.join_or_begin_fetch(digest, options, None) {
                    Some(reader) => reader.blob(options).await.map(Some),
                    None => Ok(None),
                }
            }
            read => read.map(Some),
        }
    }

    /// Joins or starts the blob's fetch. Returns `None` if `completed` is given and outdated,
    /// because the blob may be cached by now.
    fn join_or_begin_fetch(
        &self,
        digest: Digest,
        options: ReadOptions,
        completed: Option<u64>,
    ) -> Option<Reader> {
        let request = FetchRequest {
            local: Arc::clone(&self.local),
            backing_store: Arc::clone(&self.backing_store),
            prefer: options.prefer,
        };
        let begun = self.fetches.join_or_begin(&self.instance, digest, request, completed);
        begun.map(|subscription| self.reader(subscription, digest))
    }

    /// Joins a running fetch if it has reached, or is close to, the start of the read.
    fn join_fetch_if_near(&self, digest: Digest, options: ReadOptions) -> Option<Reader> {
        let subscription = self.fetches.join(&self.instance, digest)?;
        let reached = match &*subscription.progress.borrow() {
            FetchProgress::Growing { readable_bytes, .. } => *readable_bytes,
            FetchProgress::Complete(_) => u64::MAX,
            FetchProgress::Requested | FetchProgress::NoSpace | FetchProgress::Failed(_) => 0,
        };
        let start = options.within(digest.size_bytes()).start;
        let is_in_reach = start <= reached.saturating_add(WORTH_WAITING_BYTES);
        is_in_reach.then(|| self.reader(subscription, digest))
    }

    fn reader(&self, subscription: Subscription, digest: Digest) -> Reader {
        let Subscription { progress, has_joined } = subscription;
        Reader { progress, has_joined, backing_store: Arc::clone(&self.backing_store), digest }
    }
}

/// Whether this read justifies fetching a large blob whole. Small or late ranges are read directly,
/// because they would wait for all bytes before them.
fn is_worth_fetching(digest: Digest, options: ReadOptions) -> bool {
    let size_bytes = digest.size_bytes();
    let range = options.within(size_bytes);
    range.start <= WORTH_WAITING_BYTES
        && range.end - range.start >= size_bytes / WORTH_FETCHING_DIVISOR
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for ReadThrough {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        // Recheck the local cache once if any fetch completed since the first check. After that,
        // accept a possible duplicate fetch.
        for is_last in [false, true] {
            let completed = self.fetches.completed();
            if let Some(blob) = read_local(&*self.local, &self.backing_store, digest, options).await
            {
                return Ok(blob);
            }
            let completed = (!is_last).then_some(completed);
            if let Some(blob) = self.get_uncached(digest, options, completed).await? {
                return Ok(blob);
            }
        }
        read_direct(&self.backing_store, digest, options).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.backing_store.put(digest, source).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.backing_store.put_verified(digest, stream).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let missing = self.backing_store.find_missing(digests).await?;
        // The common case. `touch` delays the eviction of the local copies of blobs that are in
        // use.
        if missing.is_empty() {
            self.local.touch(digests);
            return Ok(missing);
        }
        let absent: HashSet<Digest> = missing.iter().copied().collect();
        let present: Vec<Digest> =
            digests.iter().filter(|digest| !absent.contains(digest)).copied().collect();
        self.local.touch(&present);
        Ok(missing)
    }

    fn verifies_reads(&self) -> bool {
        self.local.verifies_reads()
    }
}

impl fmt::Display for ReadThrough {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tiered({}, {})", self.local, self.backing_store)
    }
}

impl fmt::Debug for ReadThrough {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
