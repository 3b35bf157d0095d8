//! The memory budget from which the bucket's reads and writes reserve their buffers.
//!
//! Small reads, ranges of big blobs, small writes and parts of big writes get a quarter each, so
//! that no kind waits for another. This matters most for ranges, which a slow client can hold for
//! long.
//!
//! A request for more than a share is granted the whole share, so no request is too large to ever
//! run.

use std::{io, time::Duration};

use bbb_store::{Error, Result};
use bbb_sync::Reservation;
use tokio::time;

/// The smallest reservation. It covers the overhead of a request.
const REQUEST_BYTES: u64 = 4 << 10;

/// The smallest budget that still allows concurrent transfers.
const MIN_BYTES: u64 = 32 << 20;

/// The four shares of the budget.
#[derive(Debug)]
pub struct BufferBudget {
    /// For objects that are read in one request.
    pub reads: BudgetShare,
    /// For range reads of big blobs.
    pub ranges: BudgetShare,
    /// For blobs that are written in one piece.
    pub writes: BudgetShare,
    /// For the chunks of big blobs that are written, and for repacking.
    pub parts: BudgetShare,
}

/// One share of the memory.
#[derive(Debug)]
pub struct BudgetShare {
    what: &'static str,
    memory: bbb_sync::Budget,
    max_wait: Duration,
}

impl BufferBudget {
    /// Splits `total_bytes` into shares. A reservation fails after waiting for `max_wait`.
    pub fn new(total_bytes: u64, max_wait: Duration) -> Self {
        let total_bytes = total_bytes.max(MIN_BYTES);
        Self {
            reads: BudgetShare::new("reading from the bucket", total_bytes / 4, max_wait),
            ranges: BudgetShare::new("reading ranges from the bucket", total_bytes / 4, max_wait),
            writes: BudgetShare::new("writing to the bucket", total_bytes / 4, max_wait),
            parts: BudgetShare::new("writing parts to the bucket", total_bytes / 4, max_wait),
        }
    }
}

impl BudgetShare {
    fn new(what: &'static str, bytes: u64, max_wait: Duration) -> Self {
        Self { what, memory: bbb_sync::Budget::new(bytes), max_wait }
    }

    /// The size of the share.
    pub fn bytes(&self) -> u64 {
        self.memory.total_bytes()
    }

    /// Reserves memory, first come first served.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the memory does not become free in time.
    pub async fn take(&self, bytes: u64) -> Result<Reservation> {
        let reserved = self.memory.reserve(bytes.max(REQUEST_BYTES));
        time::timeout(self.max_wait, reserved).await.map_err(|elapsed| {
            let why = io::Error::new(io::ErrorKind::TimedOut, elapsed);
            Error::unavailable(format!("waiting for memory for {}", self.what), why)
        })
    }

    /// Reserves memory for read-ahead, but only if half of the share stays free. Read-ahead for
    /// slow clients must not starve other readers.
    pub fn try_take_ahead(&self, bytes: u64) -> Option<Reservation> {
        self.memory.try_reserve_spare(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shares_are_independent_and_waiting_times_out() {
        let budget = BufferBudget::new(0, Duration::from_secs(50));
        assert_eq!(budget.ranges.bytes(), MIN_BYTES / 4);
        let all = budget.parts.take(u64::MAX).await.unwrap();
        assert!(budget.parts.try_take_ahead(1).is_none());
        let half = budget.ranges.try_take_ahead(MIN_BYTES / 8);
        assert!(half.is_some(), "another share is not touched");
        assert!(budget.ranges.try_take_ahead(1).is_none(), "half is left to those who need it");
        drop(budget.ranges.take(MIN_BYTES / 8).await.unwrap());
        let late = budget.parts.take(1).await;
        assert_matches!(late, Err(Error::Unavailable { .. }));
        drop(all);
        drop(budget.parts.take(u64::MAX).await.unwrap());
    }
}
