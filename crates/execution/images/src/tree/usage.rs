//! Counts the disk space, entries and decompressed bytes of an image while it is unpacked. Its
//! limits stop decompression bombs, and space is reserved before it is written.

use std::io;

use bbb_archive::UnpackError;

use super::TreeError;

/// The unit in which files take space.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// ext4 keeps a shorter symlink target in the inode.
const INLINE_SYMLINK_BYTES: u64 = 60;
/// The estimated space of a name and its inode.
const ENTRY_BYTES: u64 = 256;

/// The layers may be this many times larger than the tree, because they replace and remove each
/// other's files.
const STREAM_FACTOR: u64 = 4;

/// Allowed in the layers for each entry's headers and padding.
const HEADER_BYTES: u64 = 2048;

/// Limits on a [`FlatTree`](super::FlatTree).
#[derive(Clone, Copy, Debug)]
pub struct TreeLimits {
    /// The space on the disk, at any time.
    pub bytes: u64,
    /// The entries of all layers together, with the parents that they omit. Each takes up to 80
    /// bytes of memory.
    pub entries: u64,
}

pub(super) struct Usage {
    limits: TreeLimits,
    reserve: Box<dyn FnMut(u64) -> io::Result<u64> + Send>,
    reserved_bytes: u64,
    bytes: u64,
    entries: u64,
    /// The decompressed size of the layers so far, with the holes of sparse files.
    stream_bytes: u64,
}

/// The limit on the decompressed size of all layers, and how much of it earlier layers used.
#[derive(Clone, Copy)]
pub(super) struct StreamLimit {
    used_bytes: u64,
    max_bytes: u64,
}

impl StreamLimit {
    /// Fails unless there is room for `bytes` more.
    pub(super) fn check(self, bytes: u64) -> Result<(), UnpackError> {
        if self.used_bytes.saturating_add(bytes) > self.max_bytes {
            let what = format!("{} bytes in its decompressed layers", self.max_bytes);
            return Err(UnpackError::LimitExceeded(what));
        }
        Ok(())
    }
}

impl Usage {
    pub(super) fn new(
        limits: TreeLimits,
        reserve: Box<dyn FnMut(u64) -> io::Result<u64> + Send>,
    ) -> Self {
        Self { limits, reserve, reserved_bytes: 0, bytes: BLOCK_BYTES, entries: 0, stream_bytes: 0 }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts a name and its content. Call it before writing them.
    pub(super) fn add(&mut self, content_bytes: u64) -> Result<(), TreeError> {
        self.bytes = self.bytes.saturating_add(charge(content_bytes));
        if self.bytes > self.limits.bytes {
            return Err(TreeError::TooManyBytes(self.bytes));
        }
        if self.bytes > self.reserved_bytes {
            self.reserved_bytes = (self.reserve)(self.bytes)?;
        }
        Ok(())
    }

    /// Reverses [`Self::add`].
    pub(super) const fn subtract(&mut self, content_bytes: u64) {
        self.bytes = self.bytes.saturating_sub(charge(content_bytes));
    }

    pub(super) fn count_entry(&mut self) -> Result<(), TreeError> {
        self.entries += 1;
        if self.entries > self.limits.entries {
            let limit = self.limits.entries;
            return Err(TreeError::LimitExceeded(format!("{limit} entries in its layers")));
        }
        Ok(())
    }

    pub(super) fn count_stream(&mut self, bytes: u64) -> Result<(), UnpackError> {
        self.stream_limit().check(bytes)?;
        self.stream_bytes = self.stream_bytes.saturating_add(bytes);
        Ok(())
    }

    pub(super) const fn stream_limit(&self) -> StreamLimit {
        let content_bytes = self.limits.bytes.saturating_mul(STREAM_FACTOR);
        let header_bytes = self.limits.entries.saturating_mul(HEADER_BYTES);
        let max_bytes = content_bytes.saturating_add(header_bytes);
        StreamLimit { used_bytes: self.stream_bytes, max_bytes }
    }
}

/// The content of a symlink, for counting. File systems keep a short target in the inode.
pub(super) const fn symlink_bytes(target_bytes: u64) -> u64 {
    if target_bytes < INLINE_SYMLINK_BYTES { 0 } else { target_bytes }
}

const fn charge(content_bytes: u64) -> u64 {
    content_bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES).saturating_add(ENTRY_BYTES)
}
