//! The input from which `unpack` reads an archive. Keeps read errors apart from damage in the
//! archive.

use std::io::{self, BufReader, Read, Seek};

use super::error::UnpackError;

/// A seekable source of archive bytes.
pub trait Archive: Read + Seek {}

impl<T: Read + Seek> Archive for T {}

/// Marks errors of the underlying reader as `Unreadable`, so that they are not reported as archive
/// damage. Repeats interrupted reads, which not every decompressor survives.
pub(super) struct ArchiveReader<R>(pub(super) R);

impl<R: Read> Read for ArchiveReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read.map_err(|error| UnpackError::Unreadable(error).into_io()),
            }
        }
    }
}

/// Seeks to `at`, keeping the read buffer if possible.
pub(super) fn seek<A: Archive>(archive: &mut BufReader<A>, at: u64) -> Result<(), UnpackError> {
    let sought = archive.stream_position().and_then(|here| {
        // Both are file offsets, so neither exceeds `i64::MAX`.
        archive.seek_relative(at.cast_signed().saturating_sub(here.cast_signed()))
    });
    sought.map_err(UnpackError::Unreadable)
}
