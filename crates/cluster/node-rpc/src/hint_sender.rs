//! After this node has written a blob, tells the digest's owner nodes that the blob is on this
//! node's disk. With that hint, an owner can read the blob from here instead of from the bucket.
//!
//! Each owner has at most one batch in flight while the next accumulates. Delivery is best effort.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex},
};

use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_sync::lock;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use crate::{
    CallError, Connections,
    call::WaitsFor,
    proto,
    stats::{Counters, add},
    wire,
};

/// Maximum number of hints per message, which makes a few hundred kilobytes.
const MAX_BATCH: usize = 4096;

/// Maximum number of queued hints per owner. Further ones are dropped.
const MAX_QUEUED: usize = 4 * MAX_BATCH;

pub(crate) struct HintSender {
    /// This node's name, which the hints give as the location.
    name: Arc<str>,
    connections: Arc<Connections>,
    counters: Arc<Counters>,
    group: TaskGroup,
    /// Queued hints by owner. An entry exists while a task is sending to that owner.
    queues: Mutex<HashMap<MemberId, Vec<PendingHint>>>,
}

/// States that a blob is on this node's disk and in the bucket.
#[derive(Clone)]
pub(crate) struct LocationHint {
    pub(crate) instance: InstanceName,
    pub(crate) digest: Digest,
}

/// A queued hint, and the channel that wakes its writer after the delivery attempt.
struct PendingHint {
    hint: LocationHint,
    attempted: oneshot::Sender<()>,
}

impl HintSender {
    pub(crate) fn new(
        name: Arc<str>,
        connections: Arc<Connections>,
        counters: Arc<Counters>,
        group: &TaskGroup,
    ) -> Arc<Self> {
        let group = group.clone();
        Arc::new(Self { name, connections, counters, group, queues: Mutex::default() })
    }

    /// Sends a hint to `owners` and waits for delivery for at most `PeerTimeouts::hint_wait`.
    pub(crate) async fn notify(
        self: &Arc<Self>,
        owners: impl IntoIterator<Item = &MemberId>,
        hint: LocationHint,
    ) {
        let deadline = Instant::now() + self.connections.timeouts().hint_wait;
        let attempted: Vec<_> =
            owners.into_iter().filter_map(|owner| self.queue(owner, hint.clone())).collect();
        for attempted in attempted {
            // Hints are best effort, so failures and timeouts are ignored.
            let _outcome = timeout_at(deadline, attempted).await;
        }
    }

    /// Queues a hint and starts the owner's sending task if needed. Returns `None` if the queue is
    /// full.
    fn queue(
        self: &Arc<Self>,
        owner: &MemberId,
        hint: LocationHint,
    ) -> Option<oneshot::Receiver<()>> {
        let (attempted, is_attempted) = oneshot::channel();
        let hint = PendingHint { hint, attempted };
        let mut queues = lock(&self.queues);
        match queues.get_mut(owner) {
            Some(batch) if batch.len() >= MAX_QUEUED => {
                add(&self.counters.hints_dropped, 1);
                return None;
            }
            Some(batch) => batch.push(hint),
            None => {
                queues.insert(owner.clone(), vec![hint]);
                drop(queues);
                let hint_sender = Arc::clone(self);
                let owner = owner.clone();
                let sending = async move { hint_sender.send_all(owner).await };
                self.group.spawn_until_stop("hints", sending);
            }
        }
        Some(is_attempted)
    }

    /// Sends batches to an owner until its queue is empty.
    async fn send_all(self: Arc<Self>, owner: MemberId) {
        // Removes the queue on cancellation too, so that the next hint starts a new task.
        let mut guard = QueueGuard { hint_sender: &self, owner: &owner, is_removed: false };
        while let Some(batch) = self.next_batch(&owner) {
            let count = batch.len() as u64;
            let request = self.message(&batch);
            match self.send(&owner, request).await {
                Ok(proto::HoldResponse {}) => add(&self.counters.hints_sent, count),
                Err(error) => {
                    tracing::debug!(%owner, count, %error, "Failed to send blob-location hints to the owner");
                    add(&self.counters.hints_dropped, count);
                }
            }
            for hint in batch {
                // The writer may have stopped waiting.
                let _left = hint.attempted.send(());
            }
        }
        guard.is_removed = true;
    }

    async fn send(
        &self,
        owner: &MemberId,
        request: proto::HoldRequest,
    ) -> Result<proto::HoldResponse, CallError> {
        let peer = self.connections.to(owner);
        let permits = peer.acquire_permits(WaitsFor::Node)?;
        add(&self.counters.hint_calls, 1);
        peer.call(
            permits,
            "/bbb.peer.v1.Node/Hold",
            request,
            self.connections.timeouts().hint_batch,
        )
        .await
    }

    /// Takes the next batch. If the queue is empty, removes it and returns `None`.
    fn next_batch(&self, owner: &MemberId) -> Option<Vec<PendingHint>> {
        let mut queues = lock(&self.queues);
        let batch = queues.get_mut(owner)?;
        if batch.is_empty() {
            queues.remove(owner);
            return None;
        }
        let rest = batch.split_off(batch.len().min(MAX_BATCH));
        Some(mem::replace(batch, rest))
    }

    /// Encodes a batch for `Hold`, the call by which a node says which blobs it holds.
    fn message(&self, batch: &[PendingHint]) -> proto::HoldRequest {
        let mut holdings: HashMap<&InstanceName, Vec<proto::Digest>> = HashMap::new();
        for PendingHint { hint, .. } in batch {
            let digests = holdings.entry(&hint.instance).or_default();
            digests.push(wire::digest(hint.digest));
        }
        let holding = |(instance, digests): (&InstanceName, _)| proto::Holding {
            instance_name: instance.to_string(),
            digests,
        };
        proto::HoldRequest {
            holder: self.name.to_string(),
            holdings: holdings.into_iter().map(holding).collect(),
        }
    }
}

/// Removes an owner's queue if its sending task is cancelled.
struct QueueGuard<'a> {
    hint_sender: &'a HintSender,
    owner: &'a MemberId,
    /// Whether the queue is already removed. A queue that exists after that belongs to another
    /// task.
    is_removed: bool,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        if !self.is_removed {
            lock(&self.hint_sender.queues).remove(self.owner);
        }
    }
}
