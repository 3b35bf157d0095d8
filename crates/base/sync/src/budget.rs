//! A memory budget: a semaphore of bytes that bounds the memory of concurrent tasks. Callers choose
//! how long to wait and which error to return.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Reservations are rounded up to this unit. Units are counted in 32 bits, which allows 1 TiB.
const UNIT_BYTES: u64 = 256;

/// Bytes that tasks reserve before they allocate them. Clones share the budget.
///
/// A request for more than the whole budget gets the whole budget, so it runs alone instead of
/// never.
#[derive(Clone, Debug)]
pub struct Budget {
    free_units: Arc<Semaphore>,
    total_units: u32,
}

/// Reserved memory, released on drop. The default is empty.
#[derive(Debug, Default)]
pub struct Reservation(Option<OwnedSemaphorePermit>);

impl Budget {
    /// A budget of `bytes`.
    pub fn new(bytes: u64) -> Self {
        let total_units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { free_units: Arc::new(Semaphore::new(total_units as usize)), total_units }
    }

    /// Waits for `bytes`, first come first served. Tasks that wait while they hold a reservation of
    /// the same budget can deadlock.
    pub async fn reserve(&self, bytes: u64) -> Reservation {
        // The semaphore is never closed.
        Reservation(Arc::clone(&self.free_units).acquire_many_owned(self.units(bytes)).await.ok())
    }

    /// Reserves `bytes` if that is possible without waiting.
    pub fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let permit = Arc::clone(&self.free_units).try_acquire_many_owned(self.units(bytes)).ok()?;
        Some(Reservation(Some(permit)))
    }

    /// Reserves `bytes` for optional work, such as read-ahead, if half of the budget stays free.
    pub fn try_reserve_spare(&self, bytes: u64) -> Option<Reservation> {
        let needed_bytes = bytes.saturating_add(self.total_bytes() / 2);
        if self.free_bytes() < needed_bytes { None } else { self.try_reserve(bytes) }
    }

    /// The size of the budget.
    pub fn total_bytes(&self) -> u64 {
        u64::from(self.total_units) * UNIT_BYTES
    }

    /// The bytes that are not reserved.
    pub fn free_bytes(&self) -> u64 {
        self.free_units.available_permits() as u64 * UNIT_BYTES
    }

    fn units(&self, bytes: u64) -> u32 {
        bytes.div_ceil(UNIT_BYTES).min(u64::from(self.total_units)) as u32
    }
}

impl Reservation {
    /// Adds `other` to this reservation. Panics if they are from different budgets.
    pub fn merge(&mut self, other: Self) {
        match (&mut self.0, other.0) {
            (Some(own), Some(other)) => own.merge(other),
            (None, other) => self.0 = other,
            (Some(_), None) => {}
        }
    }

    /// Moves up to `bytes` into a separate reservation.
    pub fn split(&mut self, bytes: u64) -> Self {
        let units = usize::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(usize::MAX);
        Self(self.0.as_mut().and_then(|own| own.split(units.min(own.num_permits()))))
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        *self = self.split(bytes);
    }

    /// Shrinks the reservation to the size of `bytes`, and keeps it until their last clone is
    /// dropped.
    pub fn holding(mut self, bytes: impl Into<Bytes>) -> Bytes {
        let bytes = bytes.into();
        if self.0.is_none() {
            return bytes;
        }
        self.shrink_to(bytes.len() as u64);
        Bytes::from_owner(ReservedBytes { bytes, _memory: self })
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn oversized_request_runs_alone_and_is_not_overtaken() {
        let budget = Budget::new(4096);
        let half = budget.try_reserve_spare(2048).unwrap();
        assert!(budget.try_reserve_spare(1).is_none());
        let mut oversized = Box::pin(budget.reserve(u64::MAX));
        assert!((&mut oversized).now_or_never().is_none());
        assert!(budget.try_reserve(1).is_none());
        drop(half);
        let mut all = oversized.now_or_never().unwrap();
        assert_eq!(budget.free_bytes(), 0);
        all.shrink_to(1024);
        assert_eq!(budget.free_bytes(), 3072);
    }
}
