//! Reads a zip archive's central directory and checks it against the local headers.
//!
//! Byte offsets are those of PKWARE's APPNOTE.TXT, section 4.3. The *end record* closes the archive
//! and locates the central directory. In zip64, a *locator* before it points to a second end record
//! with 64-bit fields.

use std::io::{BufReader, Read};

use crate::{
    error::{UnpackError, bad_entry},
    source::{Archive, ArchiveReader, seek},
    validator::TreeValidator,
};

/// Size limit of the central directory, whose names are kept in memory.
const MAX_DIRECTORY_BYTES: u64 = 64 << 20;

/// Sizes of the end record, its longest comment, the zip64 locator and the zip64 end record.
const END_BYTES: usize = 22;
const MAX_COMMENT_BYTES: usize = 65_535;
const LOCATOR_BYTES: usize = 20;
const END_64_BYTES: usize = 56;

/// Fixed sizes of a central directory header and a local header.
const CENTRAL_BYTES: usize = 46;
const LOCAL_BYTES: usize = 30;

/// Flag bits: encrypted, patch data, strong encryption, encrypted directory.
const REFUSED_FLAGS: u16 = 1 | 1 << 5 | 1 << 6 | 1 << 13;

/// Id of the extra field that holds values too large for their header fields.
const ZIP64: u16 = 1;

/// Creator systems whose external attributes hold a file mode: Unix and Darwin.
const MODE_SYSTEMS: [u8; 2] = [3, 19];

// The file type bits of a mode, as in inode(7).
const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;
const S_IFDIR: u32 = 0o040_000;
const S_IFLNK: u32 = 0o120_000;

/// A file of an archive.
pub(super) struct ZipEntry {
    pub(super) name: Vec<u8>,
    pub(super) kind: EntryKind,
    pub(super) method: Method,
    /// Offset and length of the compressed data.
    pub(super) data_offset: u64,
    pub(super) compressed_bytes: u64,
    /// Length and CRC-32 of the uncompressed data.
    pub(super) size_bytes: u64,
    pub(super) crc: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    File { executable: bool },
    Directory,
    Symlink,
}

/// The compression method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Stored,
    Deflated,
}

/// A central directory entry, not yet checked against its local header.
struct CentralHeader {
    entry: ZipEntry,
    /// The number of the compression method, which the local header must repeat.
    method: u16,
    /// Where the local header starts.
    header_offset: u64,
}

/// The central directory's offset, size and entry count.
#[derive(Debug)]
struct DirectoryLocation {
    at: u64,
    bytes: u64,
    entries: u64,
}

/// Reads and validates the directory. Returns the entries in order of their offsets.
pub(super) fn read<A: Archive>(
    archive: &mut BufReader<A>,
    archive_bytes: u64,
    validator: &TreeValidator<'_>,
) -> Result<Vec<ZipEntry>, UnpackError> {
    let location = find_end(archive, archive_bytes)?;
    if location.entries > validator.max_entries() as u64 {
        return Err(UnpackError::LimitExceeded(format!("{} entries", validator.max_entries())));
    }
    if location.bytes > MAX_DIRECTORY_BYTES {
        return Err(UnpackError::LimitExceeded(format!(
            "{MAX_DIRECTORY_BYTES} bytes of central directory"
        )));
    }
    seek(archive, location.at)?;
    let mut directory = ArchiveReader(&mut *archive).take(location.bytes);
    let mut entries = Vec::new();
    for _ in 0..location.entries {
        entries.push(CentralHeader::read(&mut directory, validator)?);
    }
    if directory.limit() > 0 {
        return Err(UnpackError::damaged("its central directory has data after the last entry"));
    }
    entries.sort_by_key(|central| central.header_offset);
    let mut previous_end = 0;
    for CentralHeader { entry, method, header_offset } in &mut entries {
        if *header_offset < previous_end {
            return Err(bad_entry(&entry.name, "overlaps another one"));
        }
        if *header_offset >= location.at {
            return Err(bad_entry(&entry.name, "has an offset outside the archive's data"));
        }
        entry.data_offset = check_local_header(archive, *header_offset, *method, &entry.name)?;
        previous_end = entry.data_offset.saturating_add(entry.compressed_bytes);
        if previous_end > location.at {
            return Err(bad_entry(&entry.name, "extends into the central directory"));
        }
    }
    Ok(entries.into_iter().map(|central| central.entry).collect())
}

/// Locates the central directory through the end record.
fn find_end<A: Archive>(
    archive: &mut BufReader<A>,
    archive_bytes: u64,
) -> Result<DirectoryLocation, UnpackError> {
    let tail_bytes = archive_bytes.min((END_BYTES + MAX_COMMENT_BYTES + LOCATOR_BYTES) as u64);
    let tail_at = archive_bytes - tail_bytes;
    seek(archive, tail_at)?;
    let mut tail = vec![0; tail_bytes as usize];
    ArchiveReader(&mut *archive).read_exact(&mut tail).map_err(UnpackError::from_reader)?;
    // The true end record is the one whose comment (its length is at offset 20) ends the file.
    let ends_archive = |at: &usize| {
        let end = Fields(&tail[*at..]);
        end.starts_with(b"PK\x05\x06")
            && end
                .u16(20)
                .is_some_and(|comment| at + END_BYTES + usize::from(comment) == tail.len())
    };
    let at = (0..tail.len().saturating_sub(END_BYTES - 1)).rev().find(ends_archive);
    let at = at.ok_or_else(|| {
        UnpackError::damaged("it has no end record: it is truncated or has trailing data")
    })?;
    let fields = Fields(&tail[at..]);
    let is_64 = at >= LOCATOR_BYTES && tail[at - LOCATOR_BYTES..].starts_with(b"PK\x06\x07");
    let (end, end_at) = if is_64 {
        let locator = Fields(&tail[at - LOCATOR_BYTES..at]);
        let end_at = locator.u64(8).unwrap_or(u64::MAX);
        (read_end_64(archive, end_at, tail_at + (at - LOCATOR_BYTES) as u64)?, end_at)
    } else {
        (fields.end(), tail_at + at as u64)
    };
    let end = end.ok_or_else(|| UnpackError::damaged("it is part of a split archive"))?;
    if end.at.checked_add(end.bytes).is_some_and(|after| after <= end_at) {
        Ok(end)
    } else {
        Err(UnpackError::damaged("its central directory is out of bounds"))
    }
}

/// Reads the zip64 end record at the offset `at`. `None` for a split archive.
fn read_end_64<A: Archive>(
    archive: &mut BufReader<A>,
    at: u64,
    locator_at: u64,
) -> Result<Option<DirectoryLocation>, UnpackError> {
    let broken = || UnpackError::damaged("its zip64 end record is invalid");
    if at.checked_add(END_64_BYTES as u64).is_none_or(|after| after > locator_at) {
        return Err(broken());
    }
    seek(archive, at)?;
    let mut end = [0; END_64_BYTES];
    ArchiveReader(archive).read_exact(&mut end).map_err(UnpackError::from_reader)?;
    let end = Fields(&end);
    if !end.starts_with(b"PK\x06\x06") {
        return Err(broken());
    }
    Ok(end.zip64_end_record())
}

impl CentralHeader {
    fn read(directory: &mut impl Read, validator: &TreeValidator<'_>) -> Result<Self, UnpackError> {
        let mut fixed = [0; CENTRAL_BYTES];
        directory.read_exact(&mut fixed).map_err(UnpackError::from_reader)?;
        let fixed = Fields(&fixed);
        let broken = || UnpackError::damaged("its central directory is invalid");
        if !fixed.starts_with(b"PK\x01\x02") {
            return Err(broken());
        }
        let len = |at| fixed.u16(at).map(usize::from).ok_or_else(broken);
        let name_bytes = len(28)?;
        let extra_bytes = len(30)?;
        let comment_bytes = len(32)?;
        let mut rest = vec![0; name_bytes + extra_bytes + comment_bytes];
        directory.read_exact(&mut rest).map_err(UnpackError::from_reader)?;
        let name = rest[..name_bytes].to_vec();
        if name_bytes > validator.path_bytes() {
            let what = format!("has a path of more than {} bytes", validator.path_bytes());
            return Err(bad_entry(&name, what));
        }
        let extra = &rest[name_bytes..name_bytes + extra_bytes];
        Self::parse(&fixed, name, extra)?.ok_or_else(broken)
    }

    /// `None` if a field is missing, such as a zip64 value that the header announces.
    fn parse(fixed: &Fields<'_>, name: Vec<u8>, extra: &[u8]) -> Result<Option<Self>, UnpackError> {
        let mut zip64 = Zip64Values::of(extra);
        let read = (|| {
            let flags = fixed.u16(8)?;
            let method = fixed.u16(10)?;
            let crc = fixed.u32(16)?;
            let size_bytes = zip64.widen(fixed.u32(24)?)?;
            let compressed_bytes = zip64.widen(fixed.u32(20)?)?;
            let header_offset = zip64.widen(fixed.u32(42)?)?;
            Some((flags, method, crc, size_bytes, compressed_bytes, header_offset))
        })();
        let Some((flags, method, crc, size_bytes, compressed_bytes, header_offset)) = read else {
            return Ok(None);
        };
        if flags & REFUSED_FLAGS != 0 {
            return Err(bad_entry(&name, "is encrypted, or a patch"));
        }
        if name.contains(&b'\\') {
            return Err(bad_entry(&name, "has a backslash in its name, which APPNOTE.TXT forbids"));
        }
        let known = match method {
            0 if size_bytes == compressed_bytes => Method::Stored,
            0 => return Err(bad_entry(&name, "is uncompressed, but its two sizes differ")),
            8 => Method::Deflated,
            _ => {
                return Err(bad_entry(
                    &name,
                    format!("uses compression method {method}: use deflate"),
                ));
            }
        };
        let kind = kind_of(fixed, &name)?;
        if kind == EntryKind::Directory && size_bytes > 0 {
            return Err(bad_entry(&name, "is a directory, but has content"));
        }
        let entry = ZipEntry {
            name,
            kind,
            method: known,
            data_offset: 0,
            compressed_bytes,
            size_bytes,
            crc,
        };
        Ok(Some(Self { entry, method, header_offset }))
    }
}

/// An entry's type, from its trailing slash and its Unix mode, if any.
fn kind_of(fixed: &Fields<'_>, name: &[u8]) -> Result<EntryKind, UnpackError> {
    // Byte 5 names the creator system. The mode is the upper half of the external attributes.
    let has_mode = fixed.0.get(5).is_some_and(|system| MODE_SYSTEMS.contains(system));
    let mode = if has_mode { fixed.u32(38).unwrap_or(0) >> 16 } else { 0 };
    let is_directory = name.ends_with(b"/");
    // The file type 0 means that the archive gives none.
    match mode & S_IFMT {
        0 | S_IFREG if is_directory => Ok(EntryKind::Directory),
        S_IFDIR => Ok(EntryKind::Directory),
        0 | S_IFREG if !is_directory => Ok(EntryKind::File { executable: mode & 0o100 != 0 }),
        S_IFLNK if !is_directory => Ok(EntryKind::Symlink),
        _ => Err(bad_entry(name, "is neither file, directory nor symbolic link")),
    }
}

/// Checks a local header against the central directory and returns the offset of the data.
fn check_local_header<A: Archive>(
    archive: &mut BufReader<A>,
    at: u64,
    method: u16,
    name: &[u8],
) -> Result<u64, UnpackError> {
    seek(archive, at)?;
    let mut source = ArchiveReader(archive);
    let mut fixed = [0; LOCAL_BYTES];
    source.read_exact(&mut fixed).map_err(UnpackError::from_reader)?;
    let fixed = Fields(&fixed);
    let name_bytes = fixed.u16(26).unwrap_or(0);
    let extra_bytes = fixed.u16(28).unwrap_or(0);
    let mut local_name = vec![0; usize::from(name_bytes)];
    source.read_exact(&mut local_name).map_err(UnpackError::from_reader)?;
    // A local header has its flags at offset 6, and its method at 8.
    if !fixed.starts_with(b"PK\x03\x04") || local_name != name || fixed.u16(8) != Some(method) {
        return Err(bad_entry(name, "has a local header that differs from the central directory"));
    }
    if fixed.u16(6).is_none_or(|flags| flags & REFUSED_FLAGS != 0) {
        return Err(bad_entry(name, "is encrypted, or a patch"));
    }
    Ok(at + LOCAL_BYTES as u64 + u64::from(name_bytes) + u64::from(extra_bytes))
}

/// The 64-bit values of a zip64 extra field, which must be consumed in order.
struct Zip64Values<'a>(Fields<'a>);

impl<'a> Zip64Values<'a> {
    fn of(mut extra: &'a [u8]) -> Self {
        loop {
            let fields = Fields(extra);
            let (Some(number), Some(len)) = (fields.u16(0), fields.u16(2)) else {
                return Self(Fields(&[]));
            };
            let Some(value) = extra.get(4..4 + usize::from(len)) else {
                return Self(Fields(&[]));
            };
            if number == ZIP64 {
                return Self(Fields(value));
            }
            extra = &extra[4 + usize::from(len)..];
        }
    }

    /// Returns `value`, or the next 64-bit value if it is the placeholder `u32::MAX`.
    fn widen(&mut self, value: u32) -> Option<u64> {
        if value != u32::MAX {
            return Some(value.into());
        }
        let zip64 = self.0.u64(0)?;
        self.0 = Fields(&self.0.0[8..]);
        Some(zip64)
    }
}

/// Reads little-endian integers at byte offsets.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn starts_with(&self, start: &[u8]) -> bool {
        self.0.starts_with(start)
    }

    fn array<const N: usize>(&self, at: usize) -> Option<[u8; N]> {
        self.0.get(at..)?.first_chunk().copied()
    }

    fn u16(&self, at: usize) -> Option<u16> {
        self.array(at).map(u16::from_le_bytes)
    }

    fn u32(&self, at: usize) -> Option<u32> {
        self.array(at).map(u32::from_le_bytes)
    }

    fn u64(&self, at: usize) -> Option<u64> {
        self.array(at).map(u64::from_le_bytes)
    }

    /// Parses an end record. `None` for a split archive.
    fn end(&self) -> Option<DirectoryLocation> {
        let disk = self.u16(4)?;
        let start_disk = self.u16(6)?;
        let entries_on_disk = self.u16(8)?;
        let entries = self.u16(10)?;
        let is_single_disk = disk == 0 && start_disk == 0 && entries_on_disk == entries;
        let bytes = self.u32(12)?.into();
        let at = self.u32(16)?.into();
        is_single_disk.then_some(DirectoryLocation { at, bytes, entries: entries.into() })
    }

    /// Parses a zip64 end record. `None` for a split archive.
    fn zip64_end_record(&self) -> Option<DirectoryLocation> {
        let disk = self.u32(16)?;
        let start_disk = self.u32(20)?;
        let entries_on_disk = self.u64(24)?;
        let entries = self.u64(32)?;
        let is_single_disk = disk == 0 && start_disk == 0 && entries_on_disk == entries;
        is_single_disk.then_some(DirectoryLocation {
            at: self.u64(48)?,
            bytes: self.u64(40)?,
            entries,
        })
    }
}
