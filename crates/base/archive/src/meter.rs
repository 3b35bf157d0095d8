//! Counts the bytes that the tar and zip readers unpack, and fails at the size or ratio limit.

use std::{
    cell::Cell,
    io::{self, Read},
};

use super::{error::UnpackError, limits::UnpackLimits};

/// Counts unpacked bytes across all readers of one archive.
pub(super) struct SizeLimiter {
    unpacked_bytes: Cell<u64>,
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
        Self { unpacked_bytes: Cell::new(0), max_bytes: by_ratio.min(limits.bytes), message }
    }

    /// Counts `bytes` against the limit.
    pub(super) fn count(&self, bytes: u64) -> Result<(), UnpackError> {
        self.unpacked_bytes.update(|unpacked| unpacked.saturating_add(bytes));
        if self.unpacked_bytes.get() > self.max_bytes {
            return Err(UnpackError::LimitExceeded(format!("{} {}", self.max_bytes, self.message)));
        }
        Ok(())
    }

    /// Wraps `reader` so that its output counts against the limit.
    pub(super) const fn bound<R>(&self, reader: R) -> LimitedReader<'_, R> {
        LimitedReader { reader, limiter: self }
    }
}

/// A counting reader. Its I/O errors wrap an [`UnpackError`].
pub(super) struct LimitedReader<'a, R> {
    reader: R,
    limiter: &'a SizeLimiter,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(buffer).map_err(UnpackError::from_reader);
        read.and_then(|count| self.limiter.count(count as u64).map(|()| count))
            .map_err(UnpackError::into_io)
    }
}
