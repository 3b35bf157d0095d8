//! Simulated storage: a disk per machine and one shared bucket.
//!
//! Both are maps behind the storage traits, with the guarantees of the real tiers: blobs are
//! verified, a fault is never a miss, and acknowledged data is in the bucket. They can be slow,
//! fail, lose responses and return corrupt data.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use bbb_digest::{Digest, Function};
use bbb_store::{
    ActionCache, ActionResult, Blob, Cas, Content, Encoding, Error, Result, Source, SourceContent,
    Wanted,
};
use bbb_sync::lock;
use bytes::Bytes;
use tokio::time;

use crate::world::{World, note};

/// Attempts per bucket request.
const MAX_ATTEMPTS: u32 = 6;

/// The active faults of a disk or bucket. A rate of 0 disables its fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreFaults {
    /// Maximum extra latency.
    pub(crate) slow_ms: u64,
    /// One in this many calls fails.
    pub(crate) refuses: u32,
    /// One in this many writes succeeds but reports failure.
    pub(crate) loses: u32,
    /// One in this many reads is corrupt or truncated.
    pub(crate) corrupts: u32,
}

/// The bucket shared by all nodes.
#[derive(Debug)]
pub(crate) struct Bucket {
    world: World,
    blobs: Mutex<BTreeMap<Digest, Bytes>>,
    results: Mutex<BTreeMap<Digest, Arc<ActionResult>>>,
    pub(crate) faults: Mutex<StoreFaults>,
}

/// The disk of one machine. It outlives the processes on it.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    blobs: Mutex<BTreeMap<Digest, Bytes>>,
    pub(crate) faults: Mutex<StoreFaults>,
}

/// A node's store: its disk as a cache in front of the bucket.
#[derive(Debug)]
pub(crate) struct Store {
    world: World,
    disk: Arc<Disk>,
    bucket: Arc<Bucket>,
}

impl Disk {
    pub(crate) fn wipe(&self) {
        lock(&self.blobs).clear();
    }
}

impl StoreFaults {
    /// Simulates the latency and possible failure of one call.
    async fn call(self, world: &World, usual_ms: u64) -> Result<()> {
        time::sleep(world.millis(0, usual_ms + 1 + self.slow_ms)).await;
        if world.one_in(self.refuses) { Err(refused("a call")) } else { Ok(()) }
    }

    /// Returns `bytes`, possibly corrupted.
    fn read(self, world: &World, bytes: &Bytes) -> Bytes {
        if bytes.is_empty() || !world.one_in(self.corrupts) {
            return bytes.clone();
        }
        if world.one_in(2) {
            bytes.slice(..bytes.len() / 2)
        } else {
            let mut damaged = bytes.to_vec();
            damaged[world.below(bytes.len())] ^= 1;
            damaged.into()
        }
    }
}

impl Bucket {
    pub(crate) fn new(world: &World) -> Arc<Self> {
        Arc::new(Self {
            world: world.clone(),
            blobs: Mutex::default(),
            results: Mutex::default(),
            faults: Mutex::default(),
        })
    }

    /// Runs a request, retrying `Unavailable` with backoff.
    async fn with_retries<T>(&self, work: impl Fn(StoreFaults) -> Result<T>) -> Result<T> {
        let mut tried = 0;
        loop {
            let faults = *lock(&self.faults);
            let done = match faults.call(&self.world, 15).await {
                Ok(()) => work(faults),
                Err(error) => Err(error),
            };
            tried += 1;
            match done {
                Err(Error::Unavailable { .. }) if tried < MAX_ATTEMPTS => {
                    time::sleep(self.world.millis(50, 100) * (1 << tried)).await;
                }
                done => return done,
            }
        }
    }

    async fn get(&self, digest: Digest) -> Result<Bytes> {
        self.with_retries(|faults| {
            let blobs = lock(&self.blobs);
            let stored = blobs.get(&digest).ok_or(Error::Missing(digest))?;
            let bytes = faults.read(&self.world, stored);
            if Digest::of(Function::Sha256, &bytes) == digest {
                Ok(bytes)
            } else {
                Err(refused("an intact body"))
            }
        })
        .await
    }

    async fn change(&self, make: impl Fn()) -> Result<()> {
        self.with_retries(|faults| {
            make();
            if self.world.one_in(faults.loses) { Err(refused("an answer")) } else { Ok(()) }
        })
        .await
    }
}

fn refused(what: &'static str) -> Error {
    Error::unavailable(what, io::Error::other("simulated failure"))
}

impl Store {
    pub(crate) fn new(world: &World, disk: &Arc<Disk>, bucket: &Arc<Bucket>) -> Arc<Self> {
        let disk = Arc::clone(disk);
        let bucket = Arc::clone(bucket);
        Arc::new(Self { world: world.clone(), disk, bucket })
    }

    pub(crate) fn is_on_disk(&self, digest: Digest) -> bool {
        lock(&self.disk.blobs).contains_key(&digest)
    }

    /// Reads and verifies a blob from the disk, falling back to the bucket.
    pub(crate) async fn read(&self, digest: Digest) -> Result<Bytes> {
        let faults = *lock(&self.disk.faults);
        let local = match faults.call(&self.world, 1).await {
            Ok(()) => lock(&self.disk.blobs).get(&digest).cloned(),
            Err(_) => None,
        };
        if let Some(stored) = local {
            let bytes = faults.read(&self.world, &stored);
            if Digest::of(Function::Sha256, &bytes) == digest {
                return Ok(bytes);
            }
            note!(self.world, "a disk returned corrupt data");
            lock(&self.disk.blobs).remove(&digest);
        }
        let bytes = self.bucket.get(digest).await?;
        lock(&self.disk.blobs).insert(digest, bytes.clone());
        Ok(bytes)
    }

    /// The outputs of a cached action, if all of them exist.
    pub(crate) async fn result(&self, action: Digest) -> Result<Option<Vec<Digest>>> {
        let Some(result) = self.get_result(action).await? else { return Ok(None) };
        let outputs = outputs(&result);
        let missing = self.find_missing(&outputs).await?;
        Ok(missing.is_empty().then_some(outputs))
    }

    async fn get_result(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.bucket.with_retries(|_| Ok(lock(&self.bucket.results).get(&action).cloned())).await
    }
}

/// The outputs that a result names.
fn outputs(result: &ActionResult) -> Vec<Digest> {
    let digests = result.output_files.iter().filter_map(|file| file.digest.as_ref());
    digests
        .filter_map(|digest| Digest::parse(Function::Sha256, &digest.hash, digest.size_bytes).ok())
        .collect()
}

#[async_trait]
impl Cas for Store {
    async fn get(&self, digest: Digest, wanted: Wanted) -> Result<Blob> {
        let bytes = self.read(digest).await?;
        let size_bytes = bytes.len() as u64;
        let range = wanted.within(size_bytes);
        let content = Content::Bytes(bytes.slice(range.start as usize..range.end as usize));
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        let SourceContent::Bytes(bytes) = source.content else {
            return Err(refused("a source that is not in memory"));
        };
        if Digest::of(Function::Sha256, &bytes) != digest {
            return Err(Error::Mismatch { expected: digest, found: "others".to_owned() });
        }
        let faults = *lock(&self.disk.faults);
        if faults.call(&self.world, 2).await.is_ok() {
            lock(&self.disk.blobs).insert(digest, bytes.clone());
        }
        self.bucket.change(|| drop(lock(&self.bucket.blobs).insert(digest, bytes.clone()))).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        let missing = |_| {
            let blobs = lock(&self.bucket.blobs);
            Ok(digests.iter().copied().filter(|digest| !blobs.contains_key(digest)).collect())
        };
        self.bucket.with_retries(missing).await
    }
}

#[async_trait]
impl ActionCache for Store {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.get_result(action).await
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        let missing = self.find_missing(&outputs(&result)).await?;
        if !missing.is_empty() {
            return Err(Error::Incomplete(missing));
        }
        let result = Arc::new(result);
        let put = || drop(lock(&self.bucket.results).insert(action, Arc::clone(&result)));
        self.bucket.change(put).await
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated disk before a simulated bucket")
    }
}
