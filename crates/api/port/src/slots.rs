//! Limits the number of connections, so that each has the memory for its smallest window. Used by
//! the acceptor.
//!
//! Some slots are reserved for other nodes, so that clients cannot cut a node off from its cluster.

use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::window::MIN_WINDOW_BYTES;

/// In a cluster, one slot in this many is reserved for other nodes.
const NODE_SLOT_DIVISOR: u64 = 4;

/// Who is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Client,
    Node,
}

/// A port's connection limit.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    client_limit: usize,
    /// All connection slots.
    slots: Arc<Semaphore>,
    /// The subset of slots that clients may use.
    client_slots: Arc<Semaphore>,
    spare_bytes: u64,
}

/// The slot of one connection, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    _total_permit: OwnedSemaphorePermit,
    _client_permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionSlots {
    /// Spends up to 3/4 of `bytes` on at most `max_connections`. There is always a slot for one
    /// client, and one node if `has_nodes`.
    pub(crate) fn new(bytes: u64, max_connections: u64, has_nodes: bool) -> Self {
        let slots = (bytes / 4 * 3 / MIN_WINDOW_BYTES).min(max_connections).max(1);
        let for_nodes = if has_nodes { slots.div_ceil(NODE_SLOT_DIVISOR) } else { 0 };
        let for_clients = (slots - for_nodes).max(1);
        let slots = for_clients + for_nodes;
        Self {
            client_limit: for_clients as usize,
            slots: Arc::new(Semaphore::new(slots as usize)),
            client_slots: Arc::new(Semaphore::new(for_clients as usize)),
            spare_bytes: bytes.saturating_sub(slots * MIN_WINDOW_BYTES),
        }
    }

    /// How many connections of clients are served at once.
    pub(crate) fn client_limit(&self) -> usize {
        self.client_limit
    }

    /// The memory that the slots leave for larger windows.
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes
    }

    /// Waits for a slot. `None` if a semaphore is closed.
    pub(crate) async fn open(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
        let client_permit = match caller_kind {
            CallerKind::Client => Some(Arc::clone(&self.client_slots).acquire_owned().await.ok()?),
            CallerKind::Node => None,
        };
        let total_permit = Arc::clone(&self.slots).acquire_owned().await.ok()?;
        Some(ConnectionPermit { _total_permit: total_permit, _client_permit: client_permit })
    }

    /// Returns a slot if one is free now.
    pub(crate) fn try_open(&self, caller_kind: CallerKind) -> Option<ConnectionPermit> {
        self.open(caller_kind).now_or_never().flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// As many slots as are given without waiting.
    fn open_all(slots: &ConnectionSlots, caller_kind: CallerKind) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| slots.try_open(caller_kind)).collect()
    }

    #[test]
    fn closing_a_connection_frees_its_slot() {
        let slots = ConnectionSlots::new(2 * MIN_WINDOW_BYTES, 4096, false);
        let first = open_all(&slots, CallerKind::Client);
        assert_eq!(first.len(), 1, "the next one waits");
        drop(first);
        assert_eq!(open_all(&slots, CallerKind::Client).len(), 1);
    }

    #[test]
    fn clients_leave_a_part_to_other_nodes() {
        for bytes in [1, 2 * MIN_WINDOW_BYTES, 1 << 20, 1 << 30] {
            let slots = ConnectionSlots::new(bytes, 4096, true);
            let clients = open_all(&slots, CallerKind::Client);
            let (clients, nodes) = (clients.len(), open_all(&slots, CallerKind::Node).len());
            assert!(nodes >= 1.max(clients / 4), "{bytes}: {clients} and {nodes}");
        }
    }

    proptest! {
        #[test]
        fn slots_and_spare_memory_add_up(bytes in 2 * MIN_WINDOW_BYTES..4 << 30, has_nodes: bool) {
            let slots = ConnectionSlots::new(bytes, 4096, has_nodes);
            let count = open_all(&slots, CallerKind::Node).len() as u64;
            prop_assert!((1..=4096).contains(&count));
            prop_assert_eq!(count * MIN_WINDOW_BYTES + slots.spare_bytes(), bytes);
        }
    }
}
