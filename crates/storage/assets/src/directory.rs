//! Stores an unpacked archive or git tree in the CAS: first the files, then canonical `Directory`
//! messages, so that equal trees have equal digests.
//!
//! Unpacking runs on a blocking thread and feeds concurrent uploads through a bounded queue. The
//! constants below bound the file data in memory, whatever the number and size of the files.

use std::{
    collections::{BTreeMap, HashSet},
    io::{self, Read, Seek, SeekFrom},
    sync::{Arc, Weak},
};

use bbb_archive::{EntryPath, Sink, UnpackError, UnpackLimits, unpack};
use bbb_digest::{Digest, Function};
use bbb_disk::{Disk, ScratchBlob, ScratchWriter};
use bbb_reapi::{Directory, DirectoryNode, FileName, FileNode, SymlinkNode, ToProto as _};
use bbb_store::{Cas, Error, Source};
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use prost::Message as _;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, mpsc},
};

use crate::{
    Qualifiers,
    failure::{FetchStatus, UriFetchError},
};

/// Files up to this size are buffered in memory. Larger ones go to a scratch file.
const SMALL_FILE_BYTES: usize = 512 << 10;

/// The read size for large files.
const CHUNK_BYTES: usize = 512 << 10;

/// The limits on queued blobs and on concurrent uploads.
const MAX_QUEUED: usize = 16;
const MAX_CONCURRENT_UPLOADS: usize = 16;

/// Writes trees to a CAS, using one digest function.
#[derive(Clone)]
pub(crate) struct TreeWriter {
    /// Provides the scratch directory for large files.
    pub(crate) disk: Arc<Disk>,
    pub(crate) cas: Arc<dyn Cas>,
    pub(crate) function: Function,
}

/// Parses the `directory` qualifier, which selects a subdirectory as the asset.
///
/// # Errors
/// If it is not a safe relative path.
pub(crate) fn subdirectory(
    qualifiers: &Qualifiers,
    limits: &UnpackLimits,
) -> Result<EntryPath, UriFetchError> {
    let path = qualifiers.get("directory").unwrap_or_default();
    EntryPath::parse(path.as_bytes(), limits.path_bytes, limits.depth).map_err(|what| {
        UriFetchError::new(FetchStatus::NotFound, format!("the directory {path:?} {what}"))
    })
}

impl TreeWriter {
    /// Unpacks an archive into the CAS. The unpacking thread holds `permit` until it exits. If this
    /// future is dropped, the thread stops at its next read.
    pub(crate) async fn store_archive(
        &self,
        archive: ScratchBlob,
        subdirectory: EntryPath,
        limits: UnpackLimits,
        permit: OwnedSemaphorePermit,
    ) -> Result<Digest, UriFetchError> {
        let caller = Arc::new(());
        let caller_alive = Arc::downgrade(&caller);
        let stored = self.store(subdirectory, move |sink| {
            // Release the permit only after the archive is deleted.
            let (_permit, archive) = (permit, archive);
            let file = archive.open().map_err(UnpackError::Unreadable)?;
            unpack(CancellableReader { file, caller_alive }, &limits, sink)
        });
        let stored = stored.await;
        drop(caller);
        stored
    }

    /// Runs `fill` on a blocking thread, stores the tree that it produces, and returns the digest
    /// of the subdirectory `subdirectory`.
    ///
    /// Files outside `subdirectory` are stored too, because hard links may refer to them. Nothing
    /// retains those that stay unreferenced.
    pub(crate) async fn store(
        &self,
        subdirectory: EntryPath,
        fill: impl FnOnce(&mut dyn Sink) -> Result<(), UnpackError> + Send + 'static,
    ) -> Result<Digest, UriFetchError> {
        let (blobs, queue) = mpsc::channel(MAX_QUEUED);
        let mut sink = TreeSink {
            runtime: Handle::current(),
            disk: Arc::clone(&self.disk),
            function: self.function,
            blobs,
            queued_digests: HashSet::new(),
            root: DirectoryContents::default(),
        };
        let filled = bbb_sync::spawn_blocking(move || {
            fill(&mut sink)?;
            sink.finish(&subdirectory)
        });
        // A failed upload closes the queue, which stops `fill`.
        let (filled, stored) = futures::join!(filled, self.store_all(queue));
        stored.map_err(UriFetchError::Storage)?;
        match filled.map_err(io::Error::other) {
            Ok(Ok(Some(root))) => Ok(root),
            Ok(Ok(None)) => {
                Err(UriFetchError::new(FetchStatus::NotFound, "the asset has no such directory"))
            }
            Ok(Err(error)) => Err(error.into()),
            Err(error) => Err(UriFetchError::Storage(Error::unavailable("unpacking", error))),
        }
    }

    async fn store_all(&self, mut queue: mpsc::Receiver<QueueItem>) -> Result<(), Error> {
        stream::poll_fn(|cx| queue.poll_recv(cx))
            .try_for_each_concurrent(MAX_CONCURRENT_UPLOADS, async |blob| {
                self.cas.put(blob.digest, blob.source).await
            })
            .await
    }
}

impl From<UnpackError> for UriFetchError {
    fn from(error: UnpackError) -> Self {
        match error {
            UnpackError::Format(_) | UnpackError::Damaged(_) | UnpackError::Entry { .. } => {
                Self::new(FetchStatus::Aborted, error.to_string())
            }
            UnpackError::LimitExceeded(_) => Self::new(FetchStatus::Exhausted, error.to_string()),
            UnpackError::Unreadable(error) => {
                Self::Storage(Error::unavailable("reading an archive", error))
            }
            UnpackError::Sink(error) => {
                Self::Storage(Error::unavailable("storing unpacked files", error))
            }
        }
    }
}

/// A reader that fails once the caller has dropped the `Arc` behind `caller_alive`.
struct CancellableReader<R> {
    file: R,
    caller_alive: Weak<()>,
}

impl<R: Read> Read for CancellableReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.caller_alive.strong_count() == 0 {
            return Err(stopped());
        }
        self.file.read(buffer)
    }
}

impl<R: Seek> Seek for CancellableReader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

/// A blob to store, or the error that occurred while spooling it.
type QueueItem = Result<QueuedBlob, Error>;

struct QueuedBlob {
    digest: Digest,
    source: Source,
    /// Keeps a large blob's scratch file alive until it is stored.
    _received: Option<ScratchBlob>,
}

/// Builds a tree from unpacked entries. Reports storage errors through the queue.
struct TreeSink {
    runtime: Handle,
    disk: Arc<Disk>,
    function: Function,
    blobs: mpsc::Sender<QueueItem>,
    /// The digests already queued.
    queued_digests: HashSet<Digest>,
    root: DirectoryContents,
}

#[derive(Default)]
struct DirectoryContents {
    /// Each file's digest, and whether it is executable.
    files: BTreeMap<FileName, (Digest, bool)>,
    folders: BTreeMap<FileName, DirectoryContents>,
    symlinks: BTreeMap<FileName, String>,
}

impl Sink for TreeSink {
    fn directory(&mut self, path: &EntryPath) -> io::Result<()> {
        let (folder, name) = self.root.parent_and_name(path)?;
        folder.folders.entry(name).or_default();
        Ok(())
    }

    fn file(
        &mut self,
        path: &EntryPath,
        executable: bool,
        content: &mut dyn Read,
    ) -> io::Result<()> {
        let mut start = Vec::new();
        content.take(SMALL_FILE_BYTES as u64 + 1).read_to_end(&mut start)?;
        let digest = if start.len() <= SMALL_FILE_BYTES {
            self.queue_bytes(start)?
        } else {
            self.queue_large(start, content)?
        };
        let (folder, name) = self.root.parent_and_name(path)?;
        folder.files.insert(name, (digest, executable));
        Ok(())
    }

    fn link(&mut self, path: &EntryPath, to: &EntryPath) -> io::Result<()> {
        let (folder, name) = self.root.parent_and_name(to)?;
        let file = *folder.files.get(&name).ok_or_else(not_a_tree)?;
        let (folder, name) = self.root.parent_and_name(path)?;
        folder.files.insert(name, file);
        Ok(())
    }

    fn symlink(&mut self, path: &EntryPath, target: &str) -> io::Result<()> {
        let (folder, name) = self.root.parent_and_name(path)?;
        folder.symlinks.insert(name, target.to_owned());
        Ok(())
    }
}

impl TreeSink {
    /// Queues the directories of subtree `subdirectory` and returns its digest, or `None` if it
    /// does not exist.
    fn finish(mut self, subdirectory: &EntryPath) -> Result<Option<Digest>, UnpackError> {
        let mut folder = std::mem::take(&mut self.root);
        for name in subdirectory.names() {
            match folder.folders.remove(name) {
                Some(child) => folder = child,
                None => return Ok(None),
            }
        }
        self.queue_folder(folder).map(Some).map_err(UnpackError::Sink)
    }

    /// The unpacker's depth limit bounds the recursion.
    fn queue_folder(&mut self, folder: DirectoryContents) -> io::Result<Digest> {
        let properties = bbb_reapi::NodeProperties::default();
        let mut directory = Directory::default();
        for (name, child) in folder.folders {
            directory.directories.push(DirectoryNode { name, digest: self.queue_folder(child)? });
        }
        let files = folder.files.into_iter().map(|(name, (digest, is_executable))| FileNode {
            name,
            digest,
            is_executable,
            is_tool: false,
            properties,
        });
        directory.files = files.collect();
        let symlinks = folder.symlinks.into_iter();
        let symlinks = symlinks.map(|(name, target)| SymlinkNode { name, target, properties });
        directory.symlinks = symlinks.collect();
        self.queue_bytes(directory.to_proto().encode_to_vec())
    }

    fn queue_bytes(&mut self, bytes: Vec<u8>) -> io::Result<Digest> {
        let digest = Digest::of(self.function, &bytes);
        self.queue(QueuedBlob { digest, source: bytes.into(), _received: None })?;
        Ok(digest)
    }

    fn queue_large(&mut self, start: Vec<u8>, rest: &mut dyn Read) -> io::Result<Digest> {
        let mut scratch = self.wait(ScratchWriter::begin(&self.disk, self.function, None))?;
        let mut chunk = start;
        while !chunk.is_empty() {
            if self.blobs.is_closed() {
                return Err(stopped());
            }
            self.wait(scratch.write(Bytes::from(chunk)))?;
            chunk = Vec::with_capacity(CHUNK_BYTES);
            rest.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        }
        let received = self.wait(scratch.finish())?;
        let digest = received.digest();
        let source = received.source();
        self.queue(QueuedBlob { digest, source, _received: Some(received) })?;
        Ok(digest)
    }

    /// Queues a new blob, blocking while the queue is full.
    fn queue(&mut self, blob: QueuedBlob) -> io::Result<()> {
        // Check before deduplicating, so that an archive full of duplicates also stops promptly.
        if self.blobs.is_closed() {
            return Err(stopped());
        }
        if blob.digest.is_empty() || !self.queued_digests.insert(blob.digest) {
            return Ok(());
        }
        self.blobs.blocking_send(Ok(blob)).map_err(|_| stopped())
    }

    /// Blocks on a store operation.
    fn wait<T>(&self, work: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        self.runtime.block_on(work).map_err(|error| {
            // The uploader returns this error, unless it has already failed.
            let _ = self.blobs.blocking_send(Err(error));
            stopped()
        })
    }
}

impl DirectoryContents {
    /// Returns the parent directory and the name of `path`.
    fn parent_and_name(&mut self, path: &EntryPath) -> io::Result<(&mut Self, FileName)> {
        let (name, parents) = path.names().split_last().ok_or_else(not_a_tree)?;
        let mut folder = self;
        for parent in parents {
            folder = folder.folders.get_mut(parent).ok_or_else(not_a_tree)?;
        }
        Ok((folder, name.clone()))
    }
}

/// The error for entries that do not form a tree, which the `Sink` contract rules out.
fn not_a_tree() -> io::Error {
    io::Error::other("the archive entries do not form a tree")
}

fn stopped() -> io::Error {
    io::Error::other("the task that stores the entries has stopped")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::{
        fmt,
        sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    };

    use bbb_disk::DiskSettings;
    use bbb_dyn_async::dyn_async;
    use bbb_lifecycle::TaskGroup;
    use bbb_store::{Blob, ReadOptions};

    use super::*;

    /// A CAS that accepts this many writes and then fails.
    #[derive(Debug)]
    struct Failing(AtomicUsize);

    impl fmt::Display for Failing {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("failing")
        }
    }

    #[dyn_async]
    impl Cas for Failing {
        async fn get(&self, digest: Digest, _: ReadOptions) -> Result<Blob, Error> {
            Err(Error::Missing(digest))
        }

        async fn put(&self, _: Digest, _: Source) -> Result<(), Error> {
            let broken = || Error::unavailable("putting", io::Error::other("it is broken"));
            let left =
                self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
            left.map(drop).map_err(|_| broken())
        }

        async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>, Error> {
            Ok(digests.to_vec())
        }
    }

    fn trees(limit_bytes: u64, cas: Failing) -> (tempfile::TempDir, TreeWriter) {
        let folder = tempfile::tempdir().unwrap();
        let settings = DiskSettings::new(folder.path().join("store"), limit_bytes);
        let disk = Disk::open(settings, &TaskGroup::new("test")).unwrap();
        (folder, TreeWriter { disk, cas: Arc::new(cas), function: Function::Sha256 })
    }

    fn root() -> EntryPath {
        EntryPath::parse(b"", 1, 1).unwrap()
    }

    /// Emits up to 300,000 files, which are identical from number `differ` on. Sets `is_stopped` if
    /// the sink fails.
    fn many(
        file_bytes: u64,
        differ: u64,
        is_stopped: &Arc<AtomicBool>,
    ) -> impl FnOnce(&mut dyn Sink) -> Result<(), UnpackError> + use<> {
        let is_stopped = Arc::clone(is_stopped);
        move |sink| {
            for number in 0..300_000_u64 {
                let path = EntryPath::parse(number.to_string().as_bytes(), 10, 1).unwrap();
                let start = number.min(differ).to_le_bytes();
                let mut content = start.chain(io::repeat(1).take(file_bytes));
                sink.file(&path, false, &mut content).map_err(|error| {
                    is_stopped.store(true, Ordering::Relaxed);
                    UnpackError::Sink(error)
                })?;
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn store_failure_stops_unpacking() {
        // The store fails after 20 writes. The cases: small files, large files, and duplicates
        // after the failure.
        for (file_bytes, differ) in
            [(0, u64::MAX), (2 * SMALL_FILE_BYTES as u64, u64::MAX), (0, 30)]
        {
            let (_folder, trees) = trees(1 << 30, Failing(AtomicUsize::new(20)));
            let is_stopped = Arc::default();
            let files = many(file_bytes, differ, &is_stopped);
            let failure = trees.store(root(), files).await.unwrap_err();
            assert!(is_stopped.load(Ordering::Relaxed), "the unpacking has not stopped");
            assert_matches!(&failure, UriFetchError::Storage(_));
            assert!(failure.to_string().contains("putting"), "{failure}");
            assert_eq!(std::fs::read_dir(trees.disk.scratch()).unwrap().count(), 0);
        }
    }

    #[tokio::test]
    async fn full_disk_stops_unpacking() {
        let (_folder, trees) = trees(32 << 20, Failing(AtomicUsize::new(usize::MAX)));
        let files = many(1 << 40, u64::MAX, &Arc::default());
        let failure = trees.store(root(), files).await.unwrap_err();
        assert_matches!(failure, UriFetchError::Storage(Error::Full { .. }));
    }

    #[tokio::test]
    async fn cancellation_stops_unpacking_and_releases_the_permit() {
        let (_folder, trees) = trees(1 << 30, Failing(AtomicUsize::new(usize::MAX)));
        // A tar end marker followed by 1 TiB of zeros.
        let mut scratch = ScratchWriter::begin(&trees.disk, Function::Sha256, None).await.unwrap();
        scratch.write(vec![0; 1 << 20].into()).await.unwrap();
        let archive = scratch.finish().await.map_err(|error| error.to_string()).unwrap();
        let file = std::fs::read_dir(trees.disk.scratch()).unwrap().next().unwrap().unwrap();
        let sparse = std::fs::OpenOptions::new().write(true).open(file.path()).unwrap();
        sparse.set_len(1 << 40).unwrap();
        let permits = Arc::new(tokio::sync::Semaphore::new(1));
        let permit = Arc::clone(&permits).try_acquire_owned().unwrap();
        let limits = UnpackLimits::of_bytes(u64::MAX);
        let stored = Box::pin(trees.store_archive(archive, root(), limits, permit));
        // Reading it all would take minutes.
        assert!(futures::poll!(stored).is_pending());
        let ended =
            tokio::time::timeout(std::time::Duration::from_secs(20), permits.acquire()).await;
        assert!(ended.is_ok(), "the unpacking continues after cancellation");
        assert_eq!(std::fs::read_dir(trees.disk.scratch()).unwrap().count(), 0);
    }
}
