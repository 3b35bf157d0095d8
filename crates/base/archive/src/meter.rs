//! Counts the bytes that the tar and zip readers unpack, and fails at the size or ratio limit.

use std::{
    cell::Cell,
    io::{self, Read},
    rc::Rc,
};

use super::{error::UnpackError, limits::UnpackLimits};

/// Counts unpacked bytes across all readers of one archive.
pub(super) struct SizeLimiter {
    unpacked_bytes: Rc<Cell<u64>>,
    max_bytes: u64,
    /// The end of the error message, which says which limit applied.
    message: &'static str,
}

impl SizeLimiter {
    /// The compression ratio is limited only if `archive_bytes` is known.
    pub(super) fn new(limits: &UnpackLimits, archive_bytes: Option<u64>) -> Self {
        let by_ratio = archive_bytes.map_or(u64::MAX, |archive_bytes| {
            archive_bytes.saturating_mul(limits.ratio).max(limits.ratio_exempt_bytes)
        });
        let message = if by_ratio < limits.bytes {
            "bytes when it is unpacked, which suggests a decompression bomb"
        } else {
            "bytes when it is unpacked"
        };
        Self { unpacked_bytes: Rc::default(), max_bytes: by_ratio.min(limits.bytes), message }
    }

    /// Wraps `reader` so that its output counts against the limit.
    pub(super) fn bound<R>(&self, reader: R) -> LimitedReader<R> {
        let Self { unpacked_bytes, max_bytes, message } = self;
        LimitedReader {
            reader,
            unpacked_bytes: Rc::clone(unpacked_bytes),
            max_bytes: *max_bytes,
            message,
        }
    }
}

/// A counting reader. Its I/O errors wrap an [`UnpackError`].
pub(super) struct LimitedReader<R> {
    reader: R,
    unpacked_bytes: Rc<Cell<u64>>,
    max_bytes: u64,
    message: &'static str,
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => error,
            _ => UnpackError::from_reader(error).into_io(),
        })?;
        let unpacked_bytes = self.unpacked_bytes.get().saturating_add(count as u64);
        self.unpacked_bytes.set(unpacked_bytes);
        if unpacked_bytes > self.max_bytes {
            let what = format!("{} {}", self.max_bytes, self.message);
            return Err(UnpackError::LimitExceeded(what).into_io());
        }
        Ok(count)
    }
}
