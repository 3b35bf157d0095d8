//! A machine's simulated disk store: maps behind the traits that the real tiers use.
//!
//! It keeps the promises of `bbb-disk`: it never serves wrong bytes, and never evicts a pending
//! write-back. It can be slow, fail, hang, and find blobs damaged. It takes only small blobs of one
//! instance, which is all that clients write here.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    ActionResult, Blob, Cas, Content, Encoding, EntryKind, Error, GrowingBlob, LocalCache,
    LocalStore, OnAdded, QueueEntry, QueueStore, ReadOptions, Result, RetainedSpace, Source,
    SourceContent, Spool,
    checked::{Hashing, VerifiedBlob},
};
use bbb_sync::lock;
use bytes::Bytes;
use futures::{TryStreamExt as _, future::BoxFuture};
use tokio::{sync::watch, time};

use crate::{
    mode::Mode,
    world::{World, note},
};

const LIMIT_BYTES: u64 = 1 << 20;

/// The disk of one machine. It outlives the processes on it.
#[derive(Debug)]
pub(crate) struct Disk {
    world: World,
    content: Mutex<DiskContent>,
    faults: Mutex<DiskFaults>,
    hangs: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct DiskContent {
    blobs: BTreeMap<Digest, Bytes>,
    /// The pending write-backs by number, with the value of each result.
    queue: BTreeMap<u64, (QueueEntry, Option<ActionResult>)>,
    next_number: u64,
}

/// A rate of 0 disables its fault.
#[derive(Clone, Copy, Debug, Default)]
struct DiskFaults {
    /// Maximum extra latency.
    slow_ms: u64,
    /// One in this many calls fails.
    fails: u32,
    /// One in this many reads finds its blob damaged.
    damages: u32,
}

impl Disk {
    pub(crate) fn new(world: &World) -> Self {
        Self {
            world: world.clone(),
            content: Mutex::default(),
            faults: Mutex::default(),
            hangs: watch::Sender::new(false),
        }
    }

    pub(crate) fn wipe(&self) {
        *lock(&self.content) = DiskContent::default();
    }

    pub(crate) fn has(&self, digest: Digest) -> bool {
        lock(&self.content).blobs.contains_key(&digest)
    }

    pub(crate) fn pending_write_backs(&self) -> usize {
        lock(&self.content).queue.len()
    }

    /// Begins a random fault, which lasts until [`Self::heal`].
    pub(crate) fn begin_fault(&self) {
        let mut faults = DiskFaults::default();
        match self.world.below(3) {
            0 => faults.slow_ms = 3000,
            1 => faults.fails = 2,
            _ => faults.damages = 2,
        }
        note!(self.world, "{faults:?}");
        *lock(&self.faults) = faults;
    }

    pub(crate) fn heal(&self) {
        *lock(&self.faults) = DiskFaults::default();
    }

    /// Breaks the disk, or heals it.
    pub(crate) fn set_mode(&self, mode: Option<Mode>) {
        self.hangs.send_replace(mode == Some(Mode::Hangs));
        *lock(&self.faults) = DiskFaults {
            slow_ms: if mode == Some(Mode::Slow) { 2000 } else { 0 },
            fails: (mode == Some(Mode::Fails)).into(),
            damages: 0,
        };
    }

    /// Simulates the latency and the possible failure of one call.
    pub(crate) async fn access(&self) -> io::Result<()> {
        let _never_closed = self.hangs.subscribe().wait_for(|hangs| !hangs).await.is_ok();
        let faults = *lock(&self.faults);
        time::sleep(self.world.millis(0, 2 + faults.slow_ms)).await;
        if self.world.one_in(faults.fails) {
            Err(io::Error::other("simulated failure"))
        } else {
            Ok(())
        }
    }

    async fn access_as_store(&self) -> Result<()> {
        self.access().await.map_err(|error| Error::unavailable("using the disk", error))
    }

    /// Queues the write-back of `result`, or of the blob `digest` if there is no result.
    async fn enqueue(
        &self,
        instance: &InstanceName,
        digest: Digest,
        result: Option<ActionResult>,
        added: OnAdded,
    ) -> Result<()> {
        self.access_as_store().await?;
        let mut content = lock(&self.content);
        let kind = if result.is_some() { EntryKind::Result } else { EntryKind::Blob };
        if kind == EntryKind::Blob && !content.blobs.contains_key(&digest) {
            return Err(Error::Missing(digest));
        }
        let number = content.next_number;
        content.next_number += 1;
        let entry = QueueEntry { number, instance: instance.clone(), kind, digest };
        // The callback may refuse the entry. `None`: this disk reserves no space for it.
        if added(entry.clone(), None) {
            content.queue.insert(number, (entry, result));
        }
        Ok(())
    }
}

impl LocalStore for Disk {
    fn local_cache(self: Arc<Self>, _: &InstanceName) -> Arc<dyn LocalCache> {
        self
    }
}

#[dyn_async]
impl Cas for Disk {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        self.access_as_store().await?;
        let mut content = lock(&self.content);
        let is_pending = content.queue.values().any(|(entry, _)| entry.digest == digest);
        if !is_pending && self.world.one_in(lock(&self.faults).damages) {
            content.blobs.remove(&digest);
        }
        let bytes = content.blobs.get(&digest).ok_or(Error::Missing(digest))?;
        let size_bytes = digest.size_bytes();
        let range = wanted.within(size_bytes);
        let content = Content::Bytes(bytes.slice(range.start as usize..range.end as usize));
        Ok(Blob { size_bytes, encoding: Encoding::Identity, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        let bytes = match source.content {
            SourceContent::Bytes(bytes) => bytes,
            SourceContent::Stream(stream) => {
                let bytes = stream.map_ok(Vec::from).try_concat().await;
                bytes.map_err(|source| Error::Interrupted { digest, source })?.into()
            }
            SourceContent::File(_) => return Err(no_files(digest.size_bytes())),
        };
        self.put_checked(&VerifiedBlob::new(digest, bytes).await?).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.access_as_store().await?;
        Ok(digests.iter().copied().filter(|digest| !self.has(*digest)).collect())
    }
}

#[dyn_async]
impl LocalCache for Disk {
    fn limit_bytes(&self) -> u64 {
        LIMIT_BYTES
    }

    // Nothing is evicted, so the order of use does not matter.
    fn touch(&self, _: &[Digest]) {}

    fn mark_read(&self, _: Digest) {}

    async fn put_checked(&self, blob: &VerifiedBlob) -> Result<()> {
        self.access_as_store().await?;
        lock(&self.content).blobs.insert(blob.digest(), blob.bytes().clone());
        Ok(())
    }

    async fn begin_blob(&self, digest: Digest, _: Hashing) -> Result<Box<dyn GrowingBlob>> {
        Err(no_files(digest.size_bytes()))
    }

    async fn spool(&self) -> Result<Box<dyn Spool>> {
        Err(no_files(0))
    }
}

#[dyn_async]
impl QueueStore for Disk {
    fn limit_bytes(&self) -> u64 {
        LIMIT_BYTES
    }

    async fn resume(&self) -> Result<Vec<(QueueEntry, RetainedSpace)>> {
        Ok(lock(&self.content).queue.values().map(|(entry, _)| (entry.clone(), None)).collect())
    }

    async fn has_space(&self, size_bytes: u64) -> bool {
        size_bytes <= LIMIT_BYTES
    }

    async fn add_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
        added: OnAdded,
    ) -> Result<()> {
        self.enqueue(instance, digest, None, added).await
    }

    async fn add_result(
        &self,
        instance: &InstanceName,
        action: Digest,
        result: &ActionResult,
        added: OnAdded,
    ) -> Result<()> {
        self.enqueue(instance, action, Some(result.clone()), added).await
    }

    // This disk loses nothing in a power loss.
    async fn durably(&self, write: BoxFuture<'_, Result<()>>) -> Result<()> {
        write.await
    }

    async fn read_blob(&self, entry: &QueueEntry) -> io::Result<Source> {
        self.access().await?;
        let bytes = lock(&self.content).blobs.get(&entry.digest).cloned();
        Ok(bytes.ok_or(io::ErrorKind::NotFound)?.into())
    }

    async fn read_result(&self, entry: &QueueEntry) -> io::Result<Option<ActionResult>> {
        self.access().await?;
        let content = lock(&self.content);
        let (_, result) = content.queue.get(&entry.number).ok_or(io::ErrorKind::NotFound)?;
        Ok(result.clone())
    }

    async fn remove(&self, entry: &QueueEntry) {
        lock(&self.content).queue.remove(&entry.number);
    }

    fn location(&self, entry: &QueueEntry) -> String {
        format!("entry {}", entry.number)
    }
}

/// The tiers treat this like a full disk, and go on without the local cache.
fn no_files(size_bytes: u64) -> Error {
    Error::Full { size_bytes, what: "the simulated disk has no files".to_owned() }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated disk")
    }
}
