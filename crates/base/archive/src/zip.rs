//! Unpacks zip and zip64 archives (PKWARE, APPNOTE.TXT) with stored, deflate or bzip2 files.
//!
//! The central directory defines the content. It is checked against the local headers before
//! anything is unpacked: names must match, and entries must not overlap as they do in zip bombs.
//! Encryption, split archives and other compression methods are rejected.

mod directory;
mod end;
mod fields;

use std::io::{self, BufReader, Read};

use bzip2::bufread::BzDecoder;
use flate2::{Crc, bufread::DeflateDecoder};

use super::{
    error::{UnpackError, bad_entry},
    meter::SizeLimiter,
    source::{Archive, ArchiveReader, seek},
    validator::{MAX_TARGET_BYTES, TreeValidator},
};
use directory::{EntryKind, Method, ZipEntry};

/// How many bytes are read from an archive at a time.
const READ_BYTES: usize = 64 << 10;

/// Adds all entries to `validator`.
pub(super) fn unpack(
    archive: impl Archive,
    archive_bytes: u64,
    limiter: &SizeLimiter,
    validator: &mut TreeValidator<'_>,
) -> Result<(), UnpackError> {
    let mut archive = BufReader::with_capacity(READ_BYTES, archive);
    let directory = directory::read(&mut archive, archive_bytes, validator)?;
    for entry in directory {
        unpack_entry(&mut archive, &entry, limiter, validator)?;
    }
    Ok(())
}

fn unpack_entry<A: Archive>(
    archive: &mut BufReader<A>,
    entry: &ZipEntry,
    limiter: &SizeLimiter,
    validator: &mut TreeValidator<'_>,
) -> Result<(), UnpackError> {
    let name = &entry.path();
    seek(archive, entry.data_offset)?;
    let compressed = ArchiveReader(archive).take(entry.compressed_bytes);
    let content: &mut dyn Read = match entry.method {
        Method::Stored => &mut { compressed },
        Method::Deflated => {
            &mut DeflateDecoder::new(BufReader::with_capacity(READ_BYTES, compressed))
        }
        Method::Bzip2 => &mut BzDecoder::new(BufReader::with_capacity(READ_BYTES, compressed)),
    };
    let mut content = CheckedEntry {
        content: limiter.bound(content),
        remaining_bytes: entry.size_bytes,
        crc: Crc::new(),
        expected_crc: entry.crc,
    };
    let added = match entry.kind {
        EntryKind::Directory => validator.directory(name),
        EntryKind::File { executable } => validator.file(name, executable, &mut content),
        EntryKind::Symlink => {
            let mut target = Vec::new();
            let read = (&mut content).take(MAX_TARGET_BYTES as u64 + 1).read_to_end(&mut target);
            read.map_err(UnpackError::from_reader).and_then(|_| validator.symlink(name, &target))
        }
    };
    added.map_err(|error| match error {
        UnpackError::Damaged(what) => bad_entry(name, format!("is damaged: {what}")),
        error => error,
    })
}

/// Verifies an entry's length and CRC-32. Never yields more than the declared length.
struct CheckedEntry<R> {
    content: R,
    remaining_bytes: u64,
    crc: Crc,
    expected_crc: u32,
}

impl<R: Read> Read for CheckedEntry<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        let count = self.content.read(buffer)?;
        let remaining_bytes = self.remaining_bytes.checked_sub(count as u64);
        let damaged = |what: &str| Err(UnpackError::damaged(what).into_io());
        let Some(remaining_bytes) = remaining_bytes else {
            return damaged("it is longer than declared");
        };
        self.remaining_bytes = remaining_bytes;
        self.crc.update(&buffer[..count]);
        if count == 0 && remaining_bytes > 0 {
            return damaged("it is shorter than declared");
        }
        if count == 0 && self.crc.sum() != self.expected_crc {
            return damaged("its checksum is wrong");
        }
        Ok(count)
    }
}
