//! Spools a stream whose digest is known only at its end, such as a download or a file from an
//! archive, to a scratch file that can then move into the CAS.
//!
//! Data is hashed as it is written. Disk cache space is reserved as data arrives, so a false length
//! claim costs nothing.

use std::{
    fs::{File, OpenOptions},
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Digest, Function, Hasher};
use bbb_store::{Error, HashedFile, Source};
use bytes::Bytes;

use crate::{Disk, Reservation, file::write_all_vectored_at};

/// The number of bytes buffered before writing and hashing.
const BATCH_BYTES: usize = 1 << 20;

/// The smallest and the largest step in which disk cache space is reserved.
const MIN_STEP_BYTES: u64 = 256 << 10;
const RESERVATION_STEP_BYTES: u64 = 8 << 20;

/// How often a write is retried on a full file system: others may take the space that eviction
/// frees.
const MAX_EVICTIONS: usize = 8;

/// A stream that is being written to a scratch file. Dropping it deletes the file.
///
/// Methods fail with [`Error::Full`] if there is no space, and with [`Error::Unavailable`] on any
/// fault.
pub struct ScratchWriter {
    disk: Arc<Disk>,
    writer: Option<Writer>,
    batch: Vec<Bytes>,
    batch_bytes: usize,
    written_bytes: u64,
    reservation: Reservation,
    function: Function,
    checksum_function: Option<Function>,
}

/// The state that moves to a blocking thread for each write.
struct Writer {
    path: TempPath,
    file: File,
    hashers: Hashers,
}

impl Writer {
    async fn create(disk: &Arc<Disk>, hashers: Hashers) -> Result<Self, Error> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = disk.scratch().join(format!("intake-{number}"));
        let disk = Arc::clone(disk);
        blocking("creating a scratch file", move || {
            let create = || OpenOptions::new().read(true).write(true).create_new(true).open(&path);
            let file = disk.create_with_parents(&path, create)?;
            Ok(Self { path: TempPath(path), file, hashers })
        })
        .await
    }
}

struct Hashers {
    digest: Hasher,
    /// Set if the checksum uses a different function than the digest.
    check: Option<Hasher>,
}

/// The path of a file that is deleted on drop.
#[derive(Debug)]
struct TempPath(PathBuf);

impl Drop for TempPath {
    fn drop(&mut self) {
        // The store may already have moved the file.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A whole stream on the disk. Dropping it deletes the data, unless a store has taken that over.
pub struct ScratchBlob {
    file: HashedFile,
    checksum: Digest,
    _path: TempPath,
    _reservation: Reservation,
}

impl ScratchWriter {
    /// Begins a blob whose digest uses `function`. `checksum_function` computes a second hash in
    /// the same pass.
    pub async fn begin(
        disk: &Arc<Disk>,
        function: Function,
        checksum_function: Option<Function>,
    ) -> Result<Self, Error> {
        let reservation = disk.reserve(0).await?;
        let mut evictions = 0;
        let writer = loop {
            match Writer::create(disk, Hashers::new(function, checksum_function)).await {
                Err(Error::Full { .. }) if evictions < MAX_EVICTIONS => evictions += 1,
                writer => break writer?,
            }
            disk.evict_for_full_disk(0).await?;
        };
        Ok(Self {
            disk: Arc::clone(disk),
            writer: Some(writer),
            batch: Vec::new(),
            batch_bytes: 0,
            written_bytes: 0,
            reservation,
            function,
            checksum_function,
        })
    }

    /// The number of bytes received.
    pub fn size_bytes(&self) -> u64 {
        self.written_bytes + self.batch_bytes as u64
    }

    /// Appends a chunk.
    pub async fn write(&mut self, piece: Bytes) -> Result<(), Error> {
        if piece.is_empty() {
            return Ok(());
        }
        self.batch_bytes += piece.len();
        self.batch.push(piece);
        if self.batch_bytes >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    /// Writes the chunks that are still in memory.
    pub async fn flush(&mut self) -> Result<(), Error> {
        let total_bytes = self.size_bytes();
        while self.reservation.bytes() < total_bytes {
            // Small steps at first, or many small streams would reserve the whole cache.
            let step_bytes = (total_bytes / 2).clamp(MIN_STEP_BYTES, RESERVATION_STEP_BYTES);
            self.reservation.grow(step_bytes).await?;
        }
        let mut evictions = 0;
        while let Err(error) = self.write_batch().await {
            if !matches!(error, Error::Full { .. }) || evictions == MAX_EVICTIONS {
                return Err(error);
            }
            evictions += 1;
            self.disk.external_entries().evict(RESERVATION_STEP_BYTES).await?;
        }
        self.written_bytes = total_bytes;
        self.batch.clear();
        self.batch_bytes = 0;
        Ok(())
    }

    /// Writes and hashes the batch. May be repeated after a failure.
    async fn write_batch(&mut self) -> Result<(), Error> {
        let batch = self.batch.clone();
        let offset = self.written_bytes;
        self.work("writing a scratch file", move |writer| {
            write_all_vectored_at(&writer.file, &batch, offset)?;
            batch.iter().for_each(|piece| writer.hashers.update(piece));
            Ok(())
        })
        .await
    }

    /// Discards all received data.
    pub async fn reset(&mut self) -> Result<(), Error> {
        let had_bytes = self.written_bytes > 0;
        (self.batch, self.batch_bytes, self.written_bytes) = (Vec::new(), 0, 0);
        if !had_bytes {
            return Ok(());
        }
        let hashers = Hashers::new(self.function, self.checksum_function);
        self.work("emptying a scratch file", move |writer| {
            writer.file.set_len(0)?;
            writer.hashers = hashers;
            Ok(())
        })
        .await
    }

    /// Flushes the file, and computes its digest.
    pub async fn finish(mut self) -> Result<ScratchBlob, Error> {
        self.flush().await?;
        let Some(Writer { path, file, hashers }) = self.writer.take() else {
            return Err(earlier_write_failed());
        };
        drop(file);
        let digest = hashers.digest.finish();
        let checksum = hashers.check.map_or(digest, Hasher::finish);
        let hashed = match self.function {
            // Git hashes start with the length, which was unknown while streaming.
            Function::GitSha1 => {
                let path = path.0.clone();
                blocking("hashing a scratch file", move || {
                    HashedFile::hash(Function::GitSha1, &path)
                })
                .await?
            }
            _ => HashedFile::written(digest, &path.0),
        };
        Ok(ScratchBlob { file: hashed, checksum, _path: path, _reservation: self.reservation })
    }

    /// Runs `work` on a blocking thread. Cancelling deletes the file, and later calls fail.
    async fn work(
        &mut self,
        what: &'static str,
        work: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        let mut writer = self.writer.take().ok_or_else(earlier_write_failed)?;
        let (result, writer) = blocking(what, move || Ok((work(&mut writer), writer))).await?;
        self.writer = Some(writer);
        result.map_err(|error| scratch_error(what, self.batch_bytes as u64, error))
    }
}

impl ScratchBlob {
    /// The digest of the blob.
    pub fn digest(&self) -> Digest {
        self.file.digest()
    }

    /// The hash by the checksum's function; without one, the digest.
    pub fn checksum(&self) -> Digest {
        self.checksum
    }

    /// The data for [`Cas::put`](bbb_store::Cas::put), which need not copy it. Keep `self` until
    /// the call returns.
    pub fn source(&self) -> Source {
        self.file.clone().into()
    }

    /// Opens the data for reading; blocks.
    ///
    /// # Errors
    /// If a store has taken it over, or the disk fails.
    pub fn open(&self) -> io::Result<File> {
        File::open(self.file.path())
    }
}

impl Hashers {
    fn new(function: Function, checksum_function: Option<Function>) -> Self {
        let checked_by = checksum_function.filter(|other| *other != function);
        let check = checked_by.map(|function| Hasher::new(function, 0));
        Self { digest: Hasher::new(function, 0), check }
    }

    fn update(&mut self, piece: &[u8]) {
        self.digest.update(piece);
        if let Some(check) = &mut self.check {
            check.update(piece);
        }
    }
}

/// The error for a failed write of `size_bytes` in [`Disk::scratch`]. Tells a full file system from
/// other faults.
pub fn scratch_error(what: &str, size_bytes: u64, error: io::Error) -> Error {
    if !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        return Error::unavailable(what, error);
    }
    let what = format!("{what}: {error}; free space on the file system of --cache_dir");
    Error::Full { size_bytes, what }
}

fn earlier_write_failed() -> Error {
    Error::unavailable("writing a scratch file", io::Error::other("an earlier write has failed"))
}

async fn blocking<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = bbb_sync::spawn_blocking(work).await.map_err(io::Error::other);
    result.and_then(|result| result).map_err(|error| scratch_error(what, BATCH_BYTES as u64, error))
}
