//! Notifies the other nodes of each pack that this node has written to the bucket, so that their
//! index has its blobs before the client's write is acknowledged. Pending write-backs are announced
//! likewise, but only to listeners (`pending.rs`). Large clusters fan out through `relay.rs`.
//!
//! The periodic handshake (`introduce.rs`) subscribes two nodes to each other until well after the
//! next handshake. It also carries each node's pack count, so a failed announcement is repaired by
//! repeating the handshake at once.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_bucket::{Announcement, Announcer, SeriesPosition};
use bbb_dyn_async::dyn_async;
use bbb_membership::{MemberId, SMALL_CLUSTER_PAUSE};
use bbb_sync::lock;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use crate::{CallError, Connections, call::WaitsFor, pending::ListeningChanges, proto};

/// Once announcements to a node have failed for this long, it gets none until the next
/// introduction.
const GIVE_UP_AFTER: Duration = Duration::from_secs(15);

/// The most subscribers; as many as gossip tracks members.
const MAX_SUBSCRIBERS: usize = 4096;

/// An announcement carries its pack's head: the table of contents and the small records. A larger
/// one than this is sent directly, because it gains nothing from sharing a call.
pub(crate) const MAX_RELAYED_BYTES: usize = 32 << 10;

/// Fewer subscribers than this are called one by one.
const MIN_GROUP: usize = 8;

/// How long a node relies on another's announcements after it began an introduction, given the
/// longest pause between its introductions.
pub(crate) fn relied_on_for(longest_pause: Duration) -> Duration {
    longest_pause * 2
}

/// How long the other node keeps sending announcements. It exceeds [`relied_on_for`].
fn sent_for(longest_pause: Duration) -> Duration {
    longest_pause.max(SMALL_CLUSTER_PAUSE) * 5 / 2
}

pub(crate) fn is_relayed(announcement: &proto::AnnounceRequest) -> bool {
    announcement.encoded_len() <= MAX_RELAYED_BYTES
}

/// A callback that repeats the introduction to a node at once.
pub(crate) type IntroduceAgain = Box<dyn Fn(&MemberId) + Send + Sync>;

/// The nodes that get this node's announcements.
pub(crate) struct Subscribers {
    connections: Arc<Connections>,
    nodes: Mutex<BTreeMap<MemberId, Subscription>>,
    pub(crate) introduce_again: OnceLock<IntroduceAgain>,
}

#[derive(Clone, Copy)]
struct Subscription {
    /// The ID of the subscriber's own series of packs. Relay requests identify nodes by it.
    series: u64,
    /// Says whether it gets the announcements of pending entries.
    listening: ListeningChanges,
    /// Whether an announcement has failed since the node last got the list of pending entries.
    /// Such a node is called directly, so that it delays no relay.
    has_missed: bool,
    until: Instant,
    /// `None` unless the last announcement to the node failed.
    failing_since: Option<Instant>,
}

impl Subscribers {
    /// How many subscribers share one relay, which is the first of them.
    pub(crate) const MAX_GROUP: usize = 32;

    pub(crate) fn new(connections: &Arc<Connections>) -> Arc<Self> {
        let connections = Arc::clone(connections);
        Arc::new(Self { connections, nodes: Mutex::default(), introduce_again: OnceLock::new() })
    }

    /// Subscribes a node, or extends its subscription. Drops expired subscriptions, and those from
    /// before the node's restart.
    pub(crate) fn add(
        &self,
        id: MemberId,
        series: u64,
        listening: ListeningChanges,
        longest_pause: Duration,
    ) {
        let now = Instant::now();
        let mut nodes = lock(&self.nodes);
        nodes.retain(|known, subscription| {
            let has_restarted = known.name == id.name && known.generation < id.generation;
            !has_restarted && now < subscription.until
        });
        let previous = nodes.remove(&id);
        if nodes.len() < MAX_SUBSCRIBERS {
            let subscription = Subscription {
                series,
                listening: previous.map_or(listening, |previous| previous.listening.max(listening)),
                has_missed: previous.is_some_and(|it| it.has_missed),
                until: previous.map_or(now, |it| it.until).max(now + sent_for(longest_pause)),
                failing_since: None,
            };
            nodes.insert(id, subscription);
        }
    }

    pub(crate) fn has_missed(&self, id: &MemberId) -> bool {
        lock(&self.nodes).get(id).is_some_and(|subscription| subscription.has_missed)
    }

    /// Call it before listing the pending entries for a node. Returns whether the node will hear of
    /// all later ones.
    pub(crate) fn catch_up(&self, id: &MemberId) -> bool {
        let mut nodes = lock(&self.nodes);
        let Some(subscription) = nodes.get_mut(id) else { return false };
        subscription.has_missed = false;
        subscription.listening.is_listening()
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.nodes).is_empty()
    }

    /// Returns whether all subscribers that want it have taken the announcement.
    pub(crate) async fn announce_to_all(&self, request: &proto::AnnounceRequest) -> bool {
        let (now, is_relayed) = (Instant::now(), is_relayed(request));
        let (grouped, single): (Vec<_>, Vec<_>) = lock(&self.nodes)
            .iter()
            .filter(|(_, subscription)| now < subscription.until)
            .filter(|(_, subscription)| {
                request.position.is_some() || subscription.listening.is_listening()
            })
            .map(|(id, subscription)| (id.clone(), *subscription))
            .partition(|(_, subscription)| is_relayed && !subscription.has_missed);
        let groups = grouped.chunks(Self::MAX_GROUP).chain(single.chunks(1));
        let sends = groups.map(|group| self.announce_to_group(group, request));
        join_all(sends).await.into_iter().all(|is_delivered| is_delivered)
    }

    /// Announces to a node again after [`GIVE_UP_AFTER`]. Call it before reading this node's pack
    /// count for an introduction, so that each pack is either counted or announced.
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

    /// The subscribers that write the wanted series, each with its series.
    pub(crate) fn writers_of(&self, is_wanted: impl Fn(u64) -> bool) -> Vec<(MemberId, u64)> {
        let nodes = lock(&self.nodes);
        let writers = nodes.iter().filter(|(_, subscription)| is_wanted(subscription.series));
        writers.map(|(id, subscription)| (id.clone(), subscription.series)).collect()
    }

    /// Sends through the group's relay, and directly to the nodes that the relay did not reach.
    /// Returns whether all have received the announcement.
    async fn announce_to_group(
        &self,
        group: &[(MemberId, Subscription)],
        request: &proto::AnnounceRequest,
    ) -> bool {
        let Some(((relay, _), others)) = group.split_first().filter(|_| group.len() >= MIN_GROUP)
        else {
            return self.announce_to_each(group, &[], request).await;
        };
        let relay_to = others.iter().map(|(_, subscription)| subscription.series).collect();
        let reached =
            self.announce_to(relay, proto::AnnounceRequest { relay_to, ..request.clone() }).await;
        self.announce_to_each(others, reached.as_deref().unwrap_or_default(), request).await
            && reached.is_some()
    }

    /// Calls the nodes whose series are not `reached` yet. Returns whether all have taken the
    /// announcement.
    async fn announce_to_each(
        &self,
        nodes: &[(MemberId, Subscription)],
        reached: &[u64],
        request: &proto::AnnounceRequest,
    ) -> bool {
        let unreached =
            nodes.iter().filter(|(_, subscription)| !reached.contains(&subscription.series));
        let sends = unreached.map(|(node, subscription)| async {
            subscription.failing_since.is_none_or(|since| since.elapsed() < GIVE_UP_AFTER)
                && self.announce_to(node, request.clone()).await.is_some()
        });
        join_all(sends).await.into_iter().all(|is_delivered| is_delivered)
    }

    /// Returns the series of the nodes that `node` has relayed the announcement to, or `None` if
    /// the call has failed.
    async fn announce_to(
        &self,
        node: &MemberId,
        request: proto::AnnounceRequest,
    ) -> Option<Vec<u64>> {
        let began = Instant::now();
        let response = self.send(node, request).await;
        if let Some(subscription) = lock(&self.nodes).get_mut(node) {
            subscription.failing_since =
                response.is_err().then(|| subscription.failing_since.unwrap_or(began));
            subscription.has_missed |= response.is_err();
        }
        if let Err(error) = &response {
            tracing::debug!(%node, %error, "Failed to announce a write; the next introduction makes up for it");
            self.introduce_again(node);
        }
        response.ok().map(|response| response.reached)
    }

    pub(crate) async fn send(
        &self,
        id: &MemberId,
        request: proto::AnnounceRequest,
    ) -> Result<proto::AnnounceResponse, CallError> {
        let path = "/bbb.peer.v1.Node/Announce";
        self.connections.call(id, WaitsFor::Node, path, request, self.call_timeout()).await
    }

    pub(crate) fn call_timeout(&self) -> Duration {
        self.connections.timeouts().hint_batch
    }
}

#[dyn_async]
impl Announcer for Subscribers {
    async fn announce(&self, Announcement { position, head }: Announcement) -> bool {
        let position = Some(position.into());
        self.announce_to_all(&proto::AnnounceRequest { position, head, ..Default::default() }).await
    }

    /// Asks the writer of `series` how many pack uploads it has started, by an empty announcement.
    async fn begun(&self, series: u64) -> Option<u32> {
        let (writer, _) = self.writers_of(|other| other == series).pop()?;
        let call = self.send(&writer, proto::AnnounceRequest::default());
        // The timeout is short, because the caller can poll the bucket instead.
        let response = timeout(self.call_timeout() / 5, call).await.ok()?.ok()?;
        response.begun.filter(|begun| begun.series == series).map(|begun| begun.end)
    }
}

impl fmt::Debug for Subscribers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribers").finish_non_exhaustive()
    }
}

impl From<SeriesPosition> for proto::Position {
    fn from(SeriesPosition { series, end }: SeriesPosition) -> Self {
        Self { series, end }
    }
}

impl From<proto::Position> for SeriesPosition {
    fn from(proto::Position { series, end }: proto::Position) -> Self {
        Self { series, end }
    }
}
