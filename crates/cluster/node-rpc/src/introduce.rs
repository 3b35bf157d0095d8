//! The introduction handshake: two nodes exchange identities and check that they have the same
//! protocol version and bucket.
//!
//! `bbb-membership` starts introductions through the `Introduce` trait; `service.rs` passes on
//! incoming ones.
//!
//! Each node proves its bucket by a marker object ([`NodeMark`]), which the other must find in its
//! own bucket. The handshake repeats periodically, and also subscribes the nodes to each other's
//! announcements. Its response lists the entries that are pending on the callee.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_bucket::{Announcement, Bucket, NodeMark};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_membership::{
    ClusterView, INTRODUCTION_TIMEOUT, Introduce, IntroduceError, Member, MemberId,
    MemberProperties, OwnProperties,
};
use bbb_sync::lock;
use bbb_work_wire::release;
use tokio::{sync::watch, time::Instant};
use tonic::Code;

use crate::{
    CallError, Connections, WriteBackNodes,
    announcements::{Subscribers, relied_on_for},
    departures::on_departure,
    pending::{ListeningChanges, Listing},
    proto,
    relay::Relay,
    wire,
};

/// The version of the node protocol. Nodes with different versions reject each other.
pub const PROTOCOL: u32 = 2;

/// Maximum number of cached bucket marks. At the limit the cache is cleared.
const MAX_VERIFIED_MARKS: usize = 4096;

/// Receives the identity and properties of each accepted caller.
type OnIntroduced = Box<dyn Fn(&MemberId, MemberProperties) + Send + Sync>;

/// Introduces this node to others and validates their introductions.
pub struct Introductions {
    pub(crate) mark: NodeMark,
    pub(crate) bucket: Arc<Bucket>,
    own: OwnProperties,
    pub(crate) connections: Arc<Connections>,
    pub(crate) subscribers: Arc<Subscribers>,
    relay: Arc<Relay>,
    writers: Arc<WriteBackNodes>,
    on_introduced: OnceLock<OnIntroduced>,
    /// Marks of other nodes that were found in the bucket.
    verified_marks: Mutex<HashSet<NodeMark>>,
    /// The pack series of each member that announces its packs to this node, so that this node need
    /// not poll the bucket for them.
    followed_series: Mutex<HashMap<MemberId, u64>>,
}

impl Introductions {
    /// Creates the handler for a node that has written `mark` to its bucket and advertises `own`.
    /// It adds the nodes with `--write_back` to `writers`.
    pub fn new(
        bucket: Arc<Bucket>,
        mark: NodeMark,
        own: OwnProperties,
        connections: Arc<Connections>,
        writers: Arc<WriteBackNodes>,
    ) -> Arc<Self> {
        let on_introduced = OnceLock::new();
        let verified_marks = Mutex::default();
        let subscribers = Arc::clone(&writers.subscribers);
        bucket.set_announcer(Arc::clone(&subscribers) as _);
        let followed_series = Mutex::default();
        Arc::new(Self {
            mark,
            bucket,
            own,
            connections,
            relay: Relay::new(Arc::clone(&subscribers)),
            subscribers,
            writers,
            on_introduced,
            verified_marks,
            followed_series,
        })
    }

    /// Spawns a task in `group` that stops relying on the announcements of members that leave the
    /// view. They may be cut off from this node and still write to the bucket.
    pub fn follow(self: &Arc<Self>, view: watch::Receiver<Arc<ClusterView>>, group: &TaskGroup) {
        let this = Arc::clone(self);
        on_departure("announcers", view, group, move |gone| {
            if let Some(series) = lock(&this.followed_series).remove(gone) {
                this.bucket.unfollow(series);
            }
        });
    }

    /// Registers the callback that repeats an introduction early. Only the first registration has
    /// an effect.
    pub fn on_repeat_needed(&self, introduce_again: impl Fn(&MemberId) + Send + Sync + 'static) {
        let _already_set = self.subscribers.introduce_again.set(Box::new(introduce_again));
    }

    /// Registers a callback for each accepted incoming introduction. Only the first registration
    /// has an effect.
    pub fn on_introduction(
        &self,
        callback: impl Fn(&MemberId, MemberProperties) + Send + Sync + 'static,
    ) {
        let _already_set = self.on_introduced.set(Box::new(callback));
    }

    /// Answers a node that introduces itself. `view` is this node's.
    pub(crate) async fn handle_introduction(
        &self,
        view: &watch::Receiver<Arc<ClusterView>>,
        request: proto::IntroduceRequest,
    ) -> Result<proto::IntroduceResponse, IntroduceError> {
        let me = view.borrow().me().clone();
        let introduction = request.introduction.unwrap_or_default();
        let properties = MemberProperties::from(request.properties.unwrap_or_default());
        self.validate(&me, &introduction, &properties).await?;
        let longest_pause = Duration::from_secs(request.longest_pause_s.into());
        let mut pending = None;
        if let Some(from) = wire::read_member(&introduction) {
            self.register_peer(&from, &introduction, longest_pause);
            if request.has_missed {
                self.writers.stop_relying_on(&from);
            }
            if introduction.position.is_some() && self.subscribers.catch_up(&from) {
                pending = self.writers.list_own();
            }
            if let Some(callback) = self.on_introduced.get() {
                callback(&from, properties);
            }
            let series = introduction.position.map(|position| position.series);
            // Only an outgoing introduction starts to follow a pack series, or makes up for missed
            // announcements, so make one now.
            let has_new_series =
                series.is_some() && lock(&self.followed_series).get(&from).copied() != series;
            if has_new_series || request.has_missed && self.bucket.position().is_some() {
                self.subscribers.introduce_again(&from);
            }
        }
        let view = Arc::clone(&view.borrow());
        let known_nodes = request.is_meeting.then(|| self.writers.known_names(&view));
        Ok(proto::IntroduceResponse {
            // Its position is read after the list, so it covers what has left the queue before.
            introduction: Some(self.introduction(&me)),
            properties: Some((self.own)().into()),
            knows_pending: true,
            pending,
            is_meeting: self.writers.meeting.is_running(),
            known_nodes: known_nodes.unwrap_or_default(),
        })
    }

    fn introduction(&self, me: &MemberId) -> proto::Introduction {
        proto::Introduction {
            protocol: PROTOCOL,
            name: me.name.to_string(),
            generation: me.generation,
            gossip_address: me.gossip.to_string(),
            port_address: me.port.to_string(),
            bucket_mark: self.mark.to_string(),
            is_writer: self.writers.is_writer(),
            position: self.bucket.position().map(Into::into),
            listening_changes: self.writers.listening_changes().0,
        }
    }

    /// Records other nodes' announced packs and pending entries, and relays the announcement if the
    /// request asks for that.
    pub(crate) async fn handle_announcement(
        &self,
        request: proto::AnnounceRequest,
    ) -> proto::AnnounceResponse {
        for proto::AnnounceRequest { position, head, pending, .. } in
            request.relayed.iter().chain([&request])
        {
            self.writers.record_announced(pending);
            if let Some(position) = *position {
                self.bucket.receive_announcement(&Announcement {
                    position: position.into(),
                    head: head.clone(),
                });
            }
        }
        let reached = self.relay.forward(request).await;
        proto::AnnounceResponse {
            begun: self.bucket.started_position().map(Into::into),
            knows_relays: true,
            reached,
        }
    }

    /// Records whether a node uses write-back. If it writes packs, also records its position (how
    /// many it has written), and subscribes it to this node's announcements. `longest_pause` is the
    /// most time until its next introduction, or zero if it has not stated one.
    fn register_peer(
        &self,
        member: &MemberId,
        introduction: &proto::Introduction,
        longest_pause: Duration,
    ) {
        let listening = ListeningChanges(introduction.listening_changes);
        if introduction.is_writer {
            self.writers.add(member, listening);
        } else {
            self.writers.remove(member);
        }
        if let Some(position) = introduction.position {
            self.bucket.record_position(position.into());
            self.subscribers.add(member.clone(), position.series, listening, longest_pause);
        }
    }

    /// Checks a node's release and protocol version, and that its mark is in this node's bucket.
    async fn validate(
        &self,
        me: &MemberId,
        introduction: &proto::Introduction,
        MemberProperties { version, .. }: &MemberProperties,
    ) -> Result<(), IntroduceError> {
        let proto::Introduction { protocol, name, bucket_mark, .. } = introduction;
        if release::is_too_old(version) {
            return Err(IntroduceError::Refused(release::node_refusal(name, version)));
        }
        if *protocol != PROTOCOL {
            return Err(IntroduceError::Refused(format!(
                "{name} speaks version {protocol} of the nodes' protocol, {} speaks {PROTOCOL}: \
                 run one version of the program on all nodes",
                me.name
            )));
        }
        let mark: NodeMark = bucket_mark
            .parse()
            .map_err(|error| IntroduceError::Refused(format!("{name} has no bucket: {error}")))?;
        if lock(&self.verified_marks).contains(&mark) {
            return Ok(());
        }
        match self.bucket.has_mark(mark).await {
            Ok(true) => {
                let mut verified_marks = lock(&self.verified_marks);
                if verified_marks.len() >= MAX_VERIFIED_MARKS {
                    verified_marks.clear();
                }
                verified_marks.insert(mark);
                Ok(())
            }
            Ok(false) => Err(IntroduceError::Refused(format!(
                "{name} has another bucket than {}, or another prefix in it: a cluster shares one \
                 (--bucket, --endpoint)",
                me.name
            ))),
            Err(error) => Err(IntroduceError::Unreachable(Box::new(error))),
        }
    }
}

#[dyn_async]
impl Introduce for Introductions {
    async fn introduce(
        &self,
        me: &Member,
        to: &MemberId,
        longest_pause: Duration,
    ) -> Result<MemberProperties, IntroduceError> {
        let began = Instant::now();
        let relied_on_until = began + relied_on_for(longest_pause);
        self.subscribers.resume(to);
        let own = self.introduction(&me.id);
        // The other node subscribes only callers that send a position.
        let has_subscribed = own.position.is_some();
        let request = proto::IntroduceRequest {
            introduction: Some(own),
            properties: Some(me.properties.clone().into()),
            longest_pause_s: longest_pause.as_secs() as u32,
            knows_pending: true,
            has_missed: self.subscribers.has_missed(to),
            is_meeting: self.writers.meeting.is_running(),
        };
        let path = "/bbb.peer.v1.Node/Introduce";
        let peer = self.connections.to(to);
        let response = peer.call(peer.force_permits(), path, request, INTRODUCTION_TIMEOUT).await;
        let response: proto::IntroduceResponse = response.map_err(|error| match error {
            CallError::Refused(status) if status.code() == Code::FailedPrecondition => {
                IntroduceError::Refused(status.message().to_owned())
            }
            error => IntroduceError::Unreachable(Box::new(error)),
        })?;
        let introduction = response.introduction.clone().unwrap_or_default();
        if *introduction.name != *to.name || introduction.generation < to.generation {
            // Another node has taken over the address; gossip will report that.
            let what = format!("expected the node {to}, but {:?} answered", introduction.name);
            return Err(IntroduceError::Unreachable(what.into()));
        }
        let properties = MemberProperties::from(response.properties.clone().unwrap_or_default());
        self.validate(&me.id, &introduction, &properties).await?;
        if let Some(member) = wire::read_member(&introduction) {
            self.register_peer(&member, &introduction, Duration::ZERO);
            if let Some(pending) = &response.pending
                && self.writers.record_list(&member, pending, began..relied_on_until)
                    == Listing::Outdated
            {
                self.subscribers.introduce_again(to);
            }
        }
        // The node read its position after it had subscribed this one, so it announces all later
        // packs.
        if let Some(position) = introduction.position.filter(|_| has_subscribed) {
            self.bucket.follow(position.into(), relied_on_until);
            lock(&self.followed_series).insert(to.clone(), position.series);
        }
        self.writers.meeting.record(to, began, &response);
        Ok(properties)
    }

    /// The id of this node's pack series, or 0 without one. A new series thus repeats all
    /// introductions.
    fn revision(&self) -> u64 {
        self.bucket.position().map_or(0, |position| position.series)
    }
}
