//! The storage of a running node, as its clients, its worker and its peers reach it.
//! `startup/storage.rs` assembles it.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, OnceLock},
};

use axum::Router;
use bbb_membership::{ClusterView, MemberId};
use bbb_store::Stores;
use bbb_sync::lock;
use bbb_tiers::PendingEntries;
use tokio::sync::watch;

/// The stores, and how far the node has joined the cluster cache.
pub(crate) struct NodeStorage {
    /// What clients and the worker use.
    pub(crate) stores: Stores,
    /// The write-back queue, if the node has one.
    pub(crate) pending: Option<PendingEntries>,
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
    /// The services for peers. Set once the node has written the object by which they check that
    /// they share its bucket.
    pub(crate) services: OnceLock<Router>,
    /// The members to which this node has introduced itself.
    pub(crate) introduced: Mutex<BTreeSet<MemberId>>,
}

impl NodeStorage {
    /// The router for the calls of peers. `None` while the node is starting.
    pub(crate) fn services(&self) -> Option<Router> {
        self.services.get().cloned()
    }

    /// Whether this node and each member that it sees know whether the other has pending
    /// write-backs.
    pub(crate) fn has_met_all(&self) -> bool {
        let introduced = lock(&self.introduced);
        self.view.borrow().others().all(|member| introduced.contains(&member.id))
    }
}

impl fmt::Debug for NodeStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeStorage").finish_non_exhaustive()
    }
}
