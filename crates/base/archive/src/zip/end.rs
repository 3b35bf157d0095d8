//! Finds a zip archive's central directory.
//!
//! The *end record* closes the archive and locates the directory. In zip64, a *locator* before it
//! points to a second end record with 64-bit fields. Byte offsets are those of APPNOTE.TXT, section
//! 4.3.
//!
//! An archive may have a prefix, such as a launcher script, and up to 64 KiB of trailing bytes. A
//! truncated archive that contains another one, such as a jar, looks the same from its end. So
//! neither the prefix nor the trailing bytes may contain the header of an entry.

use std::{
    io::{BufReader, Read},
    ops::Range,
};

use super::fields::Fields;
use crate::{
    error::UnpackError,
    source::{Archive, ArchiveReader, seek},
};

/// Sizes of the end record, its longest comment, the zip64 locator and the zip64 end record.
const END_BYTES: usize = 22;
const MAX_COMMENT_BYTES: usize = 65_535;
const LOCATOR_BYTES: usize = 20;
const END_64_BYTES: usize = 56;

/// The central directory's offset in the file, size and entry count.
#[derive(Debug, Default)]
pub(super) struct DirectoryLocation {
    pub(super) at: u64,
    pub(super) bytes: u64,
    pub(super) entries: u64,
    /// What to add to the offsets in the directory, which need not count a prefix.
    pub(super) offset_shift: u64,
    /// The bytes after the archive. `None` if the archive is the whole file.
    trailer: Option<Range<u64>>,
}

/// Locates the central directory through the end record.
pub(super) fn locate_directory<A: Archive>(
    archive: &mut BufReader<A>,
    archive_bytes: u64,
) -> Result<DirectoryLocation, UnpackError> {
    let has_prefix = read_at(archive, 0, archive_bytes.min(4) as usize)? != b"PK\x03\x04";
    let tail_bytes = archive_bytes.min((END_BYTES + MAX_COMMENT_BYTES + LOCATOR_BYTES) as u64);
    let tail_at = archive_bytes - tail_bytes;
    let tail = read_at(archive, tail_at, tail_bytes as usize)?;
    let record = find_end_record(&tail).ok_or_else(|| {
        if has_prefix {
            UnpackError::Format(
                "it is neither tar, tar.gz, tar.bz2, tar.zst, tar.xz nor a whole zip",
            )
        } else {
            UnpackError::damaged("it has no end record: it is truncated or has much trailing data")
        }
    })?;
    let is_whole_file = !has_prefix && record.end == tail.len();
    let locator_at = record.start.checked_sub(LOCATOR_BYTES);
    let (location, end_at) = match locator_at.filter(|at| tail[*at..].starts_with(b"PK\x06\x07")) {
        Some(at) => {
            let broken = || UnpackError::damaged("its zip64 end record is invalid");
            let last = (tail_at + at as u64).checked_sub(END_64_BYTES as u64).ok_or_else(broken)?;
            // The locator's offset need not count a prefix either.
            let end_at = if has_prefix { Some(last) } else { Fields(&tail[at..]).u64(8) };
            let end_at = end_at.filter(|at| *at <= last).ok_or_else(broken)?;
            let end = read_at(archive, end_at, END_64_BYTES)?;
            if !end.starts_with(b"PK\x06\x06") {
                return Err(broken());
            }
            (parse_end_64(&Fields(&end)), end_at)
        }
        None => (parse_end(&Fields(&tail[record.start..])), tail_at + record.start as u64),
    };
    let mut location =
        location.ok_or_else(|| UnpackError::damaged("it is part of a split archive"))?;
    let gap = end_at.checked_sub(location.at.saturating_add(location.bytes));
    let gap = gap.ok_or_else(|| UnpackError::damaged("its central directory is out of bounds"))?;
    if location.entries == 0 && end_at > 0 {
        return Err(UnpackError::damaged("it has data, but no entries"));
    }
    if !is_whole_file {
        location.offset_shift = gap;
        location.at += gap;
        location.trailer = Some(tail_at + record.end as u64..archive_bytes);
    }
    Ok(location)
}

impl DirectoryLocation {
    /// Fails if the bytes before the first entry or after the archive contain a local header.
    pub(super) fn check_surroundings<A: Archive>(
        &self,
        archive: &mut BufReader<A>,
        first_entry_at: u64,
    ) -> Result<(), UnpackError> {
        let Some(trailer) = self.trailer.clone() else { return Ok(()) };
        for range in [0..first_entry_at, trailer] {
            seek(archive, range.start)?;
            let mut window = 0_u128;
            let bytes = ArchiveReader(&mut *archive).take(range.end - range.start);
            for byte in BufReader::new(bytes).bytes() {
                window = window << 8 | u128::from(byte.map_err(UnpackError::from_reader)?);
                // The code of a self-extractor contains the signature too, so the version (1.0 to
                // 6.3) and the method must also be plausible.
                if let [.., b'P', b'K', 3, 4, 10..=63, _, _, _, 0 | 8 | 12, 0] =
                    window.to_be_bytes()
                {
                    return Err(UnpackError::damaged(
                        "it has entries outside of its central directory: it is truncated, or is \
                         several archives",
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The end record with its comment: the last one that ends the file, or else the last one of all.
fn find_end_record(tail: &[u8]) -> Option<Range<usize>> {
    let mut records = (0..tail.len()).rev().filter_map(|at| {
        let record = Some(Fields(&tail[at..])).filter(|end| end.starts_with(b"PK\x05\x06"))?;
        Some(at..at + END_BYTES + usize::from(record.u16(20)?))
    });
    let ends_file = records.clone().find(|record| record.end == tail.len());
    ends_file.or_else(|| records.next().filter(|record| record.end < tail.len()))
}

/// `None` for a split archive.
fn parse_end(end: &Fields<'_>) -> Option<DirectoryLocation> {
    let entries = end.u16(10)?;
    // The numbers of this disk and of the first one, and the entries on this disk.
    let is_single_disk = end.u32(4)? == 0 && end.u16(8)? == entries;
    is_single_disk.then_some(DirectoryLocation {
        at: end.u32(16)?.into(),
        bytes: end.u32(12)?.into(),
        entries: entries.into(),
        ..DirectoryLocation::default()
    })
}

/// The same for zip64.
fn parse_end_64(end: &Fields<'_>) -> Option<DirectoryLocation> {
    let entries = end.u64(32)?;
    let is_single_disk = end.u64(16)? == 0 && end.u64(24)? == entries;
    is_single_disk.then_some(DirectoryLocation {
        at: end.u64(48)?,
        bytes: end.u64(40)?,
        entries,
        ..DirectoryLocation::default()
    })
}

fn read_at<A: Archive>(
    archive: &mut BufReader<A>,
    at: u64,
    len: usize,
) -> Result<Vec<u8>, UnpackError> {
    seek(archive, at)?;
    let mut bytes = vec![0; len];
    ArchiveReader(archive).read_exact(&mut bytes).map_err(UnpackError::from_reader)?;
    Ok(bytes)
}
