//! Parses one header block of a tar archive (POSIX.1-2017, pax, "ustar Interchange Format"; the GNU
//! tar manual, "Basic Tar Format").

use std::ops::Range;

pub(crate) const BLOCK_BYTES: usize = 512;

// The byte offsets of the fields that are read.
const NAME: Range<usize> = 0..100;
const MODE: Range<usize> = 100..108;
const SIZE: Range<usize> = 124..136;
const MTIME: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
const TYPE_FLAG: usize = 156;
const LINK_TARGET: Range<usize> = 157..257;
const MAGIC: Range<usize> = 257..263;
const PREFIX: Range<usize> = 345..500;
const GNU_SPARSE_MAP: Range<usize> = 386..483;
const GNU_SPARSE_SIZE: Range<usize> = 483..495;

pub(super) struct Header {
    pub(super) kind: TypeFlag,
    pub(super) path: Vec<u8>,
    pub(super) target: Vec<u8>,
    pub(super) size_bytes: u64,
    /// The permission bits, with set-user-ID, set-group-ID and sticky.
    pub(super) mode: u32,
    pub(super) mtime: Mtime,
}

/// A modification time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mtime {
    /// Whole seconds since 1970, rounded down.
    pub seconds: i64,
    /// The rest, below 10^9.
    pub nanos: u32,
}

/// A header's type flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TypeFlag {
    File,
    Directory,
    Symlink,
    HardLink,
    Device,
    Pipe,
    /// A sparse file in the old GNU format.
    GnuSparse,
    /// GNU long path of the next entry.
    GnuLongPath,
    /// GNU long link target of the next entry.
    GnuLongTarget,
    /// pax records for the next entry.
    PaxRecords,
    /// pax records for all entries.
    GlobalPaxRecords,
    VolumeLabel,
    /// An unsupported type, with the reason.
    Unsupported(&'static str),
}

impl TypeFlag {
    fn of(flag: u8) -> Self {
        match flag {
            0 | b'0' | b'7' => Self::File,
            b'1' => Self::HardLink,
            b'2' => Self::Symlink,
            b'3' | b'4' => Self::Device,
            b'5' => Self::Directory,
            b'6' => Self::Pipe,
            b'L' => Self::GnuLongPath,
            b'K' => Self::GnuLongTarget,
            b'x' | b'X' => Self::PaxRecords,
            b'g' => Self::GlobalPaxRecords,
            b'V' => Self::VolumeLabel,
            b'S' => Self::GnuSparse,
            b'M' => Self::Unsupported("began in another volume"),
            _ => Self::Unsupported("has an unknown type"),
        }
    }
}

impl Header {
    /// Fails if the checksum or the size field is invalid.
    pub(super) fn parse(block: &[u8; BLOCK_BYTES]) -> Result<Self, &'static str> {
        if !has_valid_checksum(block) {
            return Err("a tar header has a wrong checksum");
        }
        let mut path = field(&block[NAME]).to_vec();
        // GNU headers use the POSIX prefix field for other data.
        let prefix = field(&block[PREFIX]);
        if &block[MAGIC] == b"ustar\0" && !prefix.is_empty() {
            path = [prefix, b"/", &path].concat();
        }
        Ok(Self {
            kind: TypeFlag::of(block[TYPE_FLAG]),
            path,
            target: field(&block[LINK_TARGET]).to_vec(),
            size_bytes: number(&block[SIZE]).ok_or("a tar header has an invalid size")?,
            mode: (number(&block[MODE]).unwrap_or(0) & 0o7777) as u32,
            mtime: Mtime { seconds: signed_number(&block[MTIME]).unwrap_or(0), nanos: 0 },
        })
    }
}

/// The fields with a sparse file's map and size. `None` for another header than GNU's.
pub(super) fn gnu_fields(block: &[u8; BLOCK_BYTES]) -> Option<(&[u8], &[u8])> {
    (&block[MAGIC] == b"ustar ").then(|| (&block[GNU_SPARSE_MAP], &block[GNU_SPARSE_SIZE]))
}

/// Whether `start` has the magic number of a POSIX or GNU header, which may still be invalid.
pub(crate) fn has_magic(start: &[u8]) -> bool {
    matches!(start.get(MAGIC), Some(b"ustar\0" | b"ustar "))
}

/// Text, up to the end or a NUL.
pub(super) fn field(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// The checksum is the sum of all bytes, counting its own field as spaces. Some old implementations
/// summed signed bytes.
fn has_valid_checksum(block: &[u8; BLOCK_BYTES]) -> bool {
    let bytes = block.iter().enumerate();
    let bytes = bytes.map(|(at, byte)| if CHECKSUM.contains(&at) { b' ' } else { *byte });
    let (unsigned, signed) = bytes.fold((0, 0), |(unsigned, signed), byte| {
        (unsigned + i64::from(byte), signed + i64::from(byte.cast_signed()))
    });
    let declared = number(&block[CHECKSUM]).and_then(|sum| i64::try_from(sum).ok());
    declared.is_some_and(|declared| declared == unsigned || declared == signed)
}

/// Parses octal padded with spaces or NULs, or GNU's base-256 form after a 0x80 byte.
pub(super) fn number(bytes: &[u8]) -> Option<u64> {
    if let [0x80, number @ ..] = bytes {
        let (high, low) = number.split_at(number.len().checked_sub(8)?);
        let low = u64::from_be_bytes(low.try_into().ok()?);
        return high.iter().all(|byte| *byte == 0).then_some(low);
    }
    let text = str::from_utf8(bytes).ok()?.trim_matches([' ', '\0']);
    if text.is_empty() {
        return Some(0);
    }
    // `from_str_radix` would accept a plus sign.
    let are_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    u64::from_str_radix(text, 8).ok().filter(|_| are_digits)
}

/// Parses decimal digits without a sign, as pax records have them.
pub(super) fn decimal(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}

/// Like [`number`], but also parses GNU's negative numbers, in two's complement after a 0xff byte.
fn signed_number(bytes: &[u8]) -> Option<i64> {
    match bytes {
        [0xff, ..] => bytes.last_chunk().copied().map(i64::from_be_bytes),
        _ => number(bytes)?.try_into().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_in_all_their_forms() {
        for (bytes, expected) in [
            (b"0000644\0".as_slice(), Some(0o644)),
            (b"   644 \0", Some(0o644)),
            (b"00000644", Some(0o644)),
            (b"\0\0\0\0\0\0\0\0", Some(0)),
            (b"77777777777\0", Some(0o77777777777)),
            (b"\x80\0\0\0\0\0\0\x02\0\0\0\0", Some(0x2_0000_0000)),
            (b"\x80\0\0\x01\0\0\0\0\0\0\0\0", None),
            (b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff", None),
            (b"-0000644", None),
            (b"+000644\0", None),
            (b"9\0\0\0\0\0\0\0", None),
            (b"6\x004\0\0\0\0\0", None),
        ] {
            assert_eq!(number(bytes), expected, "{bytes:?}");
        }
    }
}
