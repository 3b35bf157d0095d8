//! The test fixture: a local cache over a scriptable backing store.

use std::{
    collections::HashMap,
    io,
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bbb_digest::Function;
use bbb_disk::DiskSettings;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    ActionResult, Blob, Content, Encoding, Error, LocalFiles, ReadOptions, Source, SourceContent,
    conformance, zstd,
};
pub(super) use bbb_testing::until;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tempfile::TempDir;
use tokio::sync::Semaphore;

use super::prelude::*;

/// The size of the pieces that the backing store streams.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// An in-memory backing store for one instance.
#[derive(Debug)]
pub(super) struct Remote {
    blobs: Mutex<HashMap<Digest, Bytes>>,
    results: Mutex<HashMap<Digest, Arc<ActionResult>>>,
    pub(super) gets: AtomicUsize,
    pub(super) puts: AtomicUsize,
    /// Streams that are open now.
    pub(super) open_streams: Arc<AtomicUsize>,
    /// Puts in progress.
    pub(super) running_puts: Arc<AtomicUsize>,
    /// Whether the next put fails as if its source was interrupted.
    pub(super) interrupts_next_put: AtomicBool,
    /// Larger blobs are refused.
    pub(super) max_blob_bytes: AtomicUsize,
    /// Whether all calls fail.
    pub(super) is_down: AtomicBool,
    /// Whether reads return corrupt bytes.
    pub(super) corrupts_reads: AtomicBool,
    /// Whether reads that prefer zstd get zstd frames.
    pub(super) serves_zstd: AtomicBool,
    /// One permit for each piece that it streams; unlimited unless the test takes them.
    pub(super) pieces: Arc<Semaphore>,
    /// One permit for each call.
    pub(super) calls: Semaphore,
}

/// More permits than any test needs.
const UNLIMITED: usize = 1 << 20;

impl Remote {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            blobs: Mutex::default(),
            results: Mutex::default(),
            gets: AtomicUsize::new(0),
            puts: AtomicUsize::new(0),
            open_streams: Arc::default(),
            running_puts: Arc::default(),
            interrupts_next_put: AtomicBool::new(false),
            max_blob_bytes: AtomicUsize::new(usize::MAX),
            is_down: AtomicBool::new(false),
            corrupts_reads: AtomicBool::new(false),
            serves_zstd: AtomicBool::new(false),
            pieces: Arc::new(Semaphore::new(UNLIMITED)),
            calls: Semaphore::new(UNLIMITED),
        })
    }

    /// Blocks streams until [`Self::allow_pieces`].
    pub(super) fn pause_pieces(&self) {
        self.pieces.forget_permits(usize::MAX >> 8);
    }

    /// Lets `count` pieces through.
    pub(super) fn allow_pieces(&self, count: usize) {
        self.pieces.add_permits(count);
    }

    /// Lets no call through before [`Self::resume_calls`].
    pub(super) fn pause_calls(&self) {
        self.calls.forget_permits(usize::MAX >> 8);
    }

    pub(super) fn resume_calls(&self) {
        self.calls.add_permits(UNLIMITED);
    }

    /// Adds a new blob of `len` random bytes to the backing store only.
    pub(super) fn add_blob(&self, len: usize) -> (Digest, Bytes) {
        let bytes = Bytes::from(conformance::data(len));
        let digest = Digest::of(Function::Sha256, &bytes);
        self.blobs.lock().unwrap().insert(digest, bytes.clone());
        (digest, bytes)
    }

    pub(super) fn has(&self, digest: Digest) -> bool {
        self.blobs.lock().unwrap().contains_key(&digest)
    }

    pub(super) fn remove_blob(&self, digest: Digest) {
        self.blobs.lock().unwrap().remove(&digest);
    }

    pub(super) fn result(&self, action: Digest) -> Option<Arc<ActionResult>> {
        self.results.lock().unwrap().get(&action).cloned()
    }

    pub(super) fn set_result(&self, action: Digest, result: ActionResult) {
        self.results.lock().unwrap().insert(action, Arc::new(result));
    }

    pub(super) fn gets(&self) -> usize {
        self.gets.load(Ordering::SeqCst)
    }

    /// Begins every call: waits while calls are paused, and fails while the store is down.
    async fn begin_call(&self) -> Result<()> {
        self.calls.acquire().await.unwrap().forget();
        if self.is_down.load(Ordering::SeqCst) {
            Err(Error::unavailable("asking", io::Error::other("on purpose")))
        } else {
            Ok(())
        }
    }

    fn stream(&self, bytes: &Bytes) -> stream::BoxStream<'static, Result<Bytes>> {
        let pieces: Vec<Bytes> = bytes.chunks(PIECE_BYTES).map(|p| bytes.slice_ref(p)).collect();
        let permits = Arc::clone(&self.pieces);
        let open_streams = CountGuard::new(&self.open_streams);
        stream::iter(pieces)
            .then(move |piece| {
                let permits = Arc::clone(&permits);
                let _open = &open_streams;
                async move {
                    permits.acquire().await.unwrap().forget();
                    Ok(piece)
                }
            })
            .boxed()
    }
}

/// Counts an open stream or a running put until dropped.
struct CountGuard(Arc<AtomicUsize>);

impl CountGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(count))
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[dyn_async]
impl Cas for Remote {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        self.gets.fetch_add(1, Ordering::SeqCst);
        self.begin_call().await?;
        let found = self.blobs.lock().unwrap().get(&digest).cloned();
        let mut bytes = match found {
            Some(bytes) => bytes,
            None if digest == Digest::empty(digest.function()) => Bytes::new(),
            None => return Err(Error::Missing(digest)),
        };
        let size_bytes = bytes.len() as u64;
        if self.corrupts_reads.load(Ordering::SeqCst) {
            let mut wrong = bytes.to_vec();
            wrong[size_bytes as usize / 2] ^= 1;
            bytes = wrong.into();
        }
        let range = wanted.within(size_bytes);
        let part = bytes.slice(range.start as usize..range.end as usize);
        // Only larger blobs are streamed, and so subject to `pause_pieces`.
        let is_small = size_bytes <= 4 << 20;
        let serves_zstd = self.serves_zstd.load(Ordering::SeqCst);
        let (encoding, part) = if wanted.prefer == Encoding::Zstd && wanted.is_all() && serves_zstd
        {
            (Encoding::Zstd, zstd::encode_bytes(&part).unwrap())
        } else {
            (Encoding::Identity, part)
        };
        let content =
            if is_small { Content::Bytes(part) } else { Content::Stream(self.stream(&part)) };
        Ok(Blob { size_bytes, encoding, content })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        let _running_put = CountGuard::new(&self.running_puts);
        self.puts.fetch_add(1, Ordering::SeqCst);
        self.begin_call().await?;
        if digest.size_bytes() > self.max_blob_bytes.load(Ordering::SeqCst) as u64 {
            return Err(Error::unavailable("writing", io::ErrorKind::PermissionDenied.into()));
        }
        if self.interrupts_next_put.swap(false, Ordering::SeqCst) {
            let source = io::Error::other("on purpose");
            return Err(Error::Interrupted { digest, source });
        }
        if self.has(digest) {
            return Ok(());
        }
        let stream = match source.content {
            SourceContent::Bytes(bytes) => stream::once(async { Ok(bytes) }).boxed(),
            SourceContent::Stream(stream) => stream,
            SourceContent::File(_) => panic!("the backing store gets bytes or a stream"),
        };
        let stream = stream.map_err(move |source| Error::Interrupted { digest, source }).boxed();
        let unreadable = |error: io::Error| Error::Unreadable {
            digest: Digest::empty(Function::Sha256),
            what: error.to_string(),
        };
        let mut stream = match source.encoding {
            Encoding::Identity => stream,
            Encoding::Zstd => zstd::decode(stream, unreadable),
        };
        let mut bytes = Vec::new();
        while let Some(piece) = stream.try_next().await? {
            bytes.extend_from_slice(&piece);
            if bytes.len() as u64 > digest.size_bytes() {
                break;
            }
        }
        let found = Digest::of(digest.function(), &bytes);
        if found != digest {
            return Err(Error::Mismatch { expected: digest, found: found.to_string() });
        }
        self.blobs.lock().unwrap().insert(digest, bytes.into());
        Ok(())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.begin_call().await?;
        let mut missing = digests.to_vec();
        missing.retain(|digest| !self.has(*digest) && *digest != Digest::empty(digest.function()));
        let mut seen = std::collections::HashSet::new();
        missing.retain(|digest| seen.insert(*digest));
        Ok(missing)
    }
}

/// The action cache of a [`Remote`].
#[derive(Debug)]
pub(super) struct RemoteResults(pub(super) Arc<Remote>);

#[dyn_async]
impl ActionCache for RemoteResults {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.0.begin_call().await?;
        Ok(self.0.result(action))
    }

    async fn put(&self, action: Digest, result: ActionResult) -> Result<()> {
        self.0.begin_call().await?;
        self.0.set_result(action, result);
        Ok(())
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("remote")
    }
}

impl fmt::Display for RemoteResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("remote")
    }
}

/// Both tiers, in a temporary folder.
pub(super) struct Rig {
    pub(super) dir: TempDir,
    pub(super) local: Arc<Disk>,
    pub(super) remote: Arc<Remote>,
    pub(super) tiers: Tiers,
    pub(super) cas: Arc<dyn Cas>,
    pub(super) results: Arc<dyn ActionCache>,
    pub(super) group: TaskGroup,
}

impl Rig {
    /// Creates a fixture whose local cache holds `limit_bytes`.
    pub(super) fn new(limit_bytes: u64) -> Self {
        let dir = dir();
        let remote = Remote::new();
        let group = TaskGroup::new("tiers");
        let local = disk(dir.path(), limit_bytes, &group);
        let upstream = Upstream::Bucket(Arc::new(StoresOf(backing_store_of(&remote))));
        let tiers = Tiers::start(&TiersSettings::default(), local.clone(), upstream, None, &group);
        Self::over(dir, local, remote, tiers, group)
    }

    /// Creates a fixture with write-back.
    pub(super) async fn write_back(
        dir: TempDir,
        remote: Arc<Remote>,
        limit_bytes: u64,
        settings: WriteBackSettings,
    ) -> Self {
        let group = TaskGroup::new("tiers");
        let local = disk(dir.path(), limit_bytes, &group);
        let tiers = tiers(&local, backing_store_of(&remote), Some(settings), &group).await;
        Self::over(dir, local, remote, tiers, group)
    }

    fn over(
        dir: TempDir,
        local: Arc<Disk>,
        remote: Arc<Remote>,
        tiers: Tiers,
        group: TaskGroup,
    ) -> Self {
        let instance = InstanceName::default();
        let cas = tiers.cas(&instance);
        let results = tiers.action_cache(&instance);
        Self { dir, local, remote, tiers, cas, results, group }
    }

    /// Stops without closing the disk, and returns the state for a restart.
    pub(super) async fn end(self) -> (TempDir, Arc<Remote>) {
        assert_eq!(self.group.shut_down(Duration::from_secs(60)).await, 0);
        (self.dir, self.remote)
    }

    /// Stores a blob of `len` bytes.
    pub(super) async fn put(&self, len: usize) -> Digest {
        let bytes = conformance::data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        self.cas.put(digest, bytes.into()).await.unwrap();
        digest
    }

    /// Whether the local cache has a blob.
    pub(super) async fn is_local(&self, digest: Digest) -> bool {
        let local = self.local.cas(&InstanceName::default());
        local.find_missing(&[digest]).await.unwrap().is_empty()
    }

    /// The blobs as a worker gets them.
    pub(super) fn files(&self) -> Arc<dyn LocalFiles> {
        let instance = InstanceName::default();
        self.tiers.local_files(&instance, self.local.local_files(&instance))
    }

    /// Waits until a miss needs no look at the disk, so that a read joins its fetch when it is
    /// first polled.
    pub(super) async fn until_index_is_complete(&self) {
        until(|| self.local.stats().is_complete).await;
    }

    /// Waits until no fetch runs.
    pub(super) async fn until_no_fetch_runs(&self) {
        until(|| self.tiers.fetches.len() == 0).await;
    }

    /// The number of temporary files in the local cache.
    pub(super) fn temporary_files(&self) -> usize {
        let folders = std::fs::read_dir(self.dir.path().join("local/tmp")).unwrap();
        folders.map(|folder| std::fs::read_dir(folder.unwrap().path()).unwrap().count()).sum()
    }
}

/// A backing store whose instances a function builds.
struct StoresOf<F>(F);

impl<F: Fn(&InstanceName) -> BackingStore + Send + Sync + 'static> BackingStores for StoresOf<F> {
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore {
        self.0(instance)
    }
}

/// The tiers of a node that is in no cluster.
pub(super) async fn tiers(
    local: &Arc<Disk>,
    backing_store: impl Fn(&InstanceName) -> BackingStore + Send + Sync + 'static,
    write_back: Option<WriteBackSettings>,
    group: &TaskGroup,
) -> Tiers {
    start(local, Upstream::Bucket(Arc::new(StoresOf(backing_store))), write_back, group).await
}

/// Starts the tiers. Without `write_back`, the queue only uploads what a previous run left.
pub(super) async fn start(
    local: &Arc<Disk>,
    upstream: Upstream,
    write_back: Option<WriteBackSettings>,
    group: &TaskGroup,
) -> Tiers {
    let settings = write_back.unwrap_or_else(WriteBackSettings::leftovers);
    let store = local.write_back_queue().await.unwrap();
    let queue = WriteBackQueue::open(settings, store).await.unwrap();
    Tiers::start(&TiersSettings::default(), local.clone(), upstream, queue, group)
}

pub(super) fn dir() -> TempDir {
    TempDir::new().unwrap()
}

pub(super) fn backing_store_of(
    remote: &Arc<Remote>,
) -> impl Fn(&InstanceName) -> BackingStore + Send + Sync + 'static {
    let remote = Arc::clone(remote);
    move |_| BackingStore {
        cas: Arc::clone(&remote) as _,
        results: Arc::new(RemoteResults(Arc::clone(&remote))),
    }
}

/// Opens a disk tier in a subfolder of `dir`.
pub(super) fn disk(dir: &Path, limit_bytes: u64, group: &TaskGroup) -> Arc<Disk> {
    let settings = DiskSettings::new(dir.join("local"), limit_bytes);
    Disk::open(DiskSettings { scrub_bytes_per_second: 0, ..settings }, group).unwrap()
}
