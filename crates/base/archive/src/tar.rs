//! Reads tar archives: v7, ustar (POSIX.1-1988), pax (POSIX.1-2001) and GNU.
//!
//! For [`unpack`], an archive without a final zero block is truncated. Data after that block is
//! ignored, but still read so that the decompressor verifies its checksum. Sparse files, devices
//! and multi-volume archives are rejected. [`entries`] is more lenient.

pub(super) mod entries;
pub(super) mod header;
mod pax;

use std::io::{self, Read};

use super::{
    error::{UnpackError, bad_entry},
    validator::TreeValidator,
};
use header::{Header, TypeFlag};

pub(super) use header::BLOCK_BYTES;

/// Size limit of a GNU long name or a pax header. Extended attributes make the largest ones.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

const OWNER_EXECUTES: u32 = 0o100;

/// Whether `start` is the first block of a tar archive, possibly an empty one.
pub(super) fn is_first_block(start: &[u8]) -> bool {
    start.first_chunk().is_some_and(|block| is_end(block) || Header::parse(block).is_ok())
}

fn is_end(block: &[u8; BLOCK_BYTES]) -> bool {
    block.iter().all(|byte| *byte == 0)
}

/// Extension headers that apply to the next entry.
#[derive(Default)]
struct Extensions {
    pax: pax::Records,
    gnu_path: Option<Vec<u8>>,
    gnu_target: Option<Vec<u8>>,
}

impl Extensions {
    fn is_empty(&self) -> bool {
        !self.pax.changes_layout() && self.gnu_path.is_none() && self.gnu_target.is_none()
    }

    fn apply(self, header: Header) -> Header {
        let path = self.pax.path.or(self.gnu_path).unwrap_or(header.path);
        Header {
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
        }
    }
}

/// How closely an archive must follow the standard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    /// Rejects what tools disagree on.
    Strict,
    /// Follows Go's `archive/tar`, which container runtimes use: the end blocks may be missing, and
    /// global pax records are ignored.
    Go,
}

/// Adds all entries to `validator`. Read errors are classified by [`UnpackError::from_reader`].
pub(super) fn unpack(
    mut archive: impl Read,
    validator: &mut TreeValidator<'_>,
) -> Result<(), UnpackError> {
    let mut previous_path = Vec::new();
    while let Some(header) = next_header(&mut archive, &previous_path, Dialect::Strict)? {
        entry(&mut archive, &header, validator)?;
        previous_path = header.path;
    }
    Ok(())
}

/// Reads the header of the next entry, with its extensions applied. After the last entry, reads the
/// archive to its end and returns `None`.
fn next_header(
    archive: &mut impl Read,
    previous_path: &[u8],
    dialect: Dialect,
) -> Result<Option<Header>, UnpackError> {
    let mut extensions = Extensions::default();
    loop {
        let block =
            read_block(archive, dialect).map_err(|error| after_entry(error, previous_path))?;
        if is_end(&block) {
            break;
        }
        let header = Header::parse(&block).map_err(|what| {
            if previous_path.is_empty() {
                UnpackError::Format(what)
            } else {
                after_entry(UnpackError::damaged(what), previous_path)
            }
        })?;
        match header.kind {
            TypeFlag::GnuLongPath => {
                extensions.gnu_path = Some(until_nul(read_extension(archive, &header)?));
            }
            TypeFlag::GnuLongTarget => {
                extensions.gnu_target = Some(until_nul(read_extension(archive, &header)?));
            }
            TypeFlag::PaxRecords => {
                let records = read_extension(archive, &header)?;
                extensions.pax.read(&records).map_err(|what| bad_entry(&header.path, what))?;
            }
            TypeFlag::GlobalPaxRecords => {
                let mut records = pax::Records::default();
                records
                    .read(&read_extension(archive, &header)?)
                    .map_err(|what| bad_entry(&header.path, what))?;
                if dialect == Dialect::Strict && records.changes_layout() {
                    return Err(bad_entry(
                        &header.path,
                        "sets a path, link target or size for all entries",
                    ));
                }
            }
            TypeFlag::VolumeLabel => skip(&mut Body::new(archive, header.size_bytes))?,
            _ => return Ok(Some(extensions.apply(header))),
        }
    }
    if !extensions.is_empty() {
        return Err(UnpackError::damaged("it ends before an entry that was announced"));
    }
    io::copy(archive, &mut io::sink()).map_err(UnpackError::from_reader)?;
    Ok(None)
}

/// Adds one entry to `validator`.
fn entry(
    archive: &mut impl Read,
    header: &Header,
    validator: &mut TreeValidator<'_>,
) -> Result<(), UnpackError> {
    let Header { path, target, .. } = header;
    if header.kind != TypeFlag::File && header.size_bytes > 0 {
        return Err(bad_entry(path, "has content but is not a regular file"));
    }
    match header.kind {
        TypeFlag::File => {
            let body = &mut Body::new(archive, header.size_bytes);
            let added = validator.file(path, header.mode & OWNER_EXECUTES != 0, body);
            added.and_then(|()| skip(body)).map_err(|error| within_entry(error, path))
        }
        TypeFlag::Directory => validator.directory(path),
        TypeFlag::Symlink => validator.symlink(path, target),
        TypeFlag::HardLink => validator.link(path, target),
        TypeFlag::Device => Err(bad_entry(path, "is a device")),
        TypeFlag::Pipe => Err(bad_entry(path, "is a named pipe")),
        TypeFlag::Unsupported(what) => Err(bad_entry(path, what)),
        // `next_header` handles these metadata headers.
        TypeFlag::GnuLongPath
        | TypeFlag::GnuLongTarget
        | TypeFlag::PaxRecords
        | TypeFlag::GlobalPaxRecords
        | TypeFlag::VolumeLabel => Ok(()),
    }
}

/// In Go's dialect, the end of the stream reads as an end block.
fn read_block(archive: &mut impl Read, dialect: Dialect) -> Result<[u8; BLOCK_BYTES], UnpackError> {
    let mut block = [0; BLOCK_BYTES];
    let mut rest = &mut block[..];
    while !rest.is_empty() {
        match archive.read(rest) {
            Ok(0) if dialect == Dialect::Go && rest.len() == BLOCK_BYTES => break,
            Ok(0) => return Err(UnpackError::damaged("it is truncated")),
            Ok(count) => rest = &mut rest[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(UnpackError::from_reader(error)),
        }
    }
    Ok(block)
}

fn read_extension(archive: &mut impl Read, header: &Header) -> Result<Vec<u8>, UnpackError> {
    if header.size_bytes > MAX_EXTENSION_BYTES {
        let what = format!("{MAX_EXTENSION_BYTES} bytes in the header of one entry");
        return Err(UnpackError::LimitExceeded(what));
    }
    let mut bytes = Vec::new();
    let body = &mut Body::new(archive, header.size_bytes);
    body.read_to_end(&mut bytes).map_err(UnpackError::from_reader)?;
    skip(body)?;
    Ok(bytes)
}

/// Truncates at the first NUL.
fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()));
    bytes
}

/// Skips the rest of a body and its padding.
fn skip<R: Read>(body: &mut Body<'_, R>) -> Result<(), UnpackError> {
    io::copy(body, &mut io::sink()).map_err(UnpackError::from_reader)?;
    let mut padding = [0; BLOCK_BYTES];
    let padding = &mut padding[..body.padding_bytes];
    body.archive.read_exact(padding).map_err(UnpackError::from_reader)
}

/// Reads an entry's content. A premature end of the archive is an error.
struct Body<'a, R> {
    archive: &'a mut R,
    remaining_bytes: u64,
    padding_bytes: usize,
}

impl<'a, R: Read> Body<'a, R> {
    fn new(archive: &'a mut R, size_bytes: u64) -> Self {
        let remainder = (size_bytes % BLOCK_BYTES as u64) as usize;
        let padding_bytes = if remainder == 0 { 0 } else { BLOCK_BYTES - remainder };
        Self { archive, remaining_bytes: size_bytes, padding_bytes }
    }
}

impl<R: Read> Read for Body<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining_bytes.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.archive.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(UnpackError::damaged("it is truncated").into_io());
        }
        self.remaining_bytes -= count as u64;
        Ok(count)
    }
}

/// Adds the previous entry's name to a `Damaged` error.
fn after_entry(error: UnpackError, previous_path: &[u8]) -> UnpackError {
    match error {
        UnpackError::Damaged(what) if !previous_path.is_empty() => {
            let previous_path = String::from_utf8_lossy(previous_path);
            UnpackError::Damaged(format!("after the entry {previous_path:?}: {what}"))
        }
        error => error,
    }
}

fn within_entry(error: UnpackError, name: &[u8]) -> UnpackError {
    match error {
        UnpackError::Damaged(what) => {
            let name = String::from_utf8_lossy(name);
            UnpackError::Damaged(format!("within the entry {name:?}: {what}"))
        }
        error => error,
    }
}
