//! Makes write-back visible across the cluster: finds the blobs and results that nodes with
//! `--write_back` (writers) have acknowledged but not yet uploaded.
//!
//! Before a node looks in the bucket, it queries every writer. An entry stays pending until it is
//! in the bucket, so in this order no acknowledged write is missed. The responses depend on no
//! owner and are not cached, so they cannot be stale. Without writers, no call is made.
//!
//! `writer` batches the queries to one node. `replica_sender` and `replica_receiver` replicate a
//! pending entry to a second writer.

mod replica_receiver;
mod replica_sender;
mod writer;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_store::{ActionResult, EntryKind, QueueEntry};
use bbb_sync::{Breaker, Budget, lock};
use bbb_tiers::{OriginState, PendingAge, PendingEntries, ReplicaOrigin};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use prost::Message as _;
use tokio::time::Instant;

use self::writer::{MAX_KEYS_PER_QUERY, QueryResponse};
pub(crate) use self::{replica_sender::ReplicaData, writer::WriterClient};
use crate::{CallError, Connections, call::WaitsFor, proto, wire};

/// How long after its last introduction a writer is asked although it is no member. A new node
/// acknowledges writes before gossip has made it known everywhere.
const NEWCOMER_QUERIED_FOR: Duration = Duration::from_secs(12);

/// The most writers; as many as gossip tracks members.
const MAX_WRITERS: usize = 4096;

/// The nodes that may have pending entries, including this one.
pub struct WriteBackNodes {
    connections: Arc<Connections>,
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
    /// When the node last introduced itself.
    introduced: Instant,
    /// Whether the node has been a member. If so, it is forgotten as soon as it leaves.
    was_member: bool,
}

/// The combined responses of all writers to one lookup.
#[derive(Debug, Default)]
pub(crate) struct PendingLookup {
    /// One item for each digest and each node where it is pending.
    pub(crate) entries: Vec<PendingEntry>,
    /// A member that did not answer, and may have any of the digests.
    pub(crate) unresponsive: Option<MemberId>,
}

#[derive(Debug)]
pub(crate) struct PendingEntry {
    pub(crate) digest: Digest,
    /// `None` for this node.
    pub(crate) node: Option<MemberId>,
    pub(crate) since: PendingAge,
}

impl WriteBackNodes {
    /// Creates an empty set. Tasks in `group` make the calls; stop it after all readers.
    pub fn new(connections: Arc<Connections>, group: &TaskGroup) -> Arc<Self> {
        let group = group.clone();
        Arc::new(Self {
            connections,
            group,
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

    /// Whether other nodes have to ask this one.
    pub(crate) fn is_writer(&self) -> bool {
        self.own.get().is_some_and(PendingEntries::is_in_use)
    }

    /// Whether any other node is asked.
    pub(crate) fn has_others(&self) -> bool {
        !lock(&self.others).is_empty()
    }

    /// Notes that a node has introduced itself as a writer.
    pub(crate) fn add(&self, id: &MemberId) {
        let mut others = lock(&self.others);
        let introduced = Instant::now();
        // After a restart, the node's new generation has its pending entries.
        others.retain(|known, _| known.name != id.name || known.generation >= id.generation);
        if let Some(known) = others.get_mut(id) {
            known.introduced = introduced;
        } else if others.len() < MAX_WRITERS {
            let writer = Arc::new(WriterClient::start(&self.connections, id, &self.group));
            others.insert(id.clone(), KnownWriter { writer, introduced, was_member: false });
        }
    }

    /// Asks all writers which of `digests` are pending.
    pub(crate) async fn find(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        kind: EntryKind,
        digests: &[Digest],
    ) -> PendingLookup {
        let own = digests.iter().filter_map(|&digest| {
            let since = self.own_pending_age(instance, kind, digest)?;
            Some(PendingEntry { digest, node: None, since })
        });
        let mut pending = PendingLookup { entries: own.collect(), unresponsive: None };
        // A writer that does not answer is not asked about the remaining chunks.
        let mut writers = self.writers_to_query(view);
        for digests in digests.chunks(MAX_KEYS_PER_QUERY) {
            if writers.is_empty() {
                break;
            }
            let keys: Arc<[_]> =
                digests.iter().map(|digest| key(instance, kind, *digest)).collect();
            let responses = join_all(writers.iter().map(|writer| writer.query(&keys))).await;
            for (writer, response) in std::mem::take(&mut writers).into_iter().zip(responses) {
                let id = writer.id();
                let Some(QueryResponse { found, .. }) = response else {
                    pending.unresponsive =
                        pending.unresponsive.or_else(|| view.contains(id).then(|| id.clone()));
                    continue;
                };
                pending.entries.extend(found.into_iter().map(|(at, since)| PendingEntry {
                    digest: digests[at],
                    node: Some(id.clone()),
                    since,
                }));
                writers.push(writer);
            }
        }
        pending
    }

    /// Asks the other writers for a pending blob whose size is unknown; the size in `hash` is
    /// ignored. A writer that does not answer counts as not having it.
    pub(crate) async fn find_by_hash(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        hash: Digest,
    ) -> Option<Digest> {
        let query = async |writer: Arc<WriterClient>| {
            let request = key(instance, EntryKind::Blob, hash);
            let path = "/bbb.peer.v1.Node/FindPendingByHash";
            let within = self.connections.timeouts().pending;
            let response =
                self.connections.call(writer.id(), WaitsFor::Node, path, request, within).await;
            let proto::FindPendingByHashResponse { digest } = response.ok()?;
            wire::read_digest(&digest?).filter(|digest| digest.hash() == hash.hash())
        };
        let mut responses: FuturesUnordered<_> =
            self.writers_to_query(view).into_iter().map(&query).collect();
        while let Some(response) = responses.next().await {
            if response.is_some() {
                return response;
            }
        }
        None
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

    /// The members that may store this node's replicas, best first. Each node prefers its own zone,
    /// and there the next node by name, so that the load is even, and a result is replicated to the
    /// same node as its blobs.
    pub(crate) fn replica_targets(
        &self,
        view: &ClusterView,
        limit: usize,
    ) -> Vec<Arc<WriterClient>> {
        let members = view.members();
        let (before, after) =
            members.split_at(members.partition_point(|member| member.id.name <= view.me().name));
        let others = lock(&self.others);
        let staying = after.iter().chain(before).filter(|member| !member.properties.is_leaving);
        let in_zone = |is_other| {
            staying.clone().filter(move |member| view.is_in_other_zone(&member.id) == is_other)
        };
        let writers = in_zone(/* is_other */ false)
            .chain(in_zone(/* is_other */ true))
            .filter_map(|member| others.get(&member.id))
            .map(|known| &known.writer);
        writers.filter(|writer| writer.replica_sender.is_supported()).take(limit).cloned().collect()
    }

    /// Asks the node that sent a replica whether the original is still pending.
    pub(crate) async fn origin_state(
        &self,
        view: &ClusterView,
        origin: &ReplicaOrigin,
        replica: &QueueEntry,
    ) -> OriginState {
        let writer = self.writers_to_query(view).into_iter().find(|writer| {
            writer.id().name == origin.name && writer.id().generation == origin.generation
        });
        let Some(writer) = writer else { return OriginState::Unknown };
        let keys = Arc::from([key(&replica.instance, replica.kind, replica.digest)]);
        match writer.query(&keys).await {
            // Another generation at the same address may have started with an empty disk.
            Some(QueryResponse { found, generation }) if generation == origin.generation => {
                match found[..] {
                    // The origin has no entry, or only a replica of another node's write.
                    [] | [(_, PendingAge::Copied(_))] => OriginState::Finished,
                    _ => OriginState::Pending,
                }
            }
            _ => OriginState::Unknown,
        }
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

    /// Returns the writers that are members or newcomers and still use write-back. Forgets the
    /// others.
    fn writers_to_query(&self, view: &ClusterView) -> Vec<Arc<WriterClient>> {
        let mut others = lock(&self.others);
        others.retain(|id, known| {
            let is_member = view.contains(id);
            known.was_member |= is_member;
            let is_newcomer =
                !known.was_member && known.introduced.elapsed() < NEWCOMER_QUERIED_FOR;
            (is_member || is_newcomer) && !known.writer.has_ended_write_back()
        });
        others.values().map(|known| Arc::clone(&known.writer)).collect()
    }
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
