//! The memory budget for `ByteStream` uploads. While an upload streams into the store, it needs a
//! reservation for the store's write buffer and the zstd window.

use bbb_reapi::{BlobResource, Compressor};

use crate::{Budget, Reservation};

/// The bytes of an upload that a store buffers before writing.
const BUFFERED_BYTES: u64 = 1 << 20;

/// The largest window of common zstd encoders, in bytes.
const WINDOW_BYTES: u64 = 8 << 20;

/// A complete blob up to this size, in bytes, is stored without a reservation.
const SMALL_BLOB_BYTES: u64 = 64 << 10;

/// One of the two halves of the upload memory. They are separate, so that slow clients cannot delay
/// a fully received upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemoryPool {
    /// For uploads whose data still arrives.
    Streaming,
    /// For fully received uploads, which wait only for the store.
    Storing,
}

/// The memory that all uploads share.
#[derive(Clone, Debug)]
pub(crate) struct UploadMemory {
    streaming: Budget,
    storing: Budget,
}

/// Reserved memory of one [`MemoryPool`], released on drop.
pub(super) struct UploadReservation {
    pub(super) pool: MemoryPool,
    pub(super) _memory: Reservation,
}

/// The memory that an upload of `blob` needs while it feeds the store.
pub(super) fn working_bytes(blob: &BlobResource) -> u64 {
    let max_bytes = match blob.compressor {
        Compressor::Identity => BUFFERED_BYTES,
        Compressor::Zstd => BUFFERED_BYTES + WINDOW_BYTES,
    };
    max_bytes.min(blob.digest.size_bytes())
}

impl UploadMemory {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { streaming: Budget::new(bytes / 2), storing: Budget::new(bytes / 2) }
    }

    pub(super) fn budget(&self, pool: MemoryPool) -> &Budget {
        match pool {
            MemoryPool::Streaming => &self.streaming,
            MemoryPool::Storing => &self.storing,
        }
    }

    /// Reserves `bytes` of one pool if that is possible without waiting.
    pub(super) fn try_reserve(&self, pool: MemoryPool, bytes: u64) -> Option<UploadReservation> {
        self.budget(pool).try_reserve(bytes).map(|_memory| UploadReservation { pool, _memory })
    }

    /// As [`Self::try_reserve`], of either pool, for work that does not depend on a client's pace.
    pub(super) fn try_reserve_from_either_pool(&self, bytes: u64) -> Option<UploadReservation> {
        if bytes <= SMALL_BLOB_BYTES {
            return Some(UploadReservation {
                pool: MemoryPool::Storing,
                _memory: Reservation::default(),
            });
        }
        self.try_reserve(MemoryPool::Storing, bytes)
            .or_else(|| self.try_reserve(MemoryPool::Streaming, bytes))
    }
}
