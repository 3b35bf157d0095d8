//! Scratch files for downloads and large unpacked files, whose digests are known only at the end.
//!
//! Data is hashed as it is written. Disk cache space is reserved as data arrives, so a false length
//! claim costs nothing.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bbb_digest::{Function, Hasher};
use bbb_disk::{Disk, Reservation};
use bbb_store::{Error, HashedFile};
use bytes::Bytes;

use crate::{Integrity, failure::scratch_error};

/// The number of bytes buffered before writing and hashing.
const BATCH_BYTES: usize = 1 << 20;

/// The unit in which disk cache space is reserved.
const RESERVATION_STEP_BYTES: u64 = 8 << 20;

/// How often a write is retried on a full file system: others may take the space that eviction frees.
const MAX_EVICTIONS: usize = 8;

/// A scratch file being written. Deleted on drop.
pub(crate) struct Spool {
    disk: Arc<Disk>,
    writer: Option<Writer>,
    batch: Vec<Bytes>,
    batch_bytes: usize,
    written_bytes: u64,
    reservation: Reservation,
    function: Function,
    integrity: Option<Integrity>,
}

/// The state that moves to a blocking thread for each write.
struct Writer {
    path: Temporary,
    file: File,
    hashing: Hashing,
}

struct Hashing {
    digest: Hasher,
    /// Set if the checksum uses a different function than the digest.
    check: Option<Hasher>,
}

/// The path of a file that is deleted on drop.
#[derive(Debug)]
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // The store may already have moved the file.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A complete, verified scratch file. Deleted on drop, unless a store has moved it.
pub(crate) struct Spooled {
    path: Temporary,
    hashed: HashedFile,
    _reservation: Reservation,
}

/// Why a spool could not be finished.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    /// The checksum does not match. Holds the actual checksum.
    #[error("the checksum is {0}, which differs from the requested one")]
    Checksum(String),
    /// The disk is full or failed.
    #[error(transparent)]
    Storage(#[from] Error),
}

impl Spool {
    /// An empty file in the scratch folder of `disk`.
    pub(crate) async fn new(
        disk: &Arc<Disk>,
        function: Function,
        integrity: Option<Integrity>,
    ) -> Result<Self, Error> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = disk.scratch().join(format!("asset-{number}"));
        let reservation = disk.reserve(0).await?;
        let hashing = Hashing::new(function, integrity.as_ref());
        let writer = blocking("creating a scratch file", move || {
            let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
            Ok(Writer { path: Temporary(path), file, hashing })
        });
        Ok(Self {
            disk: Arc::clone(disk),
            writer: Some(writer.await?),
            batch: Vec::new(),
            batch_bytes: 0,
            written_bytes: 0,
            reservation,
            function,
            integrity,
        })
    }

    /// The number of bytes received.
    pub(crate) fn len(&self) -> u64 {
        self.written_bytes + self.batch_bytes as u64
    }

    /// Appends a chunk.
    pub(crate) async fn write(&mut self, piece: Bytes) -> Result<(), Error> {
        if piece.is_empty() {
            return Ok(());
        }
        self.batch_bytes += piece.len();
        self.batch.push(piece);
        if self.batch_bytes >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<(), Error> {
        let after = self.len();
        while self.reservation.bytes() < after {
            self.reservation.grow(RESERVATION_STEP_BYTES).await?;
        }
        let mut evictions = 0;
        while let Err(error) = self.write_batch().await {
            if !matches!(error, Error::Full { .. }) || evictions == MAX_EVICTIONS {
                return Err(error);
            }
            evictions += 1;
            self.disk.external_entries().evict(RESERVATION_STEP_BYTES).await?;
        }
        self.written_bytes = after;
        self.batch.clear();
        self.batch_bytes = 0;
        Ok(())
    }

    /// Writes and hashes the batch. May be repeated after a failure.
    async fn write_batch(&mut self) -> Result<(), Error> {
        let batch = self.batch.clone();
        let mut offset = self.written_bytes;
        self.work("writing a scratch file", move |writer| {
            for piece in &batch {
                writer.file.write_all_at(piece, offset)?;
                offset += piece.len() as u64;
            }
            batch.iter().for_each(|piece| writer.hashing.update(piece));
            Ok(())
        })
        .await
    }

    /// Discards all received data.
    pub(crate) async fn reset(&mut self) -> Result<(), Error> {
        let had_bytes = self.written_bytes > 0;
        (self.batch, self.batch_bytes, self.written_bytes) = (Vec::new(), 0, 0);
        if !had_bytes {
            return Ok(());
        }
        let hashing = Hashing::new(self.function, self.integrity.as_ref());
        self.work("emptying a scratch file", move |writer| {
            writer.file.set_len(0)?;
            writer.hashing = hashing;
            Ok(())
        })
        .await
    }

    /// Flushes the file, computes its digest and verifies the checksum.
    pub(crate) async fn finish(mut self) -> Result<Spooled, SpoolError> {
        self.flush().await?;
        let Some(Writer { path, file, hashing }) = self.writer.take() else {
            return Err(lost().into());
        };
        drop(file);
        let digest = hashing.digest.finish();
        if let Some(integrity) = &self.integrity {
            let checked = hashing.check.map_or(digest, Hasher::finish);
            integrity.check(&checked).map_err(SpoolError::Checksum)?;
        }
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
        Ok(Spooled { path, hashed, _reservation: self.reservation })
    }

    /// Runs `work` on a blocking thread. Cancelling deletes the file, and later calls fail.
    async fn work(
        &mut self,
        what: &'static str,
        work: impl FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        let mut writer = self.writer.take().ok_or_else(lost)?;
        let (worked, writer) = blocking(what, move || Ok((work(&mut writer), writer))).await?;
        self.writer = Some(writer);
        worked.map_err(|error| scratch_error(what, self.batch_bytes as u64, error))
    }
}

impl Spooled {
    /// The hashed file, to be moved into a store.
    pub(crate) fn hashed(&self) -> &HashedFile {
        &self.hashed
    }

    /// The path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path.0
    }
}

impl Hashing {
    fn new(function: Function, integrity: Option<&Integrity>) -> Self {
        let checked_by = integrity.map(Integrity::function).filter(|other| *other != function);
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

fn lost() -> Error {
    Error::unavailable("writing a scratch file", io::Error::other("an earlier write has failed"))
}

async fn blocking<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let worked = bbb_sync::spawn_blocking(work).await.map_err(io::Error::other);
    worked.and_then(|worked| worked).map_err(|error| scratch_error(what, BATCH_BYTES as u64, error))
}
