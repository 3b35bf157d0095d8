//! Implements `FileGuard`, which pins a file that the store has returned and checks the reads from
//! it.
//!
//! Until a `syncfs` has confirmed a blob (`write_out.rs`), the kernel could lose its pages
//! unnoticed, so reads are compared with checksums kept in memory.

use std::{fmt, fs::File, io, ops::Range, path::PathBuf, sync::Arc};

use bbb_store::{Error, FileGuard, PinnedFile};

use super::{
    checksums::Checksums,
    file::{self, is_damage},
    read::Pin,
};

/// Verifies reads of an unconfirmed file, and drops a blob whose file turns out to be damaged.
pub(super) struct ReadGuard {
    pub(super) path: PathBuf,
    /// None for a file that is not in the index.
    pub(super) pin: Option<Pin>,
    /// None if the file was confirmed when it was opened.
    pub(super) checksums: Option<Arc<Checksums>>,
}

impl ReadGuard {
    /// Hands out a range of an open file under this guard.
    pub(super) fn attach(self, file: Arc<File>, range: Range<u64>) -> PinnedFile {
        PinnedFile::new(file, range, Arc::new(self))
    }
}

impl fmt::Display for ReadGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

impl FileGuard for ReadGuard {
    fn copy_to(&self, to: &mut File) -> io::Result<()> {
        file::copy(file::open(&self.path)?, to)
    }

    fn is_confirmed(&self) -> bool {
        self.checksums.is_none()
    }

    fn verify(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.checksums.as_ref().map_or(Ok(()), |checksums| checksums.verify(file, offset, bytes))
    }

    fn read_failed(&self, file: &File, error: &io::Error) -> Option<Error> {
        let pin = self.pin.as_ref().filter(|_| is_damage(error))?;
        let key = pin.key().ok()?;
        pin.disk().drop_unreadable(&key, file.metadata().ok().as_ref(), error);
        Some(Error::Missing(key.digest))
    }
}
