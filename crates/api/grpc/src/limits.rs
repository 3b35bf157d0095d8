//! Limits on messages, and the memory budgets of calls. `docs/limits.md` lists the limits for users.

use std::time::Duration;

pub use bbb_sync::Reservation;
use tokio::time::timeout;
use tonic::Status;

use crate::{spool::SpoolSpace, status};

/// The maximum request message size in bytes: gRPC's default of 4 MiB, plus space for the fields
/// around a blob's data.
pub const MAX_MESSAGE_BYTES: usize = (4 << 20) + (64 << 10);

/// The largest reply whose size the server chooses, in bytes: the default limit of gRPC's libraries.
pub const MAX_REPLY_BYTES: usize = 4 << 20;

/// The announced limit on the total blob bytes of a batch. Each blob adds about 100 bytes of
/// overhead, so the margin to [`MAX_REPLY_BYTES`] allows 5,000 blobs.
pub const MAX_BATCH_BYTES: u64 = (4 << 20) - (512 << 10);

/// How many bytes of blobs a batch may really hold. recc, and Buck2 with `capabilities = false`, never read
/// [`MAX_BATCH_BYTES`] and fill batches to just below this.
pub const MAX_ACCEPTED_BATCH_BYTES: u64 = 4 << 20;

/// The largest `BatchUpdateBlobs` request, in bytes. Buck2 counts only the data of a batch, so the digests of tiny
/// blobs can make the message several times larger.
pub const MAX_BATCH_MESSAGE_BYTES: usize = 16 << 20;

/// Replies up to this size, in bytes, never wait for memory, so slow readers of large replies cannot delay them.
pub(crate) const SMALL_REPLY_BYTES: u64 = 64 << 10;

/// The largest message of the services that carry no data, in bytes.
pub const MAX_SMALL_MESSAGE_BYTES: usize = 64 << 10;

/// How long a request waits for memory before it fails with RESOURCE_EXHAUSTED.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Up to this many bytes count as the fixed overhead of a call and need no reservation.
const OVERHEAD_BYTES: u64 = 1 << 10;

/// A memory budget that requests share. Each reserves memory before reading, in FIFO order.
#[derive(Clone, Debug)]
pub struct Budget {
    memory: bbb_sync::Budget,
    /// Takes the data that would hold this memory at a slow client's pace.
    spools: SpoolSpace,
}

/// The RESOURCE_EXHAUSTED error for a call that cannot get memory.
pub(crate) fn memory_exhausted() -> Status {
    status::exhausted(
        "memory",
        "the node's memory for calls is used up: try again, or raise --memory",
    )
}

impl Budget {
    /// Creates a budget of `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self { memory: bbb_sync::Budget::new(bytes), spools: SpoolSpace::default() }
    }

    /// Lets the users of this budget move the data of slow clients to `spools`.
    pub(crate) fn with_spools(self, spools: &SpoolSpace) -> Self {
        Self { spools: spools.clone(), ..self }
    }

    /// Where the data of slow clients goes.
    pub(crate) fn spools(&self) -> &SpoolSpace {
        &self.spools
    }

    /// Waits for memory without a time limit, for a caller that meanwhile holds only a spool.
    pub(crate) async fn reserve_eventually(&self, bytes: u64) -> Reservation {
        self.memory.reserve(bytes).await
    }

    /// The size of the budget.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.memory.total_bytes()
    }

    /// Waits for memory and reserves it. A request larger than the budget takes the whole budget.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the wait times out.
    pub async fn reserve(&self, bytes: u64) -> Result<Reservation, Status> {
        if bytes <= OVERHEAD_BYTES {
            return Ok(Reservation::default());
        }
        timeout(MAX_WAIT, self.memory.reserve(bytes)).await.map_err(|_| memory_exhausted())
    }

    /// Reserves memory if that is possible without waiting.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        if bytes <= OVERHEAD_BYTES {
            return Some(Reservation::default());
        }
        self.memory.try_reserve(bytes)
    }

    /// Reserves memory that only makes a call faster, if half of the budget stays free.
    pub(crate) fn try_reserve_spare(&self, bytes: u64) -> Option<Reservation> {
        self.memory.try_reserve_spare(bytes)
    }

    /// As [`Budget::reserve`], but a small reply needs no reservation.
    pub(crate) async fn reserve_reply(&self, bytes: u64) -> Result<Reservation, Status> {
        if bytes <= SMALL_REPLY_BYTES {
            Ok(Reservation::default())
        } else {
            self.reserve(bytes).await
        }
    }

    /// As [`Budget::try_reserve`], but a small reply needs no reservation.
    pub(crate) fn try_reserve_reply(&self, bytes: u64) -> Option<Reservation> {
        if bytes <= SMALL_REPLY_BYTES {
            Some(Reservation::default())
        } else {
            self.try_reserve(bytes)
        }
    }

    /// How many bytes are free.
    pub fn free_bytes(&self) -> u64 {
        self.memory.free_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reservations_hold_memory_until_released() {
        let budget = Budget::new(10 << 10);
        let first = budget.reserve(8 << 10).await.unwrap();
        assert_eq!(budget.free_bytes(), 2 << 10);
        let refused = budget.reserve(4 << 10).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        drop(first);
        let mut shrunk = budget.reserve(9 << 10).await.unwrap();
        shrunk.shrink_to(3 << 10);
        shrunk.shrink_to(5 << 10);
        assert_eq!(budget.free_bytes(), 7 << 10);
        let mut held = shrunk.holding(vec![7; 3 << 10]);
        let part = held.split_off(1 << 10);
        drop(held);
        assert_eq!(budget.free_bytes(), 7 << 10);
        drop(part);
        assert!(budget.reserve(u64::MAX).await.is_ok());
        assert_eq!(budget.free_bytes(), 10 << 10);
    }
}
