//! Assigns connection slots and HTTP/2 flow-control windows (RFC 9113, section 5.2) within a memory
//! bound. Used by the acceptor.
//!
//! Up to 3/4 of the memory provides [`MIN_WINDOW_BYTES`] per slot, which bounds the number of
//! connections. Each new connection also takes a fraction of the remaining memory, up to
//! [`MAX_WINDOW_BYTES`], until it closes. A few clients thus get windows large enough for fast
//! high-latency uploads, and thousands can still be served.
//!
//! Some slots are reserved for other nodes, so that clients cannot cut a node off from its cluster.

use std::sync::Arc;

use bbb_sync::{Budget, Reservation};
use futures::FutureExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The window that every connection has at least, in bytes. HTTP/2 allows no smaller initial
/// window.
pub(crate) const MIN_WINDOW_BYTES: u64 = 64 << 10;

/// The largest window of a connection, in bytes.
pub(crate) const MAX_WINDOW_BYTES: u64 = 16 << 20;

/// The largest window of one stream, in bytes. A connection with a small window gives its streams
/// less.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// A connection takes at most the spare memory divided by this.
const SPARE_DIVISOR: u64 = 4;

/// The unit in which memory is counted, in bytes.
const UNIT_BYTES: u64 = 1 << 10;

/// In a cluster, one slot in this many is reserved for other nodes.
const NODE_SLOT_DIVISOR: u64 = 4;

/// Who is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Client,
    Node,
}

/// A port's connection limit, and the memory that all flow-control windows share.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    client_limit: usize,
    /// All connection slots.
    slots: Arc<Semaphore>,
    /// The subset of slots that clients may use.
    client_slots: Arc<Semaphore>,
    spare_units: Arc<Semaphore>,
}

/// The slot and flow-control window of one connection, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    bytes: u32,
    _slot: Slot,
    _spare: Option<OwnedSemaphorePermit>,
}

/// The permits for one connection slot.
#[derive(Debug)]
struct Slot {
    _total_permit: OwnedSemaphorePermit,
    _client_permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionPermit {
    pub(crate) fn window_bytes(&self) -> u32 {
        self.bytes
    }
}

impl ConnectionSlots {
    /// Shares `bytes` among at most `max_connections`. There is always a slot for one client, and
    /// one node if `has_nodes`.
    pub(crate) fn new(bytes: u64, max_connections: u64, has_nodes: bool) -> Self {
        let slots = (bytes / 4 * 3 / MIN_WINDOW_BYTES).min(max_connections).max(1);
        let for_nodes = if has_nodes { slots.div_ceil(NODE_SLOT_DIVISOR) } else { 0 };
        let for_clients = (slots - for_nodes).max(1);
        let slots = for_clients + for_nodes;
        let spare = bytes.saturating_sub(slots * MIN_WINDOW_BYTES) / UNIT_BYTES;
        let spare = spare.min(Semaphore::MAX_PERMITS as u64);
        Self {
            client_limit: for_clients as usize,
            slots: Arc::new(Semaphore::new(slots as usize)),
            client_slots: Arc::new(Semaphore::new(for_clients as usize)),
            spare_units: Arc::new(Semaphore::new(spare as usize)),
        }
    }

    /// How many connections of clients are served at once.
    pub(crate) fn client_limit(&self) -> usize {
        self.client_limit
    }

    /// Waits for a slot and returns its window. `None` if a semaphore is closed.
    pub(crate) async fn open(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
        let client_permit = match caller_kind {
            CallerKind::Client => Some(Arc::clone(&self.client_slots).acquire_owned().await.ok()?),
            CallerKind::Node => None,
        };
        let total_permit = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        Some(self.window(Slot { _total_permit: total_permit, _client_permit: client_permit }))
    }

    /// Returns a window if a slot is free now.
    pub(crate) fn try_open(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
        self.open(caller_kind).now_or_never().flatten()
    }

    /// Sizes the window of a connection that has a slot.
    fn window(&self, slot: Slot) -> ConnectionPermit {
        let free_bytes = self.spare_units.available_permits() as u64 * UNIT_BYTES;
        let extra_units =
            (free_bytes / SPARE_DIVISOR).min(MAX_WINDOW_BYTES - MIN_WINDOW_BYTES) / UNIT_BYTES;
        // If another connection took the spare memory meanwhile, this one gets the minimum.
        let spare = match u32::try_from(extra_units) {
            Ok(0) | Err(_) => None,
            Ok(units) => Arc::clone(&self.spare_units).try_acquire_many_owned(units).ok(),
        };
        let spare_bytes = spare.as_ref().map_or(0, |spare| spare.num_permits() as u64 * UNIT_BYTES);
        // At most `MAX_WINDOW_BYTES`.
        let bytes = (MIN_WINDOW_BYTES + spare_bytes) as u32;
        ConnectionPermit { bytes, _slot: slot, _spare: spare }
    }
}

/// The window of each stream of a connection. It leaves a quarter of the connection's window to the
/// other streams, or one call that waits for memory would starve the call that holds it.
pub(crate) fn stream_window_bytes(connection_window_bytes: u32) -> u32 {
    STREAM_WINDOW_BYTES.min(connection_window_bytes / 4 * 3)
}

/// Bounds the unread data of one connection's calls that wait for memory. Every request has it as
/// an extension.
///
/// That data occupies the flow-control window. If it filled the window, calls that hold memory
/// could not receive data and would never release their memory. One call may always wait.
#[derive(Clone, Debug)]
pub struct WaitBudget(Budget);

/// Waiting calls may occupy their connection's window divided by this.
const WAITING_DIVISOR: u64 = 2;

/// A call that receives at most this many bytes may always wait.
const NEGLIGIBLE_BYTES: u64 = 1 << 10;

impl WaitBudget {
    /// The budget for a connection with this flow-control window.
    pub(crate) fn of_window(window_bytes: u64) -> Self {
        Self(Budget::new(window_bytes / WAITING_DIVISOR))
    }

    /// Admits a waiting call that may receive `bytes`, if the budget allows.
    pub fn admit(&self, bytes: u64) -> Option<Reservation> {
        if bytes <= NEGLIGIBLE_BYTES {
            return Some(Reservation::default());
        }
        self.0.try_reserve(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// As many windows as are given without waiting.
    fn open_all(windows: &ConnectionSlots) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| windows.try_open(CallerKind::Client)).collect()
    }

    fn sum(windows: &[ConnectionPermit]) -> u64 {
        windows.iter().map(|window| u64::from(window.window_bytes())).sum()
    }

    #[test]
    fn few_connections_have_the_largest_window_and_thousands_still_have_one() {
        let windows = ConnectionSlots::new(1 << 30, 4096, false);
        let open = open_all(&windows);
        assert_eq!(open.len(), 4096);
        assert!(
            open[..24].iter().all(|window| u64::from(window.window_bytes()) == MAX_WINDOW_BYTES)
        );
        assert!(open.iter().all(|window| u64::from(window.window_bytes()) >= MIN_WINDOW_BYTES));
        assert!(sum(&open) <= 1 << 30);
    }

    #[test]
    fn closing_a_connection_frees_its_slot() {
        let windows = ConnectionSlots::new(2 * MIN_WINDOW_BYTES, 4096, false);
        let first = open_all(&windows);
        assert_eq!(first.len(), 1, "the next one waits");
        drop(first);
        assert_eq!(open_all(&windows).len(), 1);
    }

    #[test]
    fn clients_leave_a_part_to_other_nodes() {
        for bytes in [1, 2 * MIN_WINDOW_BYTES, 1 << 20, 1 << 30] {
            let windows = ConnectionSlots::new(bytes, 4096, true);
            let clients = open_all(&windows).len();
            let open: Vec<_> = std::iter::from_fn(|| windows.try_open(CallerKind::Node)).collect();
            assert!(open.len() >= 1.max(clients / 4), "{bytes}: {clients} and {}", open.len());
        }
    }

    proptest! {
        #[test]
        fn windows_stay_within_their_memory(bytes in 2 * MIN_WINDOW_BYTES..4 << 30, has_nodes: bool, ends: Vec<prop::sample::Index>) {
            let windows = ConnectionSlots::new(bytes, 4096, has_nodes);
            let mut open = open_all(&windows);
            prop_assert!(!open.is_empty());
            prop_assert!(sum(&open) <= bytes);
            for end in ends {
                open.swap_remove(end.index(open.len()));
                open.extend(open_all(&windows));
                prop_assert!(sum(&open) <= bytes);
                prop_assert!(open.len() <= 4096);
            }
        }
    }
}
