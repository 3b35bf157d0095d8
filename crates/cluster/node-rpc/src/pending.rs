//! Makes write-back visible across the cluster: finds the blobs and results that nodes with
//! `--write_back` (writers) have acknowledged but not yet uploaded.
//!
//! A writer announces each entry to all `listeners` before it acknowledges it, and lists its
//! pending entries in each introduction. So a listener has a `mirror` of every writer's keys, and a
//! lookup needs no call. A writer whose mirror may be incomplete is asked instead: one that this
//! node has just met, or whose announcement may have failed.
//!
//! An entry stays pending until it is in the bucket, so a reader that looks here first and in the
//! bucket second misses no acknowledged write.
//!
//! `announcer` batches the announcements, and `writer` the queries to one node. `lookup` chooses
//! whom to ask. `replica_sender` and `replica_receiver` replicate an entry to a second writer,
//! which `placement` chooses. `meeting` holds back a node that has started or was paused.

mod announcer;
mod listeners;
mod lookup;
mod meeting;
mod mirror;
mod placement;
mod replica_receiver;
mod replica_sender;
mod writer;

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use bbb_batcher::Batcher;
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_store::{ActionResult, EntryKind, QueueEntry};
use bbb_sync::{Breaker, Budget, lock};
use bbb_tiers::{PendingAge, PendingEntries, ReplicaOrigin};
use prost::Message as _;
use tokio::time::Instant;

use self::{
    announcer::{Announced, Everybody},
    listeners::Listener,
    mirror::{Item, Mirror},
};
pub(crate) use self::{
    listeners::ListeningChanges,
    lookup::{Ask, PendingEntry, PendingLookup},
    meeting::Meeting,
    mirror::Listing,
    replica_sender::ReplicaData,
    writer::WriterClient,
};
use crate::{CallError, Connections, announcements::Subscribers, call::WaitsFor, proto, wire};

/// How long after its last introduction a writer counts although it is no member. A new node
/// acknowledges writes before gossip has made it known everywhere.
const NEWCOMER_QUERIED_FOR: Duration = Duration::from_secs(12);

/// How long lookups ask a writer whose announcement was lost, in place of a listener. That listener
/// gets a new list within this time.
const DOUBTED_FOR: Duration = Duration::from_secs(15);

/// The most writers; as many as gossip tracks members.
const MAX_WRITERS: usize = 4096;

/// The most entries in all mirrors. Each takes under 100 bytes.
const MAX_MIRRORED: usize = 250_000;

/// The nodes that may have pending entries, including this one.
pub struct WriteBackNodes {
    connections: Arc<Connections>,
    pub(crate) subscribers: Arc<Subscribers>,
    pub(crate) meeting: Meeting,
    announcer: Arc<Batcher<Everybody>>,
    /// Locked after `others`.
    listening: Mutex<ListeningChanges>,
    listeners: Arc<Batcher<Listener>>,
    group: TaskGroup,
    /// This node's write-back queue; unset if it has none.
    own: OnceLock<PendingEntries>,
    others: Mutex<BTreeMap<MemberId, KnownWriter>>,
    /// The memory budget for incoming replicas.
    replica_buffers: Budget,
    /// The circuit breaker for [`Self::request_upload`]. It opens when an upload was late, so that
    /// a failing bucket does not delay each read.
    pub(crate) requested_uploads: Arc<Breaker>,
}

struct KnownWriter {
    writer: Arc<WriterClient>,
    mirror: Mirror,
    /// Until then, no borrowed mirror of the node counts.
    doubted_until: Instant,
    listening: ListeningChanges,
    /// When the node last introduced itself.
    introduced: Instant,
    /// Whether the node has been a member. If so, it is forgotten as soon as it leaves.
    was_member: bool,
}

impl WriteBackNodes {
    /// Creates an empty set. Tasks in `group` make the calls; stop it after all readers.
    pub fn new(connections: Arc<Connections>, group: &TaskGroup) -> Arc<Self> {
        let subscribers = Subscribers::new(&connections);
        Arc::new(Self {
            listening: Mutex::default(),
            listeners: listeners::start(&connections, group),
            connections,
            announcer: announcer::start(&subscribers, group),
            subscribers,
            meeting: Meeting::default(),
            group: group.clone(),
            own: OnceLock::new(),
            others: Mutex::default(),
            replica_buffers: Budget::new(replica_receiver::BUFFER_BYTES),
            requested_uploads: Arc::default(),
        })
    }

    /// Makes this node a writer. Call it before the node serves. Only the first call has an effect.
    pub fn share(&self, entries: PendingEntries) {
        let _already_shared = self.own.set(entries);
    }

    /// Whether this node has pending entries, or may get some.
    pub(crate) fn is_writer(&self) -> bool {
        self.own.get().is_some_and(PendingEntries::is_in_use)
    }

    /// Whether any other node is a writer.
    pub(crate) fn has_others(&self) -> bool {
        !lock(&self.others).is_empty()
    }

    /// The names of all members, and of the writers that are about to become members.
    pub(crate) fn known_names(&self, view: &ClusterView) -> Vec<String> {
        let writers = self.current(view);
        let newcomers = writers.keys().filter(|id| !view.contains(id));
        let members = view.members().iter().map(|member| &member.id);
        members.chain(newcomers).map(|id| id.name.to_string()).collect()
    }

    /// Notes that a node has introduced itself as a writer.
    pub(crate) fn add(&self, id: &MemberId, listening: ListeningChanges) {
        let mut others = lock(&self.others);
        let introduced = Instant::now();
        // After a restart, the node's new generation has its pending entries.
        others.retain(|known, _| known.name != id.name || known.generation >= id.generation);
        if let Some(known) = others.get_mut(id) {
            known.introduced = introduced;
            known.listening = known.listening.max(listening);
        } else if others.len() < MAX_WRITERS {
            let writer = Arc::new(WriterClient::start(&self.connections, id, &self.group));
            let known = KnownWriter {
                writer,
                mirror: Mirror::new(),
                doubted_until: introduced,
                listening,
                introduced,
                was_member: false,
            };
            others.insert(id.clone(), known);
        }
    }

    /// Notes that a node has introduced itself as no writer.
    pub(crate) fn remove(&self, id: &MemberId) {
        lock(&self.others).remove(id);
    }

    /// Tells all listeners that an entry is pending on the nodes of these names.
    pub(crate) async fn announce(
        &self,
        holders: Vec<Arc<str>>,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) {
        if !self.subscribers.is_empty() {
            let item = Item::of(instance, kind, digest);
            self.announcer.submit(&Everybody, Announced { holders, item }).await;
        }
    }

    /// Receives another node's [`Self::announce`].
    pub(crate) fn record_announced(&self, lists: &[proto::PendingList]) {
        // A relay passes a whole round to each of its recipients, but no list would ever clear the
        // mirrors of a quiet node.
        if !self.is_listening() {
            return;
        }
        for list in lists {
            let mut others = lock(&self.others);
            let room = room(&others);
            if let Some((_, known)) = others.iter_mut().find(|(id, _)| *id.name == *list.holder) {
                let other = lists.iter().find(|other| other.holder != list.holder);
                known.mirror.add(list, other, room);
            }
        }
    }

    /// This node's pending entries, for the response to an introduction.
    pub(crate) fn list_own(&self) -> Option<proto::PendingList> {
        let entries = self.own.get()?.all();
        let items = entries.iter().map(|it| Item::of(&it.instance, it.kind, it.digest));
        Some(proto::PendingList::of("", items))
    }

    /// Receives another node's [`Self::list_own`]. `subscribed` begins with the introduction, and
    /// ends before the node may stop its announcements.
    pub(crate) fn record_list(
        &self,
        id: &MemberId,
        list: &proto::PendingList,
        subscribed: Range<Instant>,
    ) -> Listing {
        let mut others = lock(&self.others);
        if !self.is_listening() {
            return Listing::Taken;
        }
        let room = room(&others);
        others
            .get_mut(id)
            .map_or(Listing::Taken, |known| known.mirror.renew(list, subscribed, room))
    }

    /// Has lookups ask a writer until its next list.
    pub(crate) fn stop_relying_on(&self, id: &MemberId) {
        if let Some(known) = lock(&self.others).get_mut(id) {
            known.mirror.note_gap();
        }
    }

    /// Like [`Self::stop_relying_on`], if a listener's mirror of the writer may have a gap too.
    fn doubt(&self, id: &MemberId) {
        if let Some(known) = lock(&self.others).get_mut(id) {
            known.mirror.note_gap();
            known.doubted_until = Instant::now() + DOUBTED_FOR;
        }
    }

    /// Answers another node's [`Self::find_by_hash`].
    pub(crate) fn handle_find_by_hash(
        &self,
        key: &proto::PendingKey,
    ) -> proto::FindPendingByHashResponse {
        let found = read_key(key)
            .and_then(|(instance, _, hash)| self.own.get()?.blob_by_hash(&instance, hash));
        proto::FindPendingByHashResponse { digest: found.map(wire::digest) }
    }

    /// Has another node upload a pending blob now, and waits for that.
    pub(crate) async fn request_upload(
        &self,
        node: &MemberId,
        instance: &InstanceName,
        digest: Digest,
    ) -> Result<proto::UploadPendingResponse, CallError> {
        let request = key(instance, EntryKind::Blob, digest);
        let path = "/bbb.peer.v1.Node/UploadPending";
        let within = self.connections.timeouts().pending;
        self.connections.call(node, WaitsFor::Bucket, path, request, within).await
    }

    /// Answers another node's [`Self::request_upload`].
    pub(crate) async fn handle_upload(&self, key: &proto::PendingKey) -> io::Result<()> {
        match self.own.get().zip(read_key(key)) {
            Some((own, (instance, kind, digest))) => own.upload_now(&instance, kind, digest).await,
            None => Ok(()),
        }
    }

    /// The members that may store this node's replicas, best first.
    pub(crate) fn replica_targets(
        &self,
        view: &ClusterView,
        limit: usize,
    ) -> Vec<Arc<WriterClient>> {
        let others = lock(&self.others);
        let targets = placement::ranked(view, |id| others.contains_key(id));
        targets.filter_map(|id| Some(Arc::clone(&others.get(id)?.writer))).take(limit).collect()
    }

    /// Whether [`Self::replica_targets`] has any.
    pub(crate) fn has_replica_target(&self, view: &ClusterView) -> bool {
        let others = lock(&self.others);
        view.others().any(|member| !member.properties.is_leaving && others.contains_key(&member.id))
    }

    /// Asks the node that sent a replica whether it will upload the entry.
    pub(crate) async fn is_left_to(
        &self,
        view: &ClusterView,
        origin: &ReplicaOrigin,
        replica: &QueueEntry,
    ) -> bool {
        let is_origin =
            |id: &MemberId| id.name == origin.name && id.generation == origin.generation;
        let writer = (self.current(view).iter())
            .find_map(|(id, known)| is_origin(id).then(|| Arc::clone(&known.writer)));
        let Some(writer) = writer else { return false };
        let keys = Arc::from([key(&replica.instance, replica.kind, replica.digest)]);
        // Two nodes that have only replicas must not wait for each other.
        let found = writer.query(&keys).await.unwrap_or_default();
        found.iter().any(|(_, age)| !matches!(age, PendingAge::Copied(_)))
    }

    /// Reads a pending result from another node. Returns `None` if it is no longer pending, or the
    /// call fails.
    pub(crate) async fn read_result(
        &self,
        node: &MemberId,
        instance: &InstanceName,
        action: Digest,
    ) -> Option<ActionResult> {
        let peer = self.connections.to(node);
        let request = proto::ReadPendingResultRequest {
            instance_name: instance.to_string(),
            action: Some(wire::digest(action)),
        };
        let path = "/bbb.peer.v1.Node/ReadPendingResult";
        let within = self.connections.timeouts().pending;
        match peer.call(peer.force_permits(), path, request, within).await {
            Ok(proto::ReadPendingResultResponse { result }) => ActionResult::decode(result?).ok(),
            Err(error) => {
                tracing::debug!(%node, %action, %error, "Failed to read a pending result");
                None
            }
        }
    }

    /// Serves another node's [`Self::find`]. Keys that this version cannot parse are not pending
    /// here.
    pub(crate) fn handle_find(
        &self,
        me: &MemberId,
        keys: &[proto::PendingKey],
    ) -> proto::FindPendingResponse {
        let found = (0..).zip(keys).filter_map(|(index, key)| {
            let (instance, kind, digest) = read_key(key)?;
            let mut found = proto::FoundPending { index, age_us: None, copy_age_us: None };
            match self.own_pending_age(&instance, kind, digest)? {
                PendingAge::Recently(age) => found.age_us = Some(age.as_micros() as u64),
                PendingAge::Copied(age) => found.copy_age_us = Some(age.as_micros() as u64),
                // Sending neither age means that the entry has waited for minutes, or over a
                // restart.
                PendingAge::Long => {}
            }
            Some(found)
        });
        proto::FindPendingResponse {
            found: found.collect(),
            is_writer: self.is_writer(),
            generation: me.generation,
        }
    }

    /// This node's pending result of an action.
    pub(crate) async fn own_result(
        &self,
        instance: &InstanceName,
        action: Digest,
    ) -> Option<ActionResult> {
        self.own.get()?.read_result(instance, action).await
    }

    fn own_pending_age(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<PendingAge> {
        let own = self.own.get()?;
        match kind {
            EntryKind::Blob => own.blob(instance, digest),
            EntryKind::Result => own.result(instance, digest),
        }
    }

    /// The other writers that are members or newcomers. Forgets the rest.
    fn current(&self, view: &ClusterView) -> MutexGuard<'_, BTreeMap<MemberId, KnownWriter>> {
        let mut others = lock(&self.others);
        others.retain(|id, known| {
            let is_member = view.contains(id);
            known.was_member |= is_member;
            is_member || !known.was_member && known.introduced.elapsed() < NEWCOMER_QUERIED_FOR
        });
        others
    }
}

/// How many more entries the mirrors may take.
fn room(writers: &BTreeMap<MemberId, KnownWriter>) -> usize {
    MAX_MIRRORED.saturating_sub(writers.values().map(|known| known.mirror.len()).sum())
}

fn key(instance: &InstanceName, kind: EntryKind, digest: Digest) -> proto::PendingKey {
    proto::PendingKey {
        instance_name: instance.to_string(),
        digest: Some(wire::digest(digest)),
        is_result: kind == EntryKind::Result,
    }
}

/// Returns `None` for a key that this version cannot parse.
fn read_key(key: &proto::PendingKey) -> Option<(InstanceName, EntryKind, Digest)> {
    let kind = if key.is_result { EntryKind::Result } else { EntryKind::Blob };
    Some((key.instance_name.parse().ok()?, kind, wire::read_digest(key.digest.as_ref()?)?))
}
