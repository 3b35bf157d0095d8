//! Temporary files that are read while they grow and never become blobs. The tiers keep the zstd
//! frames of a blob that they fetch in one, for readers that want it compressed.

use std::{
    fmt,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{Arc, Mutex},
};

use bbb_dyn_async::dyn_async;
use bbb_store::{Error, FileGuard, PinnedFile, Result, Spool, blocking_io};
use bbb_sync::lock;
use bytes::Bytes;

use super::{
    Disk, Reservation, blocking,
    checksums::Checksums,
    file::{self, TempFile},
};

/// The writing end of a spool.
pub(super) struct SpoolWriter {
    disk: Arc<Disk>,
    writable: Arc<File>,
    file: Arc<SpoolFile>,
    reader: PinnedFile,
}

/// The state that the writer shares with the readers. Dropping it deletes the file and frees its
/// space.
struct SpoolFile {
    reservation: Mutex<Reservation>,
    checksums: Checksums,
    temporary: TempFile,
}

impl SpoolWriter {
    pub(super) async fn create(disk: &Arc<Disk>) -> Result<Self> {
        let reservation = Mutex::new(disk.reserve(0).await?);
        let disk = Arc::clone(disk);
        let create = move || {
            let (writable, temporary) = TempFile::create(&disk)?;
            let read_only = Arc::new(file::open(temporary.path())?);
            let file =
                Arc::new(SpoolFile { reservation, checksums: Checksums::default(), temporary });
            let reader = PinnedFile::new(read_only, 0..0, Arc::clone(&file) as _);
            Ok(Self { disk, writable: Arc::new(writable), file, reader })
        };
        blocking_io("creating a file", create).await
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Spool for SpoolWriter {
    fn reader(&self) -> &PinnedFile {
        &self.reader
    }

    async fn append(&mut self, bytes: Bytes) -> Result<()> {
        let reservation = self.disk.reserve(bytes.len() as u64).await?;
        lock(&self.file.reservation).absorb(reservation);
        let offset = self.reader.range.end;
        self.reader.range.end += bytes.len() as u64;
        let writable = Arc::clone(&self.writable);
        let file = Arc::clone(&self.file);
        blocking("writing a file", move || {
            writable
                .write_all_at(&bytes, offset)
                .map(|()| file.checksums.append(&bytes))
                .map_err(|error| Error::unavailable(format!("writing {file}"), error))
        })
        .await
    }
}

impl FileGuard for SpoolFile {
    fn copy_to(&self, to: &mut File) -> io::Result<()> {
        file::copy(file::open(self.temporary.path())?, to)
    }

    fn is_confirmed(&self) -> bool {
        false
    }

    fn verify(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.checksums.verify(file, offset, bytes)
    }

    fn read_failed(&self, _: &File, _: &io::Error) -> Option<Error> {
        None
    }
}

impl fmt::Display for SpoolFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.temporary.path().display().fmt(f)
    }
}
