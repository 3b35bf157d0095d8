//! The connection pool that all clients in this crate share: one lazily opened gRPC connection per
//! peer, with its circuit breakers.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
};

use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_sync::{Breaker, lock};
use rustls::pki_types::ServerName;
use tokio::sync::watch;

use crate::{
    PeerTimeouts,
    departures::on_departure,
    dial::{Dialer, PeerChannel, TlsDialer},
    traffic::{Traffic, ZoneBytes},
};

/// Maximum number of pooled connections. At the limit the pool is cleared.
const MAX_PEERS: usize = 4096;

/// The connections of this node to others.
pub struct Connections {
    dialer: Box<dyn Dialer>,
    timeouts: PeerTimeouts,
    peers: Mutex<HashMap<MemberId, Arc<Peer>>>,
    traffic: Arc<Traffic>,
}

/// Another node, and the connection to it.
pub struct Peer {
    pub(crate) id: MemberId,
    pub(crate) channel: PeerChannel,
    /// The breaker for calls that wait for an external server. Timeouts do not open it.
    pub(crate) connection: Arc<Breaker>,
    /// The breaker for all other calls to the node.
    pub(crate) node: Arc<Breaker>,
    /// An additional breaker for calls that may make the node access the bucket.
    pub(crate) bucket: Arc<Breaker>,
}

impl Connections {
    /// Creates an empty pool. `tls` provides mutual authentication and the ALPN protocol; peers
    /// must have certificates for `server_name`. Connection tasks run in `group`.
    pub fn new(
        tls: Arc<rustls::ClientConfig>,
        server_name: ServerName<'static>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        Self::with_bounds(tls, server_name, PeerTimeouts::default(), group)
    }

    /// Like [`Connections::new`], with custom timeouts.
    pub fn with_bounds(
        tls: Arc<rustls::ClientConfig>,
        server_name: ServerName<'static>,
        timeouts: PeerTimeouts,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let traffic = Arc::default();
        let dialer =
            TlsDialer { tls, server_name, traffic: Arc::clone(&traffic), group: group.clone() };
        Arc::new(Self { dialer: Box::new(dialer), timeouts, peers: Mutex::default(), traffic })
    }

    /// Creates an empty pool whose channels `dialer` opens.
    pub fn over(dialer: Box<dyn Dialer>, timeouts: PeerTimeouts) -> Arc<Self> {
        Arc::new(Self { dialer, timeouts, peers: Mutex::default(), traffic: Arc::default() })
    }

    /// The bytes that the connections have carried.
    pub fn zone_bytes(&self) -> ZoneBytes {
        self.traffic.bytes()
    }

    pub(crate) const fn timeouts(&self) -> PeerTimeouts {
        self.timeouts
    }

    /// Spawns a task in `group` that drops the connections to members that leave the view.
    pub fn follow(self: &Arc<Self>, view: watch::Receiver<Arc<ClusterView>>, group: &TaskGroup) {
        self.traffic.view.get_or_init(|| view.clone());
        let connections = Arc::clone(self);
        on_departure("connections", view, group, move |gone| connections.forget(gone));
    }

    /// Returns the handle for a node. It connects on first use.
    pub fn to(&self, id: &MemberId) -> Arc<Peer> {
        let mut peers = lock(&self.peers);
        if let Some(peer) = peers.get(id) {
            return Arc::clone(peer);
        }
        if peers.len() >= MAX_PEERS {
            peers.clear();
        }
        let peer = Arc::new(self.connect(id));
        peers.insert(id.clone(), Arc::clone(&peer));
        peer
    }

    /// Removes a node's connection from the pool. Calls in flight can still finish.
    pub fn forget(&self, id: &MemberId) {
        lock(&self.peers).remove(id);
    }

    /// Returns a handle with a connection of its own, outside the pool.
    pub(crate) fn connect(&self, id: &MemberId) -> Peer {
        let channel = self.dialer.dial(id, self.timeouts);
        let [connection, node, bucket] = Default::default();
        Peer { id: id.clone(), channel, connection, node, bucket }
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Peer").field(&self.id).finish()
    }
}
