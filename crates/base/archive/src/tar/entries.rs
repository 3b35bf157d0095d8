//! Iterates over the raw entries of a tar stream. Paths are not checked, may repeat, and need no
//! parents.

use std::io::{self, BufRead, Read, Write};

use super::{
    BLOCK_BYTES, Dialect, damaged_at,
    header::{Header, Mtime, TypeFlag, field},
    is_end, pax,
    sparse::{Run, SparseMap},
};
use crate::error::{UnpackError, bad_entry};

/// Size limit of a GNU long name or a pax header. Extended attributes make the largest ones.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

/// Reads an uncompressed tar stream entry by entry. As a reader, it yields the content of the
/// current entry. Holds about 30 MiB at most, whatever the headers claim.
#[derive(Debug)]
pub struct TarEntries<R> {
    stream: R,
    dialect: Dialect,
    /// The path of the current entry, for errors.
    path: Vec<u8>,
    /// The unread part of the current entry, with the next run last. No run is empty.
    runs: Vec<Run>,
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
    /// How much of a sparse file's size is holes. They read as zeros but take no room in the
    /// stream, so a limit on the stream must count them too.
    pub hole_bytes: u64,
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

/// Extension headers that apply to the next entry.
#[derive(Default)]
struct Extensions {
    pax: pax::Records,
    gnu_path: Option<Vec<u8>>,
    gnu_target: Option<Vec<u8>>,
}

impl<R: BufRead> TarEntries<R> {
    /// Starts at the first header of `stream`, which is read like a container runtime reads a
    /// layer. Its errors count as damage, unless they come from [`UnpackError::into_io`].
    pub const fn new(stream: R) -> Self {
        Self::of_dialect(stream, Dialect::Go)
    }

    pub(super) const fn of_dialect(stream: R, dialect: Dialect) -> Self {
        Self { stream, dialect, path: Vec::new(), runs: Vec::new(), padding_bytes: 0 }
    }

    /// Skips the rest of the current entry and reads the next header. After the last entry it reads
    /// the stream to its end, so that a decompressor verifies its checksum, and returns `None`.
    ///
    /// # Errors
    /// If the stream is damaged or unreadable, or the entry is of an unknown type.
    pub fn next_entry(&mut self) -> Result<Option<TarEntry>, UnpackError> {
        self.runs.retain(|run| !run.is_hole);
        self.copy_content(&mut io::sink())?;
        let padding_bytes = std::mem::take(&mut self.padding_bytes);
        if self.skip(padding_bytes)? < padding_bytes && self.dialect != Dialect::Go {
            return Err(damaged_at(truncated(), "within", &self.path));
        }
        let next = self.next_header().map_err(|error| damaged_at(error, "after", &self.path))?;
        let Some((header, sparse)) = next else { return Ok(None) };
        let Header { kind, path, target, size_bytes, mode, mtime } = header;
        self.path.clone_from(&path);
        let kind = match kind {
            TypeFlag::File => TarEntryKind::File(self.start_content(size_bytes, sparse)?),
            TypeFlag::Unsupported(what) => return Err(bad_entry(&path, what)),
            _ if sparse.is_some() || (size_bytes > 0 && self.dialect != Dialect::Go) => {
                return Err(bad_entry(&path, "has content but is not a regular file"));
            }
            TypeFlag::Directory => TarEntryKind::Directory,
            TypeFlag::Symlink => TarEntryKind::Symlink(target),
            TypeFlag::HardLink => TarEntryKind::HardLink(target),
            TypeFlag::Device => TarEntryKind::Device,
            TypeFlag::Pipe => TarEntryKind::Pipe,
            _ => unreachable!("`next_header` handles the other types"),
        };
        let hole_bytes = self.runs.iter().filter(|run| run.is_hole).map(|run| run.bytes).sum();
        Ok(Some(TarEntry { path, kind, mode, mtime, hole_bytes }))
    }

    /// Writes the content of the current entry to `to`, straight from the stream's buffer.
    ///
    /// # Errors
    /// If the stream is damaged or unreadable; [`UnpackError::Sink`] if `to` fails.
    pub fn copy_content(&mut self, to: &mut impl Write) -> Result<(), UnpackError> {
        while let Some(Run { is_hole, mut bytes }) = self.runs.pop() {
            if is_hole {
                io::copy(&mut io::repeat(0).take(bytes), to).map_err(UnpackError::Sink)?;
                continue;
            }
            while bytes > 0 {
                let buffer = match self.stream.fill_buf() {
                    Ok([]) => Err(truncated()),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    buffer => buffer.map_err(UnpackError::from_reader),
                };
                let buffer = buffer.map_err(|error| damaged_at(error, "within", &self.path))?;
                let count = bytes.min(buffer.len() as u64) as usize;
                to.write_all(&buffer[..count]).map_err(UnpackError::Sink)?;
                self.stream.consume(count);
                bytes -= count as u64;
            }
        }
        Ok(())
    }

    /// Prepares to read a file of which the stream holds `stored_bytes`. Returns the file's size.
    fn start_content(
        &mut self,
        stored_bytes: u64,
        sparse: Option<SparseMap>,
    ) -> Result<u64, UnpackError> {
        self.padding_bytes = stored_bytes.wrapping_neg() % BLOCK_BYTES as u64;
        self.runs = match sparse {
            None => vec![Run { is_hole: false, bytes: stored_bytes }],
            Some(map) => map.into_runs(&mut self.stream, stored_bytes).map_err(|error| {
                damaged_at(UnpackError::from_reader(error), "within", &self.path)
            })?,
        };
        self.runs.retain(|run| run.bytes > 0);
        self.runs.reverse();
        Ok(self.runs.iter().map(|run| run.bytes).sum())
    }

    /// Reads the header of the next entry, with its extensions applied.
    fn next_header(&mut self) -> Result<Option<(Header, Option<SparseMap>)>, UnpackError> {
        let mut extensions = Extensions::default();
        let mut may_end = match self.dialect {
            Dialect::Strict => false,
            Dialect::OpenEnded => !self.path.is_empty(),
            Dialect::Go => true,
        };
        while let Some(block) = self.read_block(may_end)? {
            may_end = self.dialect == Dialect::Go;
            let mut header = Header::parse(&block).map_err(|what| {
                let is_first = self.path.is_empty();
                if is_first { UnpackError::Format(what) } else { UnpackError::damaged(what) }
            })?;
            let refuse = |what| bad_entry(&header.path, what);
            match header.kind {
                TypeFlag::GnuLongPath => extensions.gnu_path = Some(self.read_name(&header)?),
                TypeFlag::GnuLongTarget => extensions.gnu_target = Some(self.read_name(&header)?),
                TypeFlag::PaxRecords => {
                    extensions.pax.read(&self.read_extension(&header)?).map_err(refuse)?;
                }
                TypeFlag::GlobalPaxRecords => {
                    let mut records = pax::Records::default();
                    records.read(&self.read_extension(&header)?).map_err(refuse)?;
                    if self.dialect != Dialect::Go && records.changes_layout() {
                        return Err(refuse("sets a path, link target or size for all entries"));
                    }
                }
                TypeFlag::VolumeLabel => drop(self.read_extension(&header)?),
                TypeFlag::GnuSparse => {
                    let map = SparseMap::read_gnu(&block, &mut self.stream);
                    let map = map.map_err(UnpackError::from_reader)?;
                    if extensions.pax.sparse.replace(map).is_some() {
                        return Err(refuse("is a sparse file with two maps"));
                    }
                    header.kind = TypeFlag::File;
                    return Ok(Some(extensions.apply(header)));
                }
                _ => return Ok(Some(extensions.apply(header))),
            }
        }
        if !extensions.is_empty() {
            return Err(UnpackError::damaged("it ends before an entry that was announced"));
        }
        self.skip(u64::MAX)?;
        Ok(None)
    }

    /// `None` for an end block, and for the end of the stream if it `may_end` here.
    fn read_block(&mut self, may_end: bool) -> Result<Option<[u8; BLOCK_BYTES]>, UnpackError> {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let read = self.stream.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block);
        if read.map_err(UnpackError::from_reader)? == 0 && may_end {
            return Ok(None);
        }
        let block = block.try_into().map_err(|_| truncated())?;
        Ok(Some(block).filter(|block| !is_end(block)))
    }

    fn read_extension(&mut self, header: &Header) -> Result<Vec<u8>, UnpackError> {
        if header.size_bytes > MAX_EXTENSION_BYTES {
            let what = format!("{MAX_EXTENSION_BYTES} bytes in the header of one entry");
            return Err(UnpackError::LimitExceeded(what));
        }
        let size_bytes = header.size_bytes as usize;
        let mut bytes = vec![0; size_bytes.next_multiple_of(BLOCK_BYTES)];
        self.stream.read_exact(&mut bytes).map_err(UnpackError::from_reader)?;
        bytes.truncate(size_bytes);
        Ok(bytes)
    }

    /// Reads a GNU long name, which ends at the first NUL.
    fn read_name(&mut self, header: &Header) -> Result<Vec<u8>, UnpackError> {
        Ok(field(&self.read_extension(header)?).to_vec())
    }

    /// Skips up to `bytes`, and returns how many there were.
    fn skip(&mut self, bytes: u64) -> Result<u64, UnpackError> {
        let skipped = io::copy(&mut self.stream.by_ref().take(bytes), &mut io::sink());
        skipped.map_err(UnpackError::from_reader)
    }
}

impl<R: Read> Read for TarEntries<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(run) = self.runs.last_mut().filter(|_| !buffer.is_empty()) else { return Ok(0) };
        let wanted = run.bytes.min(buffer.len() as u64) as usize;
        let source: &mut dyn Read = if run.is_hole { &mut io::repeat(0) } else { &mut self.stream };
        let count = source.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(truncated().into_io());
        }
        run.bytes -= count as u64;
        self.runs.pop_if(|run| run.bytes == 0);
        Ok(count)
    }
}

impl Extensions {
    fn is_empty(&self) -> bool {
        !self.pax.changes_layout() && self.gnu_path.is_none() && self.gnu_target.is_none()
    }

    fn apply(mut self, header: Header) -> (Header, Option<SparseMap>) {
        let sparse_path = self.pax.sparse.as_mut().and_then(|map| map.path.take());
        let path = sparse_path.or(self.pax.path).or(self.gnu_path).unwrap_or(header.path);
        let header = Header {
            // Before POSIX, a directory was a file whose name ends with a slash.
            kind: match header.kind {
                TypeFlag::File if path.ends_with(b"/") => TypeFlag::Directory,
                kind => kind,
            },
            path,
            target: self.pax.target.or(self.gnu_target).unwrap_or(header.target),
            size_bytes: self.pax.size_bytes.unwrap_or(header.size_bytes),
            mode: header.mode,
            mtime: self.pax.mtime.unwrap_or(header.mtime),
        };
        (header, self.pax.sparse)
    }
}

fn truncated() -> UnpackError {
    UnpackError::damaged("it is truncated")
}
