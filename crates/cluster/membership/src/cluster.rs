//! Cluster membership: combines UDP gossip and introductions (the handshake between nodes) into a
//! [`ClusterView`].
//!
//! The view contains this node and every live node that completed an introduction. It updates
//! immediately when a member joins, disappears or announces its departure, and at most once a
//! second for load changes.
//!
//! The caller supplies address discovery and the transport for introductions.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use tokio::{
    net::UdpSocket,
    sync::{Notify, mpsc, oneshot, watch},
    time::{self, Instant},
};

use self::{
    gossip_task::GossipTask,
    introduction_task::{IntroductionEvent, IntroductionTask},
};
use crate::{
    ClusterView, Introduce, Member, MemberId, MemberProperties, Sealer,
    gossip::{Gossip, GossipId, InvalidId, MAX_PACKET_BYTES},
};

mod admission;
mod gossip_task;
mod introduction_task;
mod name_conflicts;

#[cfg(test)]
mod tests;

/// The timeout of an introduction.
///
/// It includes connecting, during which each lost packet costs a second.
pub const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes that a [`PacketCipher`] may add to a packet.
pub const MAX_SEAL_BYTES: usize = 112;
const _: () = assert!(Sealer::OVERHEAD_BYTES <= MAX_SEAL_BYTES);

/// The largest datagram sent or accepted.
const MAX_DATAGRAM_BYTES: usize = MAX_PACKET_BYTES + MAX_SEAL_BYTES;

/// The queue length for discovered addresses. Discovery waits when the queue is full.
const MAX_CANDIDATES: usize = 256;

/// The queue length for introduction events; as many as gossip tracks members. Overflow is dropped,
/// and the next regular introduction makes up for it.
const MAX_EVENTS: usize = 4_096;

/// How long a leaving node waits until its members know that it is leaving.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the farewell may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Seals (encrypts and authenticates) gossip packets, and opens those of other nodes.
pub trait PacketCipher: Send + 'static {
    /// The datagram that carries `packet`: at most [`MAX_SEAL_BYTES`] longer.
    fn seal(&mut self, packet: &[u8]) -> Vec<u8>;

    /// Unseals a datagram. Logs the reason and returns `None` if it is forged, replayed or from
    /// another cluster.
    fn open(&mut self, from: SocketAddr, datagram: &[u8]) -> Option<Vec<u8>>;
}

/// Returns this node's current properties.
pub type OwnProperties = Arc<dyn Fn() -> MemberProperties + Send + Sync>;

/// A handle to this node's cluster membership.
#[derive(Clone)]
pub struct MembershipHandle {
    view: watch::Receiver<Arc<ClusterView>>,
    candidates: mpsc::Sender<SocketAddr>,
    introduction_events: mpsc::Sender<IntroductionEvent>,
    is_leaving: Arc<watch::Sender<bool>>,
    has_announced_leaving: watch::Receiver<bool>,
    leave: mpsc::Sender<oneshot::Sender<()>>,
    rejoin: Arc<Notify>,
}

/// The node's identity cannot be advertised.
#[derive(Debug, thiserror::Error)]
#[error("the node {name} cannot take part in a cluster")]
pub struct StartError {
    name: Arc<str>,
    #[source]
    cause: InvalidId,
}

/// The nodes that gossip considers alive.
#[derive(Clone, Debug, PartialEq)]
struct LiveNodes {
    me: MemberId,
    others: Vec<MemberId>,
}

impl MembershipHandle {
    /// Starts gossip on `socket` and introductions, both in `tasks`.
    ///
    /// `me` holds the advertised addresses. `own_properties` is called every second and on each
    /// event, and must not block. The node stays alone until it gets
    /// [`candidates`](Self::candidates) or another node contacts it.
    ///
    /// # Errors
    /// If `me` cannot be advertised.
    pub fn start(
        me: MemberId,
        socket: UdpSocket,
        cipher: impl PacketCipher,
        introduce: Arc<dyn Introduce>,
        own_properties: OwnProperties,
        tasks: &TaskGroup,
    ) -> Result<Self, StartError> {
        let name = Arc::clone(&me.name);
        let node = GossipId::try_from(me.clone()).map_err(|cause| StartError { name, cause })?;
        let start = Instant::now();
        let (candidates_sender, candidates) = mpsc::channel(MAX_CANDIDATES);
        let (events_sender, introduction_events) = mpsc::channel(MAX_EVENTS);
        let (leave_sender, leave) = mpsc::channel(1);
        let (live_sender, live) =
            watch::channel(Arc::new(LiveNodes { me: me.clone(), others: Vec::new() }));
        let (is_leaving_sender, is_leaving) = watch::channel(false);
        let (has_announced_sender, has_announced_leaving) = watch::channel(false);
        let (view_sender, view) = watch::channel(Arc::new(ClusterView::new(
            Member { id: me, properties: own_properties() },
            [],
        )));
        let gossip = Gossip::new(node, rand::random(), Duration::ZERO);
        let rejoin = Arc::default();
        let gossip_task = GossipTask {
            gossip,
            socket,
            cipher,
            candidates,
            leave,
            rejoin: Arc::clone(&rejoin),
            live: live_sender,
            start,
        };
        let introduction_task = IntroductionTask {
            live,
            introduction_events,
            is_leaving,
            has_announced_leaving: has_announced_sender,
            introduce,
            own_properties,
            view: view_sender,
            start,
        };
        tasks.spawn("gossip", gossip_task.run(tasks.stop()));
        tasks.spawn("members", introduction_task.run(tasks.stop()));
        Ok(Self {
            view,
            candidates: candidates_sender,
            introduction_events: events_sender,
            is_leaving: Arc::new(is_leaving_sender),
            has_announced_leaving,
            leave: leave_sender,
            rejoin,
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
    pub fn update_properties(&self, from: &MemberId, properties: MemberProperties) {
        let _dropped = self
            .introduction_events
            .try_send(IntroductionEvent::Properties(from.clone(), Box::new(properties)));
    }

    /// Repeats the introduction to a member now, and until it answers.
    pub fn introduce_again(&self, to: &MemberId) {
        let _dropped = self.introduction_events.try_send(IntroductionEvent::Introduce(to.clone()));
    }

    /// The view, for showing the members' loads. In a large cluster the loads can be minutes old,
    /// so this call also starts a refresh in the background.
    pub fn view_for_loads(&self) -> Arc<ClusterView> {
        let _dropped = self.introduction_events.try_send(IntroductionEvent::LoadsRead);
        Arc::clone(&self.view.borrow())
    }

    /// Marks this node as leaving in its own view and notifies all members.
    pub fn set_leaving(&self) {
        self.is_leaving.send_replace(true);
    }

    /// Takes a new generation, which makes this node the youngest member.
    pub fn rejoin(&self) {
        self.rejoin.notify_one();
    }

    /// Leaves the cluster and stops gossip, within 3 s. Nodes that miss the announcement rely on
    /// failure detection.
    pub async fn leave(&self) {
        if *self.is_leaving.borrow() {
            // A member that gets the farewell first would report this node as lost.
            let mut has_announced = self.has_announced_leaving.clone();
            let _ = time::timeout(ANNOUNCE_TIMEOUT, has_announced.wait_for(|it| *it)).await;
        }
        let (done, is_done) = oneshot::channel();
        // Both fail only if gossip has ended already.
        let _ = self.leave.try_send(done);
        let _ = time::timeout(LEAVE_TIMEOUT, is_done).await;
    }
}
