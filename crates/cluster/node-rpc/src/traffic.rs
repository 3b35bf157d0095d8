//! Counts the bytes of the connections that this node opens to others, by whether they cross zones.
//! Clouds charge for the traffic between zones.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bbb_membership::{ClusterView, MemberId};
use tokio::sync::watch;

/// Bytes in both directions, with TLS. Only the node that opened a connection counts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZoneBytes {
    /// With nodes of the same zone, and those that are no members yet.
    pub same: u64,
    /// With members of other zones.
    pub other: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Tells each peer's zone. Until it is set, all bytes count as within this zone.
    pub(crate) view: OnceLock<watch::Receiver<Arc<ClusterView>>>,
    same: AtomicU64,
    other: AtomicU64,
}

impl Traffic {
    pub(crate) fn add(&self, peer: &MemberId, bytes: usize) {
        let is_cross_zone =
            self.view.get().is_some_and(|view| view.borrow().is_in_other_zone(peer));
        if is_cross_zone { &self.other } else { &self.same }.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn bytes(&self) -> ZoneBytes {
        ZoneBytes { same: self.same.load(Relaxed), other: self.other.load(Relaxed) }
    }
}
