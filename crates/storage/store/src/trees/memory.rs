//! The memory budget that the trees of all instances share.
//!
//! A reader reserves more memory as it discovers more of its tree. To prevent deadlock, only the
//! holder of the wait lock may wait while it holds memory. Other readers release theirs, queue for
//! the lock and start again.

use std::{sync::Arc, time::Duration};

use bbb_sync::Budget;
use bytes::Bytes;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::timeout,
};

use crate::{Error, Result};

/// How long a reader waits for the lock or for memory before failing with `Error::Full`.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The memory that all trees share.
#[derive(Debug)]
pub(super) struct TreeMemory {
    pub(super) budget: Budget,
    /// The limit for reading one tree.
    per_tree_bytes: u64,
    wait_lock: Arc<Mutex<()>>,
}

/// The right to wait for memory while holding some.
pub(super) type WaitLock = OwnedMutexGuard<()>;

/// Reserved memory, released on drop.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    bytes: u64,
    reserved: bbb_sync::Reservation,
}

impl TreeMemory {
    /// A budget of `bytes`, of which reading one tree may use `per_tree_bytes`.
    pub(super) fn new(bytes: u64, per_tree_bytes: u64) -> Self {
        let budget = Budget::new(bytes);
        let per_tree_bytes = per_tree_bytes.min(budget.total_bytes());
        Self { budget, per_tree_bytes, wait_lock: Arc::default() }
    }

    /// The limit for reading one tree.
    pub(super) fn per_tree_bytes(&self) -> u64 {
        self.per_tree_bytes
    }

    /// Acquires the wait lock.
    ///
    /// # Errors
    /// [`Error::Full`] on timeout.
    pub(super) async fn wait_lock(&self) -> Result<WaitLock> {
        timeout(MAX_WAIT, Arc::clone(&self.wait_lock).lock_owned()).await.map_err(|_| self.busy(0))
    }

    fn busy(&self, size_bytes: u64) -> Error {
        let what = format!(
            "other directory trees occupy all {} bytes set aside for trees; retry, or raise --memory",
            self.budget.total_bytes()
        );
        Error::Full { size_bytes, what }
    }
}

impl Reservation {
    /// Reserves `bytes` more without waiting. Returns false if they are not free.
    ///
    /// # Errors
    /// [`Error::Full`] if the reservation would exceed the per-tree limit.
    pub(super) fn grow(&mut self, memory: &TreeMemory, bytes: u64) -> Result<bool> {
        self.check_limit(memory, bytes)?;
        Ok(memory.budget.try_reserve(bytes).map(|more| self.add(more, bytes)).is_some())
    }

    /// Waits to reserve `bytes` more. A caller that already holds memory must hold the wait lock.
    ///
    /// # Errors
    /// [`Error::Full`] if the reservation would exceed the per-tree limit, or on timeout.
    pub(super) async fn wait(&mut self, memory: &TreeMemory, bytes: u64) -> Result<()> {
        self.check_limit(memory, bytes)?;
        let more = timeout(MAX_WAIT, memory.budget.reserve(bytes)).await;
        self.add(more.map_err(|_| memory.busy(bytes))?, bytes);
        Ok(())
    }

    /// Moves up to `bytes` into a separate reservation.
    pub(super) fn split(&mut self, bytes: u64) -> Self {
        self.bytes = self.bytes.saturating_sub(bytes);
        Self { bytes, reserved: self.reserved.split(bytes) }
    }

    /// Keeps the reservation until the last clone of `bytes` is dropped.
    pub(super) fn holding(self, bytes: Bytes) -> Bytes {
        self.reserved.holding(bytes)
    }

    fn check_limit(&self, memory: &TreeMemory, bytes: u64) -> Result<()> {
        let size_bytes = self.bytes.saturating_add(bytes);
        if size_bytes > memory.per_tree_bytes {
            let most = memory.per_tree_bytes;
            let what = format!(
                "the directory tree needs more than {most} bytes of memory; raise --memory"
            );
            return Err(Error::Full { size_bytes, what });
        }
        Ok(())
    }

    fn add(&mut self, more: bbb_sync::Reservation, bytes: u64) {
        self.reserved.merge(more);
        self.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reserved_memory_is_unavailable_until_released() {
        let memory = TreeMemory::new(10 << 10, 10 << 10);
        let mut one = Reservation::default();
        let mut other = Reservation::default();
        assert!(one.grow(&memory, 100).unwrap());
        assert!(one.grow(&memory, 6 << 10).unwrap());
        assert!(!other.grow(&memory, 5 << 10).unwrap());
        let late = other.wait(&memory, 5 << 10).await;
        assert_matches!(late, Err(Error::Full { .. }));
        tokio::join!(async { other.wait(&memory, 5 << 10).await.unwrap() }, async { drop(one) });
        let too_much = Reservation::default().grow(&memory, u64::MAX);
        assert_matches!(too_much, Err(Error::Full { .. }));
    }

    #[test]
    fn split_reservation_is_released_independently() {
        // The budget rounds reservations up, so 1000 bytes take 1 KiB of it and 2000 take 2 KiB.
        let memory = TreeMemory::new(4 << 10, 3 << 10);
        let mut reservation = Reservation::default();
        assert!(
            reservation.grow(&memory, 1000).unwrap() && reservation.grow(&memory, 2000).unwrap()
        );
        let part = reservation.split(2000);
        assert!(reservation.grow(&memory, 1000).unwrap(), "the part no longer counts");
        assert!(!Reservation::default().grow(&memory, 1).unwrap());
        drop(reservation);
        assert!(Reservation::default().grow(&memory, 2 << 10).unwrap());
        assert!(!Reservation::default().grow(&memory, 3 << 10).unwrap());
        drop(part);
        assert_eq!(memory.budget.free_bytes(), 4 << 10);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_lock_is_exclusive() {
        let memory = TreeMemory::new(1 << 10, 1 << 10);
        let _wait_lock = memory.wait_lock().await.unwrap();
        assert_matches!(memory.wait_lock().await, Err(Error::Full { .. }));
    }
}
