//! Accounts for an action's folder in the store's size limit.

use std::sync::{Arc, Mutex};

use bbb_disk::{ExternalEntries, Reservation};
use bbb_store::Error as Storage;
use bbb_sync::lock;

/// The space reserved for an action's folder. Released when cleanup drops the last reference.
#[derive(Debug, Default)]
pub struct SpaceClaim {
    state: Mutex<ClaimState>,
    /// Held while the reservation grows, which may wait for an eviction.
    growing: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct ClaimState {
    reservation: Option<Reservation>,
    /// The command has ended, so later measurements are ignored.
    is_closed: bool,
}

impl SpaceClaim {
    /// Resizes the reservation to the measured `bytes`.
    ///
    /// # Errors
    /// [`Storage::Full`] if it cannot grow that far. The existing reservation remains.
    pub async fn reserve(
        &self,
        bytes: u64,
        external_entries: &Arc<dyn ExternalEntries>,
    ) -> Result<(), Storage> {
        let _growing = self.growing.lock().await;
        let more_bytes = {
            let mut state = lock(&self.state);
            if state.is_closed {
                return Ok(());
            }
            let reserved_bytes = state.reservation.as_ref().map_or(0, Reservation::bytes);
            if let Some(reservation) = &mut state.reservation {
                reservation.release(reserved_bytes.saturating_sub(bytes));
            }
            bytes.saturating_sub(reserved_bytes)
        };
        if more_bytes == 0 {
            return Ok(());
        }
        let more = external_entries.reserve(more_bytes).await?;
        let mut state = lock(&self.state);
        match &mut state.reservation {
            Some(reservation) => reservation.absorb(more),
            none => *none = Some(more),
        }
        Ok(())
    }

    /// Accepts measurements again when a command starts, possibly after another has ended in the
    /// same folder.
    pub(crate) fn open(&self) {
        lock(&self.state).is_closed = false;
    }

    /// Ignores further measurements, because the command has ended.
    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
    }

    /// Releases the space of a file that the store is about to count itself.
    pub(crate) fn hand_over(&self, bytes: u64) {
        if let Some(reservation) = &mut lock(&self.state).reservation {
            reservation.release(bytes);
        }
    }

    /// Releases all space of an action that has ended, also that of a measurement that is still
    /// being reserved.
    pub async fn release_all(&self) {
        let _growing = self.growing.lock().await;
        self.hand_over(u64::MAX);
    }
}
