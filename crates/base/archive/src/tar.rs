//! Tar archives: v7, ustar (POSIX.1-1988), pax (POSIX.1-2001) and GNU.
//!
//! An archive without a final zero block is truncated. Data after that block is ignored, but still
//! read so that the decompressor verifies its checksum. Sparse files, devices and multi-volume
//! archives are rejected.

mod header;
mod pax;

use std::io::{self, Read};

use super::{
    error::{UnpackError, bad_entry},
    layout::Layout,
};
use header::{Header, TypeFlag};

pub(super) use header::BLOCK_BYTES;

/// Size limit of a GNU long name or a pax header. Extended attributes make the largest ones.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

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
        self.pax == pax::Records::default() && self.gnu_path.is_none() && self.gnu_target.is_none()
    }
}

/// Adds all entries to `layout`. Read errors are classified by [`UnpackError::from_reader`].
pub(super) fn unpack(mut archive: impl Read, layout: &mut Layout<'_>) -> Result<(), UnpackError> {
    let mut extensions = Extensions::default();
    let mut previous_path = b"".to_vec();
    loop {
        let block = read_block(&mut archive).map_err(|error| after_entry(error, &previous_path))?;
        if is_end(&block) {
            break;
        }
        let header = Header::parse(&block).map_err(|what| {
            if previous_path.is_empty() {
                UnpackError::Format(what)
            } else {
                after_entry(UnpackError::damaged(what), &previous_path)
            }
        })?;
        match header.kind {
            TypeFlag::Path => {
                extensions.gnu_path = Some(until_nul(read_extension(&mut archive, &header)?));
            }
            TypeFlag::Target => {
                extensions.gnu_target = Some(until_nul(read_extension(&mut archive, &header)?));
            }
            TypeFlag::Records => {
                let records = read_extension(&mut archive, &header)?;
                extensions.pax.read(&records).map_err(|what| bad_entry(&header.path, what))?;
            }
            TypeFlag::GlobalRecords => {
                let mut records = pax::Records::default();
                records
                    .read(&read_extension(&mut archive, &header)?)
                    .map_err(|what| bad_entry(&header.path, what))?;
                if records != pax::Records::default() {
                    return Err(bad_entry(
                        &header.path,
                        "sets a path, link target or size for all entries",
                    ));
                }
            }
            TypeFlag::VolumeLabel => {
                skip(&mut Body::new(&mut archive, header.size_bytes))?;
            }
            _ => {
                previous_path =
                    entry(&mut archive, header, std::mem::take(&mut extensions), layout)?;
            }
        }
    }
    if !extensions.is_empty() {
        return Err(UnpackError::damaged("it ends before an entry that was announced"));
    }
    io::copy(&mut archive, &mut io::sink()).map_err(UnpackError::from_reader)?;
    Ok(())
}

/// Adds one entry to `layout` and returns its path.
fn entry(
    archive: &mut impl Read,
    header: Header,
    extensions: Extensions,
    layout: &mut Layout<'_>,
) -> Result<Vec<u8>, UnpackError> {
    let path = extensions.pax.path.or(extensions.gnu_path).unwrap_or(header.path);
    let target = extensions.pax.target.or(extensions.gnu_target).unwrap_or(header.target);
    let size_bytes = extensions.pax.size_bytes.unwrap_or(header.size_bytes);
    // Before POSIX, a directory was a file whose name ends with a slash.
    let kind = match header.kind {
        TypeFlag::File if path.ends_with(b"/") => TypeFlag::Directory,
        kind => kind,
    };
    if kind != TypeFlag::File && size_bytes > 0 {
        return Err(bad_entry(&path, "has content but is not a regular file"));
    }
    match kind {
        TypeFlag::File => {
            let body = &mut Body::new(archive, size_bytes);
            let added = layout.file(&path, header.executable, body);
            added.and_then(|()| skip(body)).map_err(|error| within_entry(error, &path))?;
        }
        TypeFlag::Directory => layout.directory(&path)?,
        TypeFlag::Symlink => layout.symlink(&path, &target)?,
        TypeFlag::Link => layout.link(&path, &target)?,
        TypeFlag::Refused(what) => return Err(bad_entry(&path, what)),
        // The caller handles these metadata headers.
        TypeFlag::Path
        | TypeFlag::Target
        | TypeFlag::Records
        | TypeFlag::GlobalRecords
        | TypeFlag::VolumeLabel => {}
    }
    Ok(path)
}

fn read_block(archive: &mut impl Read) -> Result<[u8; BLOCK_BYTES], UnpackError> {
    let mut block = [0; BLOCK_BYTES];
    archive.read_exact(&mut block).map_err(UnpackError::from_reader)?;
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
    left_bytes: u64,
    padding_bytes: usize,
}

impl<'a, R: Read> Body<'a, R> {
    fn new(archive: &'a mut R, size_bytes: u64) -> Self {
        let remainder = (size_bytes % BLOCK_BYTES as u64) as usize;
        let padding_bytes = if remainder == 0 { 0 } else { BLOCK_BYTES - remainder };
        Self { archive, left_bytes: size_bytes, padding_bytes }
    }
}

impl<R: Read> Read for Body<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.left_bytes.min(buffer.len() as u64) as usize;
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.archive.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(UnpackError::damaged("it is truncated").into_io());
        }
        self.left_bytes -= count as u64;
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
