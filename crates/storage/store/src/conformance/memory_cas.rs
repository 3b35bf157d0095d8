//! Blobs in memory, for tests that have no disk and no bucket.

use std::{
    collections::HashMap,
    fmt, io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_sync::lock;
use bytes::Bytes;
use futures::TryStreamExt as _;

use super::MemoryRecords;
use crate::{
    Blob, Cas, Content, Encoding, Error, ReadOptions, Result, ResultRecords, Source, SourceContent,
    Stores, TreeCache, Trees,
};

/// The blobs of one instance. It handles only whole, uncompressed blobs with SHA-256 digests.
#[derive(Debug, Default)]
pub struct MemoryCas {
    blobs: Mutex<HashMap<Digest, Bytes>>,
    is_down: AtomicBool,
}

impl MemoryCas {
    /// These blobs, with an empty action cache and no records.
    pub fn stores(self: &Arc<Self>) -> Stores {
        let cache = Arc::new(TreeCache::new(1 << 20));
        Stores {
            cas: self.clone(),
            action_cache: Arc::new(ResultRecords(MemoryRecords::default())),
            records: Arc::new(MemoryRecords::default()),
            trees: Arc::new(Trees::new(InstanceName::default(), self.clone(), cache)),
        }
    }

    /// Stores a blob.
    pub fn add(&self, bytes: impl Into<Bytes>) -> Digest {
        let bytes = bytes.into();
        let digest = Digest::of(Function::Sha256, &bytes);
        lock(&self.blobs).insert(digest, bytes);
        digest
    }

    /// Evicts a blob, and returns its content.
    pub fn remove(&self, digest: Digest) -> Bytes {
        lock(&self.blobs).remove(&digest).expect("a stored blob")
    }

    /// Makes all further reads fail.
    pub fn fail_reads(&self) {
        self.is_down.store(true, Relaxed);
    }

    fn read(&self) -> Result<MutexGuard<'_, HashMap<Digest, Bytes>>> {
        if self.is_down.load(Relaxed) {
            return Err(Error::unavailable("reading a blob", io::ErrorKind::TimedOut.into()));
        }
        Ok(lock(&self.blobs))
    }
}

#[dyn_async]
impl Cas for MemoryCas {
    async fn get(&self, digest: Digest, options: ReadOptions) -> Result<Blob> {
        assert!(options.is_all());
        let bytes = self.read()?.get(&digest).cloned().ok_or(Error::Missing(digest))?;
        let size_bytes = digest.size_bytes();
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content: Content::Bytes(bytes) })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        let bytes = match source.content {
            SourceContent::Bytes(bytes) => bytes.to_vec(),
            SourceContent::Stream(pieces) => pieces.try_collect::<Vec<_>>().await.unwrap().concat(),
            SourceContent::File(file) => std::fs::read(file.path()).unwrap(),
        };
        assert_eq!(self.add(bytes), digest);
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let blobs = self.read()?;
        Ok(digests.iter().filter(|digest| !blobs.contains_key(digest)).copied().collect())
    }
}

impl fmt::Display for MemoryCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory")
    }
}
