//! The request and response types of `Cas::get`.

use std::{fmt, fs::File, io, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::stream::BoxStream;

use crate::{Error, Result};

/// A blob, or a range of one, read from a store.
#[derive(Debug)]
pub struct Blob {
    /// The uncompressed size of the whole blob, regardless of the requested range.
    pub size_bytes: u64,
    /// How the content is encoded. A range is always given as [`Encoding::Identity`].
    pub encoding: Encoding,
    /// The bytes of the requested range.
    pub content: Content,
}

/// How bytes are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// Uncompressed.
    Identity,
    /// As a sequence of zstd frames (RFC 8878).
    Zstd,
}

/// A blob's bytes, in whichever form is cheapest for the store.
pub enum Content {
    /// In memory.
    Bytes(Bytes),
    /// In a local file that is pinned while this value lives.
    File(PinnedFile),
    /// A stream, which is complete if it ends without an error.
    Stream(BoxStream<'static, Result<Bytes>>),
}

/// A whole uncompressed blob on the local disk, open for reading and pinned against eviction.
#[derive(Clone)]
pub struct PinnedFile {
    /// Clones share the file offset, so reads are positional.
    pub(crate) file: Arc<File>,
    /// The requested byte range.
    pub range: Range<u64>,
    pub(crate) guard: Arc<dyn FileGuard>,
    /// Another source of the same bytes, used if the file cannot be read.
    pub fallback: Option<Arc<Fallback>>,
}

impl PinnedFile {
    /// For stores: hands out a range of an open file.
    pub fn new(file: Arc<File>, range: Range<u64>, guard: Arc<dyn FileGuard>) -> Self {
        Self { file, range, guard, fallback: None }
    }
}

/// Streams a range of a blob, decoded.
type Fallback = dyn Fn(Range<u64>) -> BoxStream<'static, Result<Bytes>> + Send + Sync;

/// The store's side of a [`PinnedFile`]: it prevents eviction until it is dropped, and checks
/// reads. `Display` names the file in errors.
pub trait FileGuard: Send + Sync + fmt::Display {
    /// Copies the whole blob into the empty file `to`, without checks; blocks.
    ///
    /// # Errors
    /// If the blob cannot be read or `to` cannot be written.
    fn copy_to(&self, to: &mut File) -> io::Result<()>;

    /// Whether the file's bytes are known to have reached the storage device, so that reads need no
    /// verification.
    fn is_confirmed(&self) -> bool;

    /// Checks `bytes`, which were just read from `file` at `offset`.
    ///
    /// # Errors
    /// If they are not the bytes that were stored.
    fn verify(&self, file: &File, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Reports a failed read; blocks. Returns [`Error::Missing`] if the store has dropped the blob
    /// as damaged.
    fn read_failed(&self, file: &File, error: &io::Error) -> Option<Error>;
}

/// The range and preferred encoding of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The start offset in the uncompressed blob.
    pub offset: u64,
    /// The maximum number of uncompressed bytes. `None` reads to the end.
    pub limit: Option<u64>,
    /// The encoding that the caller prefers. A store honours it only if that is free, and reports
    /// the actual one in [`Blob::encoding`].
    pub prefer: Encoding,
}

impl ReadOptions {
    /// The whole blob, preferably uncompressed.
    pub const ALL: Self = Self { offset: 0, limit: None, prefer: Encoding::Identity };
    /// The whole blob, preferably as zstd frames.
    pub const ALL_ZSTD: Self = Self { prefer: Encoding::Zstd, ..Self::ALL };

    /// A part of a blob, in decoded bytes.
    pub const fn part(offset: u64, limit: Option<u64>) -> Self {
        Self { offset, limit, ..Self::ALL }
    }

    /// Whether the whole blob is requested.
    pub const fn is_all(self) -> bool {
        self.offset == 0 && self.limit.is_none()
    }

    /// Clamps the range to a blob of `size_bytes`. Empty if it starts past the end.
    pub fn within(self, size_bytes: u64) -> Range<u64> {
        let start = self.offset.min(size_bytes);
        let len = self.limit.unwrap_or(u64::MAX).min(size_bytes - start);
        start..start + len
    }
}

impl fmt::Debug for PinnedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PinnedFile({}, {:?})", self.guard, self.range)
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => write!(f, "Bytes({} bytes)", bytes.len()),
            Self::File(file) => file.fmt(f),
            Self::Stream(_) => f.write_str("Stream"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_within_the_blob() {
        let range = |offset, limit| ReadOptions::part(offset, limit).within(10);
        assert_eq!(range(0, None), 0..10);
        assert_eq!(range(4, Some(3)), 4..7);
        assert_eq!(range(4, Some(u64::MAX)), 4..10);
        assert_eq!(range(11, Some(1)), 10..10);
        assert_eq!(range(u64::MAX, None), 10..10);
    }
}
