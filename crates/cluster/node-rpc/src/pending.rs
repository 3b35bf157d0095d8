//! Finds the entries that nodes with `--write_back` have acknowledged and not uploaded yet.
//!
//! Such a node is a *writer*, and says so in its introductions. Before a node looks for a blob or a result in the
//! bucket, it asks every writer. An entry stays pending until it is in the bucket, so in this order nothing that was
//! acknowledged is missed. The answer depends on no owner, and no node keeps a copy of it that could become outdated.
//!
//! Without writers, no call is made. `writer` batches the questions to one node. `copy_sender` and `copy_receiver`
//! are the two ends of the call that copies an entry to a second writer.

mod copy_receiver;
mod copy_sender;
mod writer;

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_store::{ActionResult, EntryKind, QueueEntry};
use bbb_sync::{Breaker, Budget, lock};
use bbb_tiers::{CopyOrigin, Original, PendingEntries, PendingSince};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use prost::Message as _;
use tokio::time::Instant;

use self::writer::{Answer, MAX_KEYS_PER_QUESTION};
pub(crate) use self::{copy_sender::CopyData, writer::Writer};
use crate::{CallError, Connections, call::WaitsFor, proto, wire};

/// How long after its last introduction a writer is asked although it is no member. A new node acknowledges writes
/// before gossip has made it known everywhere.
const NEWCOMER_QUERIED_FOR: Duration = Duration::from_secs(12);

/// The most writers; as many as gossip tracks members.
const MAX_WRITERS: usize = 4096;

/// The nodes that may have pending entries, including this one.
pub struct Writers {
    connections: Arc<Connections>,
    group: TaskGroup,
    own: OnceLock<PendingEntries>,
    others: Mutex<BTreeMap<MemberId, KnownWriter>>,
    /// The memory of the copies that are arriving.
    copy_buffers: Budget,
    /// Opens when a requested upload was late, so that a failing bucket does not delay each read.
    pub(crate) requested_uploads: Arc<Breaker>,
}

struct KnownWriter {
    writer: Arc<Writer>,
    /// When it last introduced itself.
    introduced: Instant,
    /// Whether it has been seen in the view. If so, it is forgotten as soon as it is no longer there.
    was_member: bool,
}

/// The writers' answers about some digests.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// One item for each digest and each node where it is pending.
    pub(crate) entries: Vec<PendingEntry>,
    /// A member that did not answer, and may have any of the digests.
    pub(crate) silent: Option<MemberId>,
}

#[derive(Debug)]
pub(crate) struct PendingEntry {
    pub(crate) digest: Digest,
    /// `None` for this node.
    pub(crate) node: Option<MemberId>,
    pub(crate) since: PendingSince,
}

impl Writers {
    /// Creates an empty set. Tasks in `group` make the calls; stop it after all readers.
    pub fn new(connections: Arc<Connections>, group: &TaskGroup) -> Arc<Self> {
        let group = group.clone();
        Arc::new(Self {
            connections,
            group,
            own: OnceLock::new(),
            others: Mutex::default(),
            copy_buffers: Budget::new(copy_receiver::BUFFER_BYTES),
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
        // A node that has restarted has taken its entries along.
        others.retain(|known, _| known.name != id.name || known.generation >= id.generation);
        if let Some(known) = others.get_mut(id) {
            known.introduced = introduced;
        } else if others.len() < MAX_WRITERS {
            let writer = Arc::new(Writer::start(&self.connections, id, &self.group));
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
    ) -> Pending {
        let own = digests.iter().filter_map(|&digest| {
            let since = self.own_since(instance, kind, digest)?;
            Some(PendingEntry { digest, node: None, since })
        });
        let mut pending = Pending { entries: own.collect(), silent: None };
        // A writer that does not answer is not asked about the remaining chunks.
        let mut writers = self.writers_to_query(view);
        for digests in digests.chunks(MAX_KEYS_PER_QUESTION) {
            if writers.is_empty() {
                break;
            }
            let keys: Arc<[_]> =
                digests.iter().map(|digest| key(instance, kind, *digest)).collect();
            let answers = join_all(writers.iter().map(|writer| writer.query(&keys))).await;
            for (writer, answer) in std::mem::take(&mut writers).into_iter().zip(answers) {
                let id = writer.id();
                let Some(Answer { found, .. }) = answer else {
                    pending.silent =
                        pending.silent.or_else(|| view.contains(id).then(|| id.clone()));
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

    /// Asks the other writers for a pending blob with the hash of `hash`. One that does not answer has none.
    pub(crate) async fn find_by_hash(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        hash: Digest,
    ) -> Option<Digest> {
        let ask = async |writer: Arc<Writer>| {
            let peer = self.connections.to(writer.id());
            let request = key(instance, EntryKind::Blob, hash);
            let path = "/bbb.peer.v1.Node/FindPendingByHash";
            let within = self.connections.bounds().pending;
            let answer = peer.call(peer.enter(WaitsFor::Node).ok()?, path, request, within).await;
            let proto::FindPendingByHashResponse { digest } = answer.ok()?;
            wire::read_digest(&digest?).filter(|digest| digest.hash() == hash.hash())
        };
        let mut answers: FuturesUnordered<_> =
            self.writers_to_query(view).into_iter().map(&ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Answers another node's [`Self::find_by_hash`].
    pub(crate) fn answer_by_hash(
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
        let peer = self.connections.to(node);
        let request = key(instance, EntryKind::Blob, digest);
        let path = "/bbb.peer.v1.Node/UploadPending";
        let within = self.connections.bounds().pending;
        peer.call(peer.enter(WaitsFor::Bucket)?, path, request, within).await
    }

    /// Answers another node's [`Self::request_upload`].
    pub(crate) async fn upload_own(&self, key: &proto::PendingKey) -> io::Result<()> {
        match self.own.get().zip(read_key(key)) {
            Some((own, (instance, kind, digest))) => own.upload_now(&instance, kind, digest).await,
            None => Ok(()),
        }
    }

    /// The members that may take this node's copies, best first. Each node prefers its own zone, and there the next one
    /// by name, so that the load is even, and a result goes to the holder of its blobs.
    pub(crate) fn copy_holders(&self, view: &ClusterView, limit: usize) -> Vec<Arc<Writer>> {
        let members = view.members();
        let (before, after) =
            members.split_at(members.partition_point(|it| it.id.name <= view.me().name));
        let others = lock(&self.others);
        let staying = after.iter().chain(before).filter(|member| !member.properties.is_leaving);
        let in_zone =
            |is_other| staying.clone().filter(move |it| view.is_in_other_zone(&it.id) == is_other);
        let writers = in_zone(false)
            .chain(in_zone(true))
            .filter_map(|member| others.get(&member.id))
            .map(|known| &known.writer);
        writers.filter(|writer| writer.copies.is_supported()).take(limit).cloned().collect()
    }

    /// Asks the origin of a copy about its own entry.
    pub(crate) async fn original(
        &self,
        view: &ClusterView,
        origin: &CopyOrigin,
        copy: &QueueEntry,
    ) -> Original {
        let writer = self.writers_to_query(view).into_iter().find(|writer| {
            writer.id().name == origin.name && writer.id().generation == origin.generation
        });
        let Some(writer) = writer else { return Original::Unknown };
        let keys = Arc::from([key(&copy.instance, copy.kind, copy.digest)]);
        match writer.query(&keys).await {
            // Another generation at the same address may have started with an empty disk.
            Some(Answer { found, generation }) if generation == origin.generation => {
                match found[..] {
                    [] | [(_, PendingSince::Copied(_))] => Original::Finished,
                    _ => Original::Pending,
                }
            }
            _ => Original::Unknown,
        }
    }

    /// Reads a pending result from another node. Returns `None` if it is no longer pending, or the call fails.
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
        let within = self.connections.bounds().pending;
        match peer.call(peer.enter_anyway(), path, request, within).await {
            Ok(proto::ReadPendingResultResponse { result }) => ActionResult::decode(result?).ok(),
            Err(error) => {
                tracing::debug!(%node, %action, %error, "Failed to read a pending result");
                None
            }
        }
    }

    /// Answers another node's question. Keys that this version cannot parse are not pending here.
    pub(crate) fn answer(
        &self,
        me: &MemberId,
        keys: &[proto::PendingKey],
    ) -> proto::FindPendingResponse {
        let found = (0..).zip(keys).filter_map(|(index, key)| {
            let (instance, kind, digest) = read_key(key)?;
            let mut found = proto::FoundPending { index, age_us: None, copy_age_us: None };
            match self.own_since(&instance, kind, digest)? {
                PendingSince::Recently(age) => found.age_us = Some(age.as_micros() as u64),
                PendingSince::Copied(age) => found.copy_age_us = Some(age.as_micros() as u64),
                PendingSince::Long => {}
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

    fn own_since(
        &self,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> Option<PendingSince> {
        let own = self.own.get()?;
        match kind {
            EntryKind::Blob => own.blob(instance, digest),
            EntryKind::Result => own.result(instance, digest),
        }
    }

    /// Forgets the writers that have left, and returns the others.
    fn writers_to_query(&self, view: &ClusterView) -> Vec<Arc<Writer>> {
        let mut others = lock(&self.others);
        others.retain(|id, known| {
            let is_member = view.contains(id);
            known.was_member |= is_member;
            let is_newcomer =
                !known.was_member && known.introduced.elapsed() < NEWCOMER_QUERIED_FOR;
            (is_member || is_newcomer) && !known.writer.has_finished()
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

impl fmt::Debug for Writers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writers").field("others", &lock(&self.others).len()).finish_non_exhaustive()
    }
}
