//! The memory budgets from which calls reserve before they read a request or build a large reply.
//!
//! A budget also gives access to the [`SpoolSpace`], so that a call can buffer a slow client's data
//! on disk.

use std::time::Duration;

pub use bbb_sync::Reservation;
use tokio::time::timeout;
use tonic::Status;

use crate::{limits::SMALL_REPLY_BYTES, spool::SpoolSpace, status};

/// How long a request waits for memory before it fails with RESOURCE_EXHAUSTED.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Up to this many bytes count as the fixed overhead of a call and need no reservation.
const OVERHEAD_BYTES: u64 = 1 << 10;

/// A memory budget that requests share. Each reserves memory before reading, in FIFO order.
#[derive(Clone, Debug)]
pub struct Budget {
    memory: bbb_sync::Budget,
    /// Disk space for data that a slow client would otherwise keep in memory for long.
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

    /// The underlying budget, for protocols other than gRPC.
    pub(crate) fn memory(&self) -> bbb_sync::Budget {
        self.memory.clone()
    }

    /// The disk space for the data of slow clients.
    pub(crate) fn spools(&self) -> &SpoolSpace {
        &self.spools
    }

    /// Waits for memory without a time limit, for a caller that meanwhile holds only a spool.
    pub(crate) async fn reserve_without_timeout(&self, bytes: u64) -> Reservation {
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
        let mut bytes = shrunk.holding(vec![7; 3 << 10]);
        let part = bytes.split_off(1 << 10);
        drop(bytes);
        assert_eq!(budget.free_bytes(), 7 << 10);
        drop(part);
        assert!(budget.reserve(u64::MAX).await.is_ok());
        assert_eq!(budget.free_bytes(), 10 << 10);
    }
}
