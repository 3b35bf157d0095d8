//! Finds pending entries: in this node's queue, in its own or borrowed mirrors of the other
//! writers, and by asking those writers whose mirrors are incomplete.

use std::{collections::HashSet, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_membership::{ClusterView, MemberId};
use bbb_store::EntryKind;
use bbb_tiers::PendingAge;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, timeout};

use super::{
    WriteBackNodes, WriterClient, key,
    listeners::BorrowedMirrors,
    mirror::{Item, Mirror},
    writer::{MAX_KEYS_PER_QUERY, QueryResponse},
};
use crate::{call::WaitsFor, proto, wire};

/// Which writers with a complete mirror are asked about an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Those that have announced it.
    Holders,
    /// All of them. That also finds an entry whose announcement has just been lost.
    All,
}

/// Where one blob or result is pending.
#[derive(Debug, Default)]
pub(crate) struct PendingLookup {
    pub(crate) entries: Vec<PendingEntry>,
    /// A member that did not answer, and may have it.
    pub(crate) unresponsive: Option<MemberId>,
}

#[derive(Debug)]
pub(crate) struct PendingEntry {
    /// `None` for this node.
    pub(crate) node: Option<MemberId>,
    pub(crate) since: PendingAge,
}

/// A writer, and its answer unless the query has failed.
type Response = (MemberId, Option<QueryResponse>);

impl WriteBackNodes {
    /// Returns those of `blobs` that are pending on no node.
    pub(crate) async fn not_pending(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        mut blobs: Vec<Digest>,
    ) -> Vec<Digest> {
        blobs.retain(|blob| self.own_pending_age(instance, EntryKind::Blob, *blob).is_none());
        let mut not_pending = Vec::with_capacity(blobs.len());
        for blobs in blobs.chunks(MAX_KEYS_PER_QUERY) {
            let borrowed = self.borrow_mirrors(view, instance, EntryKind::Blob, blobs).await;
            let item = |blob: &Digest| (*blob, Item::of(instance, EntryKind::Blob, *blob));
            let mut items = Vec::from_iter(blobs.iter().map(item));
            let unmirrored = self.visit_mirrors(view, borrowed.as_deref(), |_, mirror| {
                items.retain(|(_, item)| !mirror.has(item));
            });
            let blobs: Vec<Digest> = items.into_iter().map(|(blob, _)| blob).collect();
            let queries = unmirrored.iter().map(|writer| pending_on(writer, instance, &blobs));
            let found: HashSet<Digest> = join_all(queries).await.into_iter().flatten().collect();
            not_pending.extend(blobs.into_iter().filter(|blob| !found.contains(blob)));
        }
        not_pending
    }

    /// The nodes that have announced a blob, without asking them. The list may be incomplete, and a
    /// node on it may no longer have the blob.
    pub(crate) async fn announced_holders(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        blob: Digest,
    ) -> Vec<MemberId> {
        let borrowed = self.borrow_mirrors(view, instance, EntryKind::Blob, &[blob]).await;
        let item = Item::of(instance, EntryKind::Blob, blob);
        let mut holders = Vec::new();
        self.visit_mirrors(view, borrowed.as_deref(), |writer, mirror| {
            if mirror.has(&item) {
                holders.push(writer.id().clone());
            }
        });
        holders
    }

    /// Asks the writers that a lookup has not asked for blobs that seem to be missing. A writer
    /// that has one has a gap in its mirror, so lookups ask that writer until its next list.
    pub(crate) async fn check_mirrors(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        missing: &[Digest],
    ) {
        let mut mirrored = Vec::new();
        let unmirrored =
            self.visit_mirrors(
                view,
                /* borrowed */ None,
                |writer, _| mirrored.push(Arc::clone(writer)),
            );
        if !self.is_listening() {
            mirrored.extend(unmirrored);
        }
        let check = async |writer: Arc<WriterClient>| {
            if !pending_on(&writer, instance, missing).await.is_empty() {
                self.doubt(writer.id());
            }
        };
        join_all(mirrored.into_iter().map(&check)).await;
    }

    /// Finds the nodes from which a pending blob or result can be read.
    pub(crate) async fn find(
        &self,
        view: &ClusterView,
        ask: Ask,
        instance: &InstanceName,
        kind: EntryKind,
        digest: Digest,
    ) -> PendingLookup {
        let own = self.own_pending_age(instance, kind, digest);
        let own = own.map(|since| PendingEntry { node: None, since });
        let mut lookup = PendingLookup { entries: own.into_iter().collect(), unresponsive: None };

        let borrowed = match ask {
            Ask::Holders => self.borrow_mirrors(view, instance, kind, &[digest]).await,
            Ask::All => None,
        };
        let item = Item::of(instance, kind, digest);
        let mut holders = Vec::new();
        let mut others = Vec::new();
        let unmirrored =
            self.visit_mirrors(view, borrowed.as_deref(), |writer, mirror| match ask {
                Ask::Holders if !mirror.has(&item) => {}
                // Any holder of a result may have a version that replaces those of the others. So
                // only one whose twin is a member may be skipped.
                Ask::Holders if kind == EntryKind::Blob || has_twin(view, mirror, &item) => {
                    holders.push(Arc::clone(writer));
                }
                Ask::Holders | Ask::All => others.push(Arc::clone(writer)),
            });
        others.extend(unmirrored);
        if holders.is_empty() && others.is_empty() {
            return lookup;
        }

        let keys = Arc::from([key(instance, kind, digest)]);
        let query =
            async |writer: Arc<WriterClient>| (writer.id().clone(), writer.query(&keys).await);
        let holders = self.all_but_a_slow_last(holders.into_iter().map(&query).collect());
        let (holders, others) = futures::join!(holders, join_all(others.into_iter().map(&query)));
        for (id, response) in holders.into_iter().chain(others) {
            match response {
                Some(found) => lookup.entries.extend(
                    found.first().map(|&(_, since)| PendingEntry { node: Some(id), since }),
                ),
                None if view.contains(&id) => lookup.unresponsive = Some(id),
                None => {}
            }
        }
        lookup
    }

    /// Finds a blob of another writer whose size is unknown; the size in `hash` is ignored. A
    /// writer that does not answer counts as not having it.
    pub(crate) async fn find_by_hash(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        hash: Digest,
    ) -> Option<Digest> {
        let borrowed = self.borrow_mirrors(view, instance, EntryKind::Blob, &[hash]).await;
        let item = Item::of(instance, EntryKind::Blob, hash);
        let mut size_bytes = None;
        let unmirrored = self.visit_mirrors(view, borrowed.as_deref(), |_, mirror| {
            size_bytes = size_bytes.or(mirror.size_bytes(&item.key));
        });
        if let Some(size_bytes) = size_bytes {
            return Digest::from_raw(hash.function(), hash.hash(), size_bytes).ok();
        }
        let query = async |writer: Arc<WriterClient>| {
            let request = key(instance, EntryKind::Blob, hash);
            let path = "/bbb.peer.v1.Node/FindPendingByHash";
            let within = self.connections.timeouts().pending;
            let response =
                self.connections.call(writer.id(), WaitsFor::Node, path, request, within).await;
            let proto::FindPendingByHashResponse { digest } = response.ok()?;
            wire::read_digest(&digest?).filter(|digest| digest.hash() == hash.hash())
        };
        let mut responses: FuturesUnordered<_> = unmirrored.into_iter().map(&query).collect();
        while let Some(response) = responses.next().await {
            if response.is_some() {
                return response;
            }
        }
        None
    }

    /// Visits the complete mirrors, own or `borrowed`, and returns the writers that have none.
    pub(super) fn visit_mirrors(
        &self,
        view: &ClusterView,
        borrowed: Option<&BorrowedMirrors>,
        mut visit: impl FnMut(&Arc<WriterClient>, &Mirror),
    ) -> Vec<Arc<WriterClient>> {
        let mut unmirrored = Vec::new();
        for (id, known) in self.current(view).iter() {
            if known.mirror.is_complete() {
                visit(&known.writer, &known.mirror);
            } else if let Some(mirror) = borrowed.and_then(|borrowed| borrowed.of(id))
                && known.doubted_until <= Instant::now()
            {
                visit(&known.writer, mirror);
            } else {
                unmirrored.push(Arc::clone(&known.writer));
            }
        }
        unmirrored
    }

    /// Each entry is on two nodes, so a frozen one need not hold up the lookup, unless the other
    /// has failed.
    async fn all_but_a_slow_last(
        &self,
        mut queries: FuturesUnordered<impl Future<Output = Response>>,
    ) -> Vec<Response> {
        let mut responses: Vec<Response> = Vec::new();
        while queries.len() > usize::from(responses.iter().all(|(_, answer)| answer.is_some())) {
            responses.extend(queries.next().await);
        }
        let last = timeout(self.connections.timeouts().last_holder, queries.next());
        responses.extend(last.await.unwrap_or_default());
        responses
    }
}

fn has_twin(view: &ClusterView, mirror: &Mirror, item: &Item) -> bool {
    mirror.twin(item).is_some_and(|twin| view.members().iter().any(|it| it.id.name == *twin))
}

/// Asks a writer which of `blobs` are pending there, until it fails to answer.
async fn pending_on(
    writer: &WriterClient,
    instance: &InstanceName,
    blobs: &[Digest],
) -> Vec<Digest> {
    let mut pending = Vec::new();
    for blobs in blobs.chunks(MAX_KEYS_PER_QUERY) {
        let keys = blobs.iter().map(|blob| key(instance, EntryKind::Blob, *blob)).collect();
        let Some(found) = writer.query(&keys).await else { break };
        pending.extend(found.into_iter().map(|(at, _)| blobs[at]));
    }
    pending
}
