//! The peer tier: other nodes' caches, between this node's disk and the bucket.
//!
//! Rendezvous hashing gives each digest an owner node, and a second owner as a fallback. A node
//! that misses locally asks the owner. The owner fetches the blob once for all callers: from a node
//! that has reported the blob on its disk to either owner (a location hint), or else from the
//! bucket. Popular blobs thus collect at their owners, and nothing is copied in advance.
//!
//! [`Tiers`](bbb_tiers::Tiers) has two stacks of layers, its *routes*. This tier provides a backing
//! store for each: `own` for digests that this node owns and for requests from peers, and
//! `remote_owned` for the rest. `own` asks peers only for what is on their disks, so requests
//! cannot loop even while nodes disagree about ownership.
//!
//! Before the bucket, both routes look for pending write-backs ([`WriteBackNodes`]). Nodes answer
//! such requests from their own queues and mirrors, so these cannot loop either. A small pending
//! blob is read straight from a node that has announced it.
//!
//! Only the bucket acknowledges writes to this tier. A dead, slow or failing peer costs a bounded
//! time before the fallback to the bucket, and a failure is never reported as a miss. Peers are
//! trusted: connections are mutually authenticated, and whole blobs are hashed again as they
//! arrive.

mod batches;
mod copies;
mod fetch;
pub(crate) use fetch::{READ, ReadChunk};
mod index;
mod meeting;
mod own;
mod peer_read;
mod pending;
mod remote_owned;

use std::{
    fmt,
    sync::{Arc, Weak},
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, ListedNodes, MemberId};
use bbb_store::{ActionCache, BackingStore, BackingStores, BucketIndex, Cas, Result, SharedStore};
use bbb_sync::Throttle;
use bbb_tiers::{Owners, PendingEntries};
use tokio::sync::watch;

use crate::{
    Connections, Peer, PeerStats, PeerTimeouts, WriteBackNodes,
    hint_sender::{HintSender, LocationHint},
    hints::LocationHints,
    stats::{Counters, add},
    wire,
};

/// Settings of the peer tier.
#[derive(Clone, Debug)]
pub struct PeerTierSettings {
    /// Approximate memory limit for received hints.
    pub hints_bytes: u64,
    /// Shows whether nodes may run that this one does not reach.
    pub listed: ListedNodes,
}

impl Default for PeerTierSettings {
    fn default() -> Self {
        Self { hints_bytes: 16 << 20, listed: ListedNodes::default() }
    }
}

/// This node's access to the caches of its peers.
pub struct PeerTier {
    bucket: Arc<dyn SharedStore>,
    pub(crate) view: watch::Receiver<Arc<ClusterView>>,
    listed: ListedNodes,
    connections: Arc<Connections>,
    writers: Arc<WriteBackNodes>,
    batches: batches::Batches,
    hints: LocationHints,
    hint_sender: Arc<HintSender>,
    counters: Arc<Counters>,
    no_replica_log: Throttle,
}

impl PeerTier {
    /// Creates the tier. Hints and batches are sent by tasks in `group`, which must be stopped
    /// after all readers and writers.
    pub fn new(
        settings: &PeerTierSettings,
        bucket: Arc<dyn SharedStore>,
        view: watch::Receiver<Arc<ClusterView>>,
        connections: Arc<Connections>,
        writers: Arc<WriteBackNodes>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let name = Arc::clone(&view.borrow().me().name);
        let counters = Arc::new(Counters::default());
        let hint_sender =
            HintSender::new(name, Arc::clone(&connections), Arc::clone(&counters), group);
        let batches = batches::Batches::new(&connections, &counters, group);
        let hints = LocationHints::new(settings.hints_bytes);
        Arc::new(Self {
            bucket,
            view,
            listed: settings.listed.clone(),
            connections,
            writers,
            batches,
            hints,
            hint_sender,
            counters,
            no_replica_log: Throttle::default(),
        })
    }

    /// Lets peers find this node's pending write-backs, and exchanges replicas of them with peers.
    /// Call it before the node serves. A task in `group` ends write-back once this node is leaving
    /// and the cluster has other members.
    pub fn share_pending(self: &Arc<Self>, entries: PendingEntries, group: &TaskGroup) {
        let replicator: Weak<Self> = Arc::downgrade(self);
        entries.replicate_to(replicator);
        self.writers.share(entries.clone());
        let mut view = self.view.clone();
        // A draining node uploads its queue at once. If it has peers, it also writes new entries
        // through, because they cannot read pending entries once its port is closed.
        let end_write_back = async move {
            if view.wait_for(|view| view.own().properties.is_stopping()).await.is_ok() {
                entries.prepare_stop();
            }
            let leaves =
                |view: &Arc<ClusterView>| view.own().properties.is_stopping() && !view.is_alone();
            if view.wait_for(leaves).await.is_ok() {
                entries.stop_adding();
            }
        };
        group.spawn_until_stop("end of write-back", end_write_back);
    }

    /// Adds the results that are pending on other nodes to `results`, the action cache of this
    /// node's clients.
    pub fn with_pending_results(
        self: &Arc<Self>,
        instance: &InstanceName,
        results: Arc<dyn ActionCache>,
    ) -> Arc<dyn ActionCache> {
        Arc::new(pending::WithPendingResults {
            instance_tier: self.instance_tier(instance),
            results,
        })
    }

    /// Decides whether this node hears of every pending write, which it needs if it `has_clients`.
    /// Call it every second or so. Without that, it always does.
    pub fn choose_listening(&self, has_clients: bool) {
        self.writers.choose_listening(&self.current_view(), has_clients);
    }

    /// Peer traffic since this node started.
    pub fn stats(&self) -> PeerStats {
        let zone_bytes = self.connections.zone_bytes();
        PeerStats { hints: self.hints.len() as u64, zone_bytes, ..self.counters.stats() }
    }

    /// Finds a blob of unknown size among the pending writes of other nodes. The size in `hash` is
    /// ignored.
    pub async fn pending_by_hash(&self, instance: &InstanceName, hash: Digest) -> Option<Digest> {
        self.writers.meeting.ended().await;
        self.writers.find_by_hash(&self.current_view(), instance, hash).await
    }

    fn current_view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.borrow())
    }

    pub(crate) fn writers(&self) -> &WriteBackNodes {
        &self.writers
    }

    /// This node's current member id.
    pub(crate) fn me(&self) -> MemberId {
        self.view.borrow().me().clone()
    }

    /// The blob's location according to the hints, if that is another current member.
    pub(crate) fn hinted_location(
        &self,
        instance: &InstanceName,
        digest: Digest,
    ) -> Option<MemberId> {
        let location = self.hints.get(instance, digest)?;
        wire::other_member(&self.view.borrow(), &location).cloned()
    }

    /// Records hints from a peer.
    pub(crate) fn record_hints(&self, instance: &InstanceName, digests: &[Digest], location: &str) {
        add(&self.counters.hints_received, digests.len() as u64);
        for digest in digests {
            self.hints.insert(instance, *digest, location);
        }
    }

    /// The owners of a digest, best first.
    fn owners(&self, digest: Digest) -> impl Iterator<Item = Owner> + use<> {
        let view = self.view.borrow();
        let owner =
            |id: &MemberId| if id == view.me() { Owner::Me } else { Owner::Other(id.clone()) };
        view.owners(digest.hash()).map(|id| id.map(owner)).into_iter().flatten()
    }

    fn peer(&self, id: &MemberId) -> Arc<Peer> {
        self.connections.to(id)
    }

    fn instance_tier(self: &Arc<Self>, instance: &InstanceName) -> InstanceTier {
        let bucket = Arc::clone(&self.bucket).backing_store(instance).cas;
        InstanceTier { tier: Arc::clone(self), instance: instance.clone(), bucket }
    }
}

impl BackingStores for PeerTier {
    fn backing_store(self: Arc<Self>, instance: &InstanceName) -> BackingStore {
        let instance_tier = self.instance_tier(instance);
        let results = Arc::clone(&self.bucket).backing_store(instance).results;
        BackingStore { cas: Arc::new(own::OwnedCas { instance_tier }), results }
    }

    fn index(self: Arc<Self>) -> Option<Arc<dyn BucketIndex>> {
        Arc::clone(&self.bucket).index()
    }
}

impl Owners for PeerTier {
    fn is_own(&self, digest: &Digest) -> bool {
        let view = self.view.borrow();
        view.owners(digest.hash())[0] == Some(view.me())
    }

    fn remote_owned(self: Arc<Self>, instance: &InstanceName, own: Arc<dyn Cas>) -> Arc<dyn Cas> {
        Arc::new(remote_owned::RemoteOwnedCas { instance_tier: self.instance_tier(instance), own })
    }
}

/// An owner of a digest in this node's view.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Owner {
    Me,
    Other(MemberId),
}

impl Owner {
    fn other(self) -> Option<MemberId> {
        match self {
            Self::Me => None,
            Self::Other(id) => Some(id),
        }
    }
}

/// The per-instance state that both routes share.
#[derive(Clone, Debug)]
struct InstanceTier {
    tier: Arc<PeerTier>,
    instance: InstanceName,
    bucket: Arc<dyn Cas>,
}

impl InstanceTier {
    fn timeouts(&self) -> PeerTimeouts {
        self.tier.connections.timeouts()
    }

    /// Runs the write of a blob to the bucket, and notifies its owners that this node has a copy.
    async fn write_and_hint(
        &self,
        digest: Digest,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        write.await?;
        let mut owners = self.tier.owners(digest).peekable();
        // If this node is the first owner, no hint is needed: it finds the blob on its own disk,
        // and a node that takes over the ownership asks it as the second owner.
        if digest.is_empty() || owners.peek() == Some(&Owner::Me) {
            return Ok(());
        }
        let others: Vec<MemberId> = owners.filter_map(Owner::other).collect();
        let hint = LocationHint { instance: self.instance.clone(), digest };
        self.tier.hint_sender.notify(&others, hint).await;
        Ok(())
    }
}

impl fmt::Debug for PeerTier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTier").field("me", &self.me()).finish_non_exhaustive()
    }
}
