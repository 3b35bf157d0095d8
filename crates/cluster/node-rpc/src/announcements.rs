//! Sends the announcement of each pack that this node has written to the other nodes, so that their index has the pack
//! before a client learns of it.
//!
//! An introduction subscribes two nodes to each other until well after the next one. It also carries each node's
//! position, so a lost announcement is made up for by an introduction at once.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use async_trait::async_trait;
use bbb_bucket::{Announcement, Announcer, Position};
use bbb_membership::{MemberId, SMALL_CLUSTER_PAUSE};
use bbb_sync::lock;
use futures::future::join_all;
use tokio::time::Instant;

use crate::{CallError, Connections, call::WaitsFor, proto};

/// A node that has taken no announcement for this long gets none until its next introduction.
const GIVE_UP_AFTER: Duration = Duration::from_secs(15);

/// The most subscribers; as many as gossip tracks members.
const MAX_SUBSCRIBERS: usize = 4096;

/// How long a node relies on another's announcements after it began an introduction, given the longest pause between
/// its introductions.
pub(crate) fn relied_on_for(longest_pause: Duration) -> Duration {
    longest_pause * 2
}

/// How long the other node sends them.
fn sent_for(longest_pause: Duration) -> Duration {
    longest_pause.max(SMALL_CLUSTER_PAUSE) * 5 / 2
}

/// Has the introduction to a node repeated.
pub(crate) type IntroduceAgain = Box<dyn Fn(&MemberId) + Send + Sync>;

/// The nodes that get this node's announcements.
pub(crate) struct Subscribers {
    connections: Arc<Connections>,
    nodes: Mutex<BTreeMap<MemberId, Subscription>>,
    pub(crate) introduce_again: OnceLock<IntroduceAgain>,
}

struct Subscription {
    until: Instant,
    failing_since: Option<Instant>,
}

impl Subscribers {
    pub(crate) fn new(connections: &Arc<Connections>) -> Arc<Self> {
        let connections = Arc::clone(connections);
        Arc::new(Self { connections, nodes: Mutex::default(), introduce_again: OnceLock::new() })
    }

    pub(crate) fn add(&self, id: MemberId, longest_pause: Duration) {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        nodes.retain(|known, subscription| {
            let has_restarted = known.name == id.name && known.generation < id.generation;
            !has_restarted && now < subscription.until
        });
        let promised = nodes.remove(&id).map_or(now, |earlier| earlier.until);
        if nodes.len() < MAX_SUBSCRIBERS {
            let until = promised.max(now + sent_for(longest_pause));
            nodes.insert(id, Subscription { until, failing_since: None });
        }
    }

    /// Announces to a node again. Call it before reading the position for an introduction to that node.
    pub(crate) fn resume(&self, id: &MemberId) {
        if let Some(subscription) = lock(&self.nodes).get_mut(id) {
            subscription.failing_since = None;
        }
    }

    pub(crate) fn introduce_again(&self, id: &MemberId) {
        if let Some(introduce_again) = self.introduce_again.get() {
            introduce_again(id);
        }
    }

    async fn send(
        &self,
        id: &MemberId,
        request: proto::AnnounceRequest,
    ) -> Result<proto::AnnounceResponse, CallError> {
        let peer = self.connections.to(id);
        let within = self.connections.bounds().hint_batch;
        peer.call(peer.enter(WaitsFor::Node)?, "/bbb.peer.v1.Node/Announce", request, within).await
    }
}

#[async_trait]
impl Announcer for Subscribers {
    async fn announce(&self, Announcement { position, head }: Announcement) -> bool {
        let request = proto::AnnounceRequest { position: Some(position.into()), head };
        let now = Instant::now();
        let nodes: Vec<_> = lock(&self.nodes)
            .iter()
            .filter(|(_, it)| now < it.until)
            .map(|(id, it)| (id.clone(), it.failing_since))
            .collect();
        let sends = nodes.iter().map(|(node, failing_since)| async {
            if failing_since.is_some_and(|since| since + GIVE_UP_AFTER <= now) {
                return false;
            }
            let Err(error) = self.send(node, request.clone()).await else {
                self.resume(node);
                return true;
            };
            tracing::debug!(node = %*node, %error, "Failed to announce a pack; the node reads it from the bucket");
            if let Some(subscription) = lock(&self.nodes).get_mut(node) {
                subscription.failing_since.get_or_insert(now);
            }
            self.introduce_again(node);
            false
        });
        join_all(sends).await.into_iter().all(|is_delivered| is_delivered)
    }
}

impl fmt::Debug for Subscribers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribers").finish_non_exhaustive()
    }
}

impl From<Position> for proto::Position {
    fn from(Position { series, end }: Position) -> Self {
        Self { series, end }
    }
}

impl From<proto::Position> for Position {
    fn from(proto::Position { series, end }: proto::Position) -> Self {
        Self { series, end }
    }
}
