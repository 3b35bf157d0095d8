//! Reads a zip archive's central directory and checks it against the local headers.
//!
//! Byte offsets are those of PKWARE's APPNOTE.TXT, section 4.3.

use std::{
    borrow::Cow,
    io::{BufReader, Read},
};

use flate2::Crc;

use super::{end, fields::Fields};
use crate::{
    error::{UnpackError, bad_entry},
    source::{Archive, ArchiveReader, seek},
    validator::TreeValidator,
};

/// Size limit of the central directory, whose names are kept in memory.
const MAX_DIRECTORY_BYTES: u64 = 64 << 20;

/// Fixed sizes of a central directory header and a local header.
const CENTRAL_BYTES: usize = 46;
const LOCAL_BYTES: usize = 30;

/// Flag bits: encrypted, patch data, strong encryption, encrypted directory.
const REFUSED_FLAGS: u16 = 1 | 1 << 5 | 1 << 6 | 1 << 13;

/// The flag bit that declares the name to be UTF-8.
const UTF8_FLAG: u16 = 1 << 11;

/// Ids of extra fields: values too large for their header fields, and the name in UTF-8.
const ZIP64: u16 = 1;
const UNICODE_PATH: u16 = 0x7075;

/// The upper half of code page 437, in which names are by default (APPNOTE.TXT, appendix D).
const CP437: &str = "ÇüéâäàåçêëèïîìÄÅÉæÆôöòûùÿÖÜ¢£¥₧ƒáíóúñÑªº¿⌐¬½¼¡«»░▒▓│┤╡╢╖╕╣║╗╝╜╛┐\
    └┴┬├─┼╞╟╚╔╩╦╠═╬╧╨╤╥╙╘╒╓╫╪┘┌█▄▌▐▀αßΓπΣσµτΦΘΩδ∞φε∩≡±≥≤⌠⌡÷≈°∙·√ⁿ²■\u{a0}";

/// Creator systems whose external attributes hold a file mode: Unix and Darwin.
const MODE_SYSTEMS: [u8; 2] = [3, 19];

// The file type bits of a mode, as in inode(7).
const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;
const S_IFDIR: u32 = 0o040_000;
const S_IFLNK: u32 = 0o120_000;

/// A file of an archive.
pub(super) struct ZipEntry {
    /// The name as written.
    name: Vec<u8>,
    encoding: Encoding,
    pub(super) kind: EntryKind,
    pub(super) method: Method,
    /// Offset and length of the compressed data.
    pub(super) data_offset: u64,
    pub(super) compressed_bytes: u64,
    /// Length and CRC-32 of the uncompressed data.
    pub(super) size_bytes: u64,
    pub(super) crc: u32,
}

/// How a name is encoded. A name that is valid UTF-8 counts as that, because many tools omit the
/// flag.
enum Encoding {
    Utf8,
    Cp437,
    /// Any code page, with the same name in UTF-8.
    Translated(Vec<u8>),
}

impl ZipEntry {
    /// The decoded name.
    pub(super) fn path(&self) -> Cow<'_, [u8]> {
        match &self.encoding {
            Encoding::Utf8 => Cow::Borrowed(&self.name),
            Encoding::Translated(path) => Cow::Borrowed(path),
            Encoding::Cp437 => {
                let page: Vec<char> = ('\0'..='\x7f').chain(CP437.chars()).collect();
                let path: String = self.name.iter().map(|byte| page[usize::from(*byte)]).collect();
                Cow::Owned(path.into())
            }
        }
    }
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
    Bzip2,
}

/// A central directory entry, not yet checked against its local header.
struct CentralHeader {
    entry: ZipEntry,
    /// The number of the compression method, which the local header must repeat.
    method: u16,
    /// Where the local header starts.
    header_offset: u64,
}

/// Reads and validates the directory. Returns the entries in order of their offsets.
pub(super) fn read<A: Archive>(
    archive: &mut BufReader<A>,
    archive_bytes: u64,
    validator: &TreeValidator<'_>,
) -> Result<Vec<ZipEntry>, UnpackError> {
    let location = end::locate_directory(archive, archive_bytes)?;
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
        *header_offset = header_offset.saturating_add(location.offset_shift);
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
    location.check_surroundings(archive, entries.first().map_or(0, |first| first.header_offset))?;
    Ok(entries.into_iter().map(|central| central.entry).collect())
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
        let mut zip64 = Zip64Values(extra_field(extra, ZIP64).unwrap_or(Fields(&[])));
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
        let known = match method {
            0 if size_bytes == compressed_bytes => Method::Stored,
            0 => return Err(bad_entry(&name, "is uncompressed, but its two sizes differ")),
            8 => Method::Deflated,
            12 => Method::Bzip2,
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
            encoding: encoding_of(&name, flags, extra),
            name,
            kind,
            method: known,
            data_offset: 0,
            compressed_bytes,
            size_bytes,
            crc,
        };
        if entry.path().contains(&b'\\') {
            let what = "has a backslash in its name, which APPNOTE.TXT forbids";
            return Err(bad_entry(&entry.name, what));
        }
        Ok(Some(Self { entry, method, header_offset }))
    }
}

fn encoding_of(name: &[u8], flags: u16, extra: &[u8]) -> Encoding {
    if flags & UTF8_FLAG != 0 || str::from_utf8(name).is_ok() {
        return Encoding::Utf8;
    }
    // The field has the version 1, the CRC-32 of the name that it translates, and the translation.
    let mut crc = Crc::new();
    crc.update(name);
    extra_field(extra, UNICODE_PATH)
        .filter(|field| field.starts_with(&[1]) && field.u32(1) == Some(crc.sum()))
        .map_or(Encoding::Cp437, |field| Encoding::Translated(field.0[5..].to_vec()))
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

/// The value of the first extra field with the id `id`.
fn extra_field(mut extra: &[u8], id: u16) -> Option<Fields<'_>> {
    loop {
        let fields = Fields(extra);
        let (value, rest) = extra.get(4..)?.split_at_checked(fields.u16(2)?.into())?;
        if fields.u16(0) == Some(id) {
            return Some(Fields(value));
        }
        extra = rest;
    }
}

/// The 64-bit values of a zip64 extra field, which must be consumed in order.
struct Zip64Values<'a>(Fields<'a>);

impl Zip64Values<'_> {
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
