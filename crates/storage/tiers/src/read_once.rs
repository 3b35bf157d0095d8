//! A cache admission policy: a small blob that another node owns stays in memory after its first
//! read, and is written to the local disk only at its second read, or when a worker needs it as a
//! file.
//!
//! Creating the file is a third of the cost of a first read, and is wasted if no other read
//! follows.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    Blob, Cas, Content, Encoding, Error, LocalCache, ReadOptions, Result, Source, SourceStream,
};
use bbb_sync::{SharedCall, SingleFlight};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quick_cache::{Weighter, sync::Cache};

use crate::direct::{read_direct, read_local};

/// Larger blobs enter the local cache at their first read.
const MAX_BLOB_BYTES: u64 = 16 << 10;

/// The memory of an entry besides its bytes and the instance's name.
const ENTRY_BYTES: usize = 400;

type Key = (InstanceName, Digest);

/// The blobs of all instances that were read once.
pub(crate) struct FirstReads {
    blobs: Cache<Key, Arc<FirstRead>, Weight>,
    fetches: SingleFlight<Key, FetchResult>,
}

type FetchResult = Result<Arc<FirstRead>, Arc<Error>>;

struct FirstRead {
    /// The whole blob, verified.
    bytes: Bytes,
    is_read_again: AtomicBool,
}

#[derive(Clone)]
struct Weight;

impl Weighter<Key, Arc<FirstRead>> for Weight {
    fn weight(&self, (instance, _): &Key, entry: &Arc<FirstRead>) -> u64 {
        (ENTRY_BYTES + instance.as_str().len() + entry.bytes.len()) as u64
    }
}

impl FirstReads {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        let entries = (limit_bytes / MAX_BLOB_BYTES).max(1) as usize;
        let blobs = Cache::with_weighter(entries, limit_bytes, Weight);
        Self { blobs, fetches: SingleFlight::default() }
    }
}

/// The layer for one instance.
#[derive(Debug)]
pub(crate) struct ReadOnce {
    pub(crate) instance: InstanceName,
    pub(crate) inner: Arc<dyn Cas>,
    /// The two stores behind `inner`, which a first read uses directly.
    pub(crate) local: Arc<dyn LocalCache>,
    pub(crate) backing_store: Arc<dyn Cas>,
    pub(crate) first_reads: Arc<FirstReads>,
}

impl ReadOnce {
    async fn fetch(&self, key: &Key) -> FetchResult {
        let (fetch, has_joined) = self.join_or_begin(key.clone());
        match fetch.await {
            // A joined fetch may have missed a write that preceded this read. The next one starts
            // later.
            Err(error) if has_joined && matches!(*error, Error::Missing(_)) => {
                let (retry, _) = self.join_or_begin(key.clone());
                retry.await
            }
            fetched => fetched,
        }
    }

    /// Returns the blob's fetch, and whether it was already running.
    fn join_or_begin(&self, key: Key) -> (SharedCall<FetchResult>, bool) {
        let backing_store = Arc::clone(&self.backing_store);
        let first_reads = Arc::clone(&self.first_reads);
        self.first_reads.fetches.join_or_start(key.clone(), async move {
            let (_, digest) = key;
            let bytes =
                read_direct(&backing_store, digest, ReadOptions::ALL).await?.into_bytes().await?;
            // Copy the bytes, so that they do not retain the connection's buffer.
            let bytes = Bytes::copy_from_slice(&bytes);
            let entry = Arc::new(FirstRead { bytes, is_read_again: AtomicBool::new(false) });
            first_reads.blobs.insert(key, Arc::clone(&entry));
            Ok(entry)
        })
    }

    /// Moves a blob to the local cache, unless another reader does. It stays in memory if that
    /// fails.
    async fn move_to_local(&self, key: &Key, entry: &FirstRead) {
        if entry.is_read_again.swap(true, Ordering::Relaxed) {
            return;
        }
        let (_, digest) = key;
        // A write or a worker may have stored the blob meanwhile. `put_verified` then leaves its
        // file alone.
        let bytes = stream::iter([Ok(entry.bytes.clone())]).boxed();
        if self.local.put_verified(*digest, bytes).await.is_ok() {
            self.local.mark_read(*digest);
            self.first_reads.blobs.remove(key);
        }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for ReadOnce {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        let size_bytes = digest.size_bytes();
        if size_bytes > MAX_BLOB_BYTES {
            return self.inner.get(digest, options).await;
        }
        let key = (self.instance.clone(), digest);
        let entry = if let Some(entry) = self.first_reads.blobs.get(&key) {
            self.move_to_local(&key, &entry).await;
            entry
        } else if let Some(blob) =
            read_local(&*self.local, &self.backing_store, digest, options).await
        {
            return Ok(blob);
        } else {
            self.fetch(&key).await.map_err(|error| error.duplicate())?
        };
        let range = options.within(size_bytes);
        let bytes = entry.bytes.slice(range.start as usize..range.end as usize);
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content: Content::Bytes(bytes) })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.inner.put(digest, source).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.inner.put_verified(digest, stream).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.inner.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.inner.verifies_reads()
    }
}

impl fmt::Display for ReadOnce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

impl fmt::Debug for FirstReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FirstReads").field("bytes", &self.blobs.weight()).finish()
    }
}
