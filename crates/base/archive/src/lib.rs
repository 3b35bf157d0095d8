//! Unpacks tar (plain, gzip, bzip2, zstd or xz) and zip archives into a [`Sink`]. The format is
//! detected from the content, not the file name.
//!
//! The sink always receives a valid tree: names are checked, parents come first, no path repeats,
//! no entry is below a symlink, and no symlink leaves the root, even through other symlinks.
//! Entries, bytes, depth and decoder memory are bounded. Ambiguous archives are rejected, and so
//! are truncated ones, unless a tar archive is cut exactly between two entries and no compression
//! shows it. ADR 23 says why the parsers are our own.
//!
//! For the layers of container images, [`decompress_tar`] and [`TarEntries`] offer the entries of a
//! tar stream as they are, without these checks.
//!
//! All functions block. The crate does not know where entries go, nor digests, stores or tasks.

mod error;
mod format;
mod limits;
mod links;
mod meter;
mod path;
mod sink;
mod source;
mod tar;
#[cfg(test)]
mod tests;
mod validator;
mod zip;

use std::io::{Read, SeekFrom};

pub use error::UnpackError;
pub use format::decompress_tar;
pub use limits::UnpackLimits;
pub use path::EntryPath;
pub use sink::Sink;
pub use source::Archive;
pub use tar::{
    entries::{TarEntries, TarEntry, TarEntryKind},
    header::Mtime,
};

use format::Format;
use meter::SizeLimiter;
use tar::Dialect;
use validator::TreeValidator;

/// Unpacks an archive into `sink`.
///
/// # Errors
/// See [`UnpackError`]. After an error, discard everything that the sink received.
pub fn unpack(
    mut archive: impl Archive,
    limits: &UnpackLimits,
    sink: &mut dyn Sink,
) -> Result<(), UnpackError> {
    let archive_bytes = archive.seek(SeekFrom::End(0)).map_err(UnpackError::Unreadable)?;
    let mut validator = TreeValidator::new(limits, sink);
    let limiter = SizeLimiter::new(limits, Some(archive_bytes));
    match Format::of(&mut archive)? {
        Format::Zip => zip::unpack(archive, archive_bytes, &limiter, &mut validator)?,
        format => {
            tar::unpack(format.reader(archive)?, Dialect::OpenEnded, &limiter, &mut validator)?;
        }
    }
    validator.finish()
}

/// Unpacks an uncompressed tar stream into `sink`. It must have its end blocks.
///
/// # Errors
/// As [`unpack`].
pub fn unpack_tar(
    stream: impl Read,
    limits: &UnpackLimits,
    sink: &mut dyn Sink,
) -> Result<(), UnpackError> {
    let limiter = SizeLimiter::new(limits, None);
    let mut validator = TreeValidator::new(limits, sink);
    tar::unpack(source::ArchiveReader(stream), Dialect::Strict, &limiter, &mut validator)?;
    validator.finish()
}
