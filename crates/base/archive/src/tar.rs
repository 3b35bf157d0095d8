//! Reads tar archives: v7, ustar (POSIX.1-1988), pax (POSIX.1-2001) and GNU, with sparse files.
//!
//! Data after the first end block is ignored, but still read so that the decompressor verifies its
//! checksum. Multi-volume archives are rejected, and [`unpack`] also rejects devices.

pub(super) mod entries;
pub(super) mod header;
mod pax;
mod sparse;

use std::io::{BufReader, Read};

use super::{
    error::{UnpackError, bad_entry},
    meter::SizeLimiter,
    validator::TreeValidator,
};
use entries::{TarEntries, TarEntry, TarEntryKind};
use header::Header;

pub(super) use header::BLOCK_BYTES;

const OWNER_EXECUTES: u32 = 0o100;

/// How closely an archive must follow the standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// Rejects what tools disagree on, and needs an end block.
    Strict,
    /// The same, but the archive may end after any whole entry. Only its compression or its
    /// transport can then tell that entries are missing.
    OpenEnded,
    /// Follows Go's `archive/tar`, which container runtimes use: the last padding may be missing
    /// too, and global pax records and the sizes of other entries than files are ignored.
    Go,
}

/// Whether `start` is the first block of a tar archive, possibly an empty one.
pub(super) fn is_first_block(start: &[u8]) -> bool {
    start.first_chunk().is_some_and(|block| is_end(block) || Header::parse(block).is_ok())
}

fn is_end(block: &[u8; BLOCK_BYTES]) -> bool {
    block.iter().all(|byte| *byte == 0)
}

/// Adds all entries to `validator`. Read errors are classified by [`UnpackError::from_reader`].
pub(super) fn unpack(
    archive: impl Read,
    dialect: Dialect,
    limiter: &SizeLimiter,
    validator: &mut TreeValidator<'_>,
) -> Result<(), UnpackError> {
    let mut entries = TarEntries::of_dialect(BufReader::new(limiter.bound(archive)), dialect);
    while let Some(TarEntry { path, kind, mode, hole_bytes, .. }) = entries.next_entry()? {
        limiter.count(hole_bytes)?;
        match kind {
            TarEntryKind::File(_) => validator
                .file(&path, mode & OWNER_EXECUTES != 0, &mut entries)
                .map_err(|error| damaged_at(error, "within", &path)),
            TarEntryKind::Directory => validator.directory(&path),
            TarEntryKind::Symlink(target) => validator.symlink(&path, &target),
            TarEntryKind::HardLink(target) => validator.link(&path, &target),
            TarEntryKind::Device => Err(bad_entry(&path, "is a device")),
            TarEntryKind::Pipe => Err(bad_entry(&path, "is a named pipe")),
        }?;
    }
    Ok(())
}

/// Adds an entry's name to a `Damaged` error. `place` is "within" or "after".
fn damaged_at(error: UnpackError, place: &str, path: &[u8]) -> UnpackError {
    match error {
        UnpackError::Damaged(what) if !path.is_empty() => {
            let path = String::from_utf8_lossy(path);
            UnpackError::Damaged(format!("{place} the entry {path:?}: {what}"))
        }
        error => error,
    }
}
