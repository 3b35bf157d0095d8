//! Decides whether this node hears of each pending entry, and looks entries up for one that does
//! not (ADR 159).
//!
//! A *listener* gets the announcements of all writers, and so has their mirrors. In a large cluster
//! only the leader and the nodes that have had clients listen. The others are *quiet*, and cost a
//! write nothing. For each lookup, a quiet node borrows the relevant part of a listener's mirrors.
//! It asks the writers themselves if no listener answers, or has no complete mirror of them.

use std::{collections::HashMap, sync::Arc};

use bbb_batcher::{BatchKey, BatchLimits, Batcher};
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use bbb_store::EntryKind;
use bbb_sync::lock;
use futures::FutureExt as _;
use tokio::sync::watch;

use super::{
    WriteBackNodes, key,
    mirror::{Item, Mirror},
    read_key,
    writer::MAX_KEYS_PER_QUERY,
};
use crate::{Connections, call::WaitsFor, proto};

/// With fewer other writers than this, every node listens. An announcement to all is cheap then.
const MIN_WRITERS_FOR_QUIET: usize = 8;

/// How many listeners a lookup tries, one after the other.
const MAX_LISTENERS_ASKED: usize = 2;

/// The requests have keys, which are counted as bytes.
const LIMITS: BatchLimits =
    BatchLimits { calls: 2, requests: MAX_KEYS_PER_QUERY, bytes: MAX_KEYS_PER_QUERY as u64 };

/// How often a node has changed between listening and being quiet. It begins as a listener. The
/// count lets a writer ignore an introduction that a later one has overtaken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListeningChanges(pub(crate) u64);

/// A listener's complete mirrors, reduced to the requested entries. The key is the generation and
/// the name of a writer.
#[derive(Default)]
pub(super) struct BorrowedMirrors(HashMap<u64, Vec<(String, Mirror)>>);

/// The lookups that can share a call to this listener.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Listener(MemberId);

impl ListeningChanges {
    pub(crate) const fn is_listening(self) -> bool {
        self.0.is_multiple_of(2)
    }
}

impl BorrowedMirrors {
    pub(super) fn of(&self, writer: &MemberId) -> Option<&Mirror> {
        let mut mirrors = self.0.get(&writer.generation)?.iter();
        mirrors.find(|(name, _)| **name == *writer.name).map(|(_, mirror)| mirror)
    }

    fn new(lists: Vec<proto::PendingList>) -> Self {
        let mut borrowed = Self::default();
        for list in lists {
            let mut mirror = Mirror::new();
            mirror.add(&list, /* other */ None, /* room */ usize::MAX);
            borrowed.0.entry(list.generation).or_default().push((list.holder, mirror));
        }
        borrowed
    }
}

impl BatchKey for Listener {
    type Request = Vec<proto::PendingKey>;
    type Response = Arc<BorrowedMirrors>;

    fn limits(&self) -> BatchLimits {
        LIMITS
    }

    fn response_bytes(keys: &Self::Request) -> u64 {
        keys.len() as u64
    }
}

pub(super) fn start(connections: &Arc<Connections>, group: &TaskGroup) -> Arc<Batcher<Listener>> {
    let connections = Arc::clone(connections);
    Batcher::new(group, move |Listener(listener), lookups| {
        ask(Arc::clone(&connections), listener, lookups).boxed()
    })
}

async fn ask(
    connections: Arc<Connections>,
    listener: MemberId,
    lookups: Vec<Vec<proto::PendingKey>>,
) -> Vec<Arc<BorrowedMirrors>> {
    let count = lookups.len();
    let request = proto::FindPendingRequest { keys: lookups.into_iter().flatten().collect() };
    let path = "/bbb.peer.v1.Node/FindInMirrors";
    let within = connections.timeouts().hint_batch;
    match connections.call(&listener, WaitsFor::Node, path, request, within).await {
        Ok(proto::FindInMirrorsResponse { mirrors }) => {
            let shared = Arc::new(BorrowedMirrors::new(mirrors));
            vec![shared; count]
        }
        Err(error) => {
            tracing::debug!(%listener, %error, "Failed to ask a listener for pending entries");
            Vec::new()
        }
    }
}

impl WriteBackNodes {
    /// Makes this node a listener or quiet, as its role requires, and announces a change.
    pub(crate) fn choose_listening(&self, view: &ClusterView, has_clients: bool) {
        let mut others = self.current(view);
        let must_listen =
            has_clients || view.leader().id == *view.me() || others.len() < MIN_WRITERS_FOR_QUIET;
        // Both locks are held, so that no introduction says "quiet" while a mirror counts as
        // complete, and no list that was requested by a listener arrives after the gap.
        let mut changes = lock(&self.listening);
        if changes.is_listening() == must_listen {
            return;
        }
        changes.0 += 1;
        others.values_mut().for_each(|known| known.mirror.note_gap());
        drop((changes, others));
        for member in view.others() {
            self.subscribers.introduce_again(&member.id);
        }
    }

    pub(crate) fn listening_changes(&self) -> ListeningChanges {
        *lock(&self.listening)
    }

    pub(crate) fn is_listening(&self) -> bool {
        self.listening_changes().is_listening()
    }

    /// For a quiet node, what a listener knows of at most [`MAX_KEYS_PER_QUERY`] entries. That
    /// covers every write that was acknowledged before this call.
    pub(super) async fn borrow_mirrors(
        &self,
        view: &ClusterView,
        instance: &InstanceName,
        kind: EntryKind,
        digests: &[Digest],
    ) -> Option<Arc<BorrowedMirrors>> {
        if self.is_listening() {
            return None;
        }
        for listener in self.nearest_listeners(view) {
            let keys = digests.iter().map(|digest| key(instance, kind, *digest)).collect();
            if let Some(borrowed) = Box::pin(self.listeners.submit(&listener, keys)).await {
                return Some(borrowed);
            }
        }
        None
    }

    /// Answers another node's [`Self::borrow_mirrors`].
    pub(crate) async fn handle_find_in_mirrors(
        &self,
        view: &watch::Receiver<Arc<ClusterView>>,
        keys: &[proto::PendingKey],
    ) -> proto::FindInMirrorsResponse {
        self.meeting.ended().await;
        let view = Arc::clone(&view.borrow());
        let mut items = Vec::new();
        let mut own = Vec::new();
        for (instance, kind, digest) in keys.iter().filter_map(read_key) {
            items.push(Item::of(&instance, kind, digest));
            let pending = self.own.get().and_then(|queue| match kind {
                EntryKind::Blob => queue.blob_by_hash(&instance, digest),
                EntryKind::Result => queue.result(&instance, digest).map(|_| digest),
            });
            own.extend(pending.map(|digest| Item::of(&instance, kind, digest)));
        }
        let list = |id: &MemberId, items| proto::PendingList {
            generation: id.generation,
            ..proto::PendingList::of(&id.name, items)
        };
        let mut mirrors = vec![list(view.me(), own)];
        self.visit_mirrors(&view, /* borrowed */ None, |writer, mirror| {
            let found =
                |&Item { key, .. }| Some(Item { key, size_bytes: mirror.size_bytes(&key)? });
            mirrors.push(list(writer.id(), items.iter().filter_map(found).collect()));
        });
        proto::FindInMirrorsResponse { mirrors }
    }

    /// Those in this node's zone come first. Among equals, each quiet node begins at another one.
    fn nearest_listeners(&self, view: &ClusterView) -> Vec<Listener> {
        let others = lock(&self.others);
        let listens =
            |id: &&MemberId| others.get(id).is_some_and(|known| known.listening.is_listening());
        let mut listeners = Vec::from_iter(view.others().map(|member| &member.id).filter(listens));
        let first = view.members().iter().position(|member| member.id == *view.me());
        let first = first.and_then(|position| position.checked_rem(listeners.len()));
        listeners.rotate_left(first.unwrap_or(0));
        listeners.sort_by_key(|id| view.is_in_other_zone(id));
        listeners.into_iter().take(MAX_LISTENERS_ASKED).cloned().map(Listener).collect()
    }
}
