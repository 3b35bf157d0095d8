//! Cluster membership: combines UDP gossip and introductions (the handshake between nodes) into a
//! [`ClusterView`].
//!
//! The view contains this node and every live node that completed an introduction. It updates
//! immediately when a member joins, disappears or announces its departure, and at most once a
//! second for load changes.
//!
//! The caller supplies address discovery and the transport for introductions.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use tokio::{
    net::UdpSocket,
    sync::{mpsc, oneshot, watch},
    time::{self, Instant},
};

use self::{driver::Driver, members::Members};
use crate::{
    ClusterView, Introduce, Member, MemberId, Properties, Sealer,
    gossip::{Gossip, MAX_PACKET_BYTES, Node, Unsound},
};

mod admission;
mod driver;
mod members;
mod name_conflicts;

#[cfg(test)]
mod tests;

/// The timeout of an introduction.
///
/// It includes connecting, during which each lost packet costs a second.
pub const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes that an [`Envelope`] may add to a packet.
pub const MAX_SEAL_BYTES: usize = 112;
const _: () = assert!(Sealer::OVERHEAD_BYTES <= MAX_SEAL_BYTES);

/// The largest datagram sent or accepted.
const MAX_DATAGRAM_BYTES: usize = MAX_PACKET_BYTES + MAX_SEAL_BYTES;

/// The queue length for discovered addresses. Discovery waits when the queue is full.
const MAX_CANDIDATES: usize = 256;

/// The queue length for unsolicited property updates. Overflow is dropped; the next refresh
/// recovers it.
const MAX_HEARD: usize = 256;

/// How long leaving may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Seals and verifies gossip packets.
pub trait Envelope: Send + 'static {
    /// The datagram that carries `packet`: at most [`MAX_SEAL_BYTES`] longer.
    fn seal(&mut self, packet: &[u8]) -> Vec<u8>;

    /// Unseals a datagram. Logs the reason and returns `None` if it is forged, replayed or from
    /// another cluster.
    fn open(&mut self, from: SocketAddr, datagram: &[u8]) -> Option<Vec<u8>>;
}

/// Returns this node's current properties.
pub type OwnProperties = Arc<dyn Fn() -> Properties + Send + Sync>;

/// A handle to this node's cluster membership.
#[derive(Clone)]
pub struct Cluster {
    view: watch::Receiver<Arc<ClusterView>>,
    candidates: mpsc::Sender<SocketAddr>,
    heard: mpsc::Sender<(MemberId, Properties)>,
    is_leaving: Arc<watch::Sender<bool>>,
    leave: mpsc::Sender<oneshot::Sender<()>>,
}

/// The node's identity cannot be advertised.
#[derive(Debug, thiserror::Error)]
#[error("the node {name} cannot take part in a cluster")]
pub struct StartError {
    name: Arc<str>,
    #[source]
    cause: Unsound,
}

/// The nodes that gossip considers alive.
#[derive(Clone, Debug, PartialEq)]
struct Live {
    me: MemberId,
    others: Vec<MemberId>,
}

impl Cluster {
    /// Starts gossip on `socket` and introductions, both in `tasks`.
    ///
    /// `me` holds the advertised addresses. `own` is called every second and on each event, and
    /// must not block. The node stays alone until it gets [`candidates`](Self::candidates) or
    /// another node contacts it.
    ///
    /// # Errors
    /// If `me` cannot be advertised.
    pub fn start(
        me: MemberId,
        socket: UdpSocket,
        envelope: impl Envelope,
        introduce: Arc<dyn Introduce>,
        own: OwnProperties,
        tasks: &TaskGroup,
    ) -> Result<Self, StartError> {
        let name = Arc::clone(&me.name);
        let node = Node::try_from(me.clone()).map_err(|cause| StartError { name, cause })?;
        let start = Instant::now();
        let (to_candidates, candidates) = mpsc::channel(MAX_CANDIDATES);
        let (to_heard, heard) = mpsc::channel(MAX_HEARD);
        let (to_leave, leave) = mpsc::channel(1);
        let (to_live, live) = watch::channel(Arc::new(Live { me: me.clone(), others: Vec::new() }));
        let (to_is_leaving, is_leaving) = watch::channel(false);
        let (to_view, view) =
            watch::channel(Arc::new(ClusterView::new(Member { id: me, properties: own() }, [])));
        let gossip = Gossip::new(node, rand::random(), Duration::ZERO);
        let driver = Driver { gossip, socket, envelope, candidates, leave, live: to_live, start };
        let members = Members { live, heard, is_leaving, introduce, own, view: to_view, start };
        tasks.spawn("gossip", driver.run(tasks.stop()));
        tasks.spawn("members", members.run(tasks.stop()));
        Ok(Self {
            view,
            candidates: to_candidates,
            heard: to_heard,
            is_leaving: Arc::new(to_is_leaving),
            leave: to_leave,
        })
    }

    /// Subscribes to this node's view of the cluster.
    ///
    /// [`ClusterView::me`] can change: its generation increases when the node rejoins after being
    /// declared dead.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// This node as advertised to others.
    pub fn me(&self) -> Member {
        let view = self.view.borrow();
        let mut me = view.own().clone();
        me.properties.is_leaving |= *self.is_leaving.borrow();
        me
    }

    /// The channel for discovered gossip addresses. Sending a known member's address costs nothing.
    pub fn candidates(&self) -> mpsc::Sender<SocketAddr> {
        self.candidates.clone()
    }

    /// Records the properties from an incoming introduction. A member's entry updates immediately;
    /// a live non-member is contacted immediately. The caller must have authenticated `from`.
    pub fn heard(&self, from: &MemberId, properties: Properties) {
        // If the queue is full, a refresh fetches the properties within seconds.
        let _ = self.heard.try_send((from.clone(), properties));
    }

    /// Marks this node as leaving in its own view and notifies all members.
    pub fn set_leaving(&self) {
        self.is_leaving.send_replace(true);
    }

    /// Leaves the cluster and stops gossip, within 2 s. Nodes that miss the announcement rely on
    /// failure detection.
    pub async fn leave(&self) {
        let (done, is_done) = oneshot::channel();
        // Both fail only if gossip has ended already.
        let _ = self.leave.try_send(done);
        let _ = time::timeout(LEAVE_TIMEOUT, is_done).await;
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("me", self.view.borrow().me()).finish_non_exhaustive()
    }
}
