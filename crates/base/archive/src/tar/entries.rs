//! Iterates over the raw entries of a tar stream, for unpacking the layers of container images.
//!
//! Paths are not checked, may repeat, and need no parents. Like Go's `archive/tar`, which container
//! runtimes use, the reader accepts a stream that ends right after an entry's content, and ignores
//! the size of entries that are not regular files.

use std::io::{self, BufRead, Read as _, Write};

use super::{
    BLOCK_BYTES, Dialect,
    header::{Mtime, TypeFlag},
    next_header, within_entry,
};
use crate::error::{UnpackError, bad_entry};

/// Reads an uncompressed tar stream entry by entry. Holds a few MiB at most, whatever the headers
/// claim.
#[derive(Debug)]
pub struct TarEntries<R> {
    stream: R,
    /// The path of the current entry, for errors.
    path: Vec<u8>,
    /// The unread part of the current entry.
    content_bytes: u64,
    padding_bytes: u64,
}

/// The header of an entry. Owners and extended attributes are left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TarEntry {
    /// The path as written: it may be absolute or empty, contain `..`, and not be UTF-8. It has no
    /// NUL.
    pub path: Vec<u8>,
    /// The type, with what belongs to it.
    pub kind: TarEntryKind,
    /// The permission bits, with set-user-ID, set-group-ID and sticky.
    pub mode: u32,
    /// The time of the last modification.
    pub mtime: Mtime,
}

/// The type of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TarEntryKind {
    /// A regular file, with its size in bytes.
    File(u64),
    /// A directory.
    Directory,
    /// A symlink, with its target.
    Symlink(Vec<u8>),
    /// A hard link, with the path of the other name.
    HardLink(Vec<u8>),
    /// A character or block device.
    Device,
    /// A named pipe.
    Pipe,
}

impl<R: BufRead> TarEntries<R> {
    /// Starts at the first header of `stream`. Its errors count as damage, unless they come from
    /// [`UnpackError::into_io`].
    pub const fn new(stream: R) -> Self {
        Self { stream, path: Vec::new(), content_bytes: 0, padding_bytes: 0 }
    }

    /// Skips the rest of the current entry and reads the next header. After the last entry it reads
    /// the stream to its end, so that a decompressor verifies its checksum, and returns `None`.
    ///
    /// # Errors
    /// If the stream is damaged or unreadable, or the entry is sparse or of an unknown type.
    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, UnpackError> {
        self.copy_content(&mut io::sink())?;
        let mut padding = self.stream.by_ref().take(std::mem::take(&mut self.padding_bytes));
        io::copy(&mut padding, &mut io::sink()).map_err(UnpackError::from_reader)?;
        let Some(header) = next_header(&mut self.stream, &self.path, Dialect::Go)? else {
            return Ok(None);
        };
        let kind = match header.kind {
            TypeFlag::File => {
                self.content_bytes = header.size_bytes;
                self.padding_bytes = header.size_bytes.wrapping_neg() % BLOCK_BYTES as u64;
                TarEntryKind::File(header.size_bytes)
            }
            TypeFlag::Directory => TarEntryKind::Directory,
            TypeFlag::Symlink => TarEntryKind::Symlink(header.target),
            TypeFlag::HardLink => TarEntryKind::HardLink(header.target),
            TypeFlag::Device => TarEntryKind::Device,
            TypeFlag::Pipe => TarEntryKind::Pipe,
            TypeFlag::Unsupported(what) => return Err(bad_entry(&header.path, what)),
            TypeFlag::GnuLongPath
            | TypeFlag::GnuLongTarget
            | TypeFlag::PaxRecords
            | TypeFlag::GlobalPaxRecords
            | TypeFlag::VolumeLabel => unreachable!("`next_header` handles metadata headers"),
        };
        self.path.clone_from(&header.path);
        Ok(Some(TarEntry { path: header.path, kind, mode: header.mode, mtime: header.mtime }))
    }

    /// Writes the content of the current entry to `to`, straight from the stream's buffer.
    ///
    /// # Errors
    /// If the stream is damaged or unreadable; [`UnpackError::Sink`] if `to` fails.
    pub fn copy_content(&mut self, to: &mut impl Write) -> Result<(), UnpackError> {
        while self.content_bytes > 0 {
            let buffer = match self.stream.fill_buf() {
                Ok([]) => Err(UnpackError::damaged("it is truncated")),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                buffer => buffer.map_err(UnpackError::from_reader),
            };
            let buffer = buffer.map_err(|error| within_entry(error, &self.path))?;
            let count = self.content_bytes.min(buffer.len() as u64) as usize;
            to.write_all(&buffer[..count]).map_err(UnpackError::Sink)?;
            self.stream.consume(count);
            self.content_bytes -= count as u64;
        }
        Ok(())
    }
}
