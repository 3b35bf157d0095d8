//! The client for one peer with `--write_back`: queries which blobs and results the peer has not
//! uploaded to the bucket yet. One call is in flight, while the queries for the next accumulate.

use std::{sync::Arc, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_sync::Breaker;
use bbb_tiers::PendingAge;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use super::replica_sender::ReplicaSender;
use crate::{Connections, Peer, proto};

/// The most keys in one query. A call takes queries until it has this many keys, so it has fewer
/// than twice as many. That fits the service's limit of 1 MiB even with the longest instance names.
pub(super) const MAX_KEYS_PER_QUERY: usize = 1024;

/// The most queries that wait for the next call. Further callers wait for a place.
const MAX_QUEUED_QUERIES: usize = 4096;

/// The answer to one query: the positions of the pending keys in it, each with how long it has been
/// pending.
pub(super) type QueryResponse = Vec<(usize, PendingAge)>;

struct PendingQuery {
    keys: Arc<[proto::PendingKey]>,
    /// Dropped if the call fails.
    reply: oneshot::Sender<QueryResponse>,
}

/// Another node with `--write_back`. Its task ends when this is dropped.
pub(crate) struct WriterClient {
    pub(crate) replica_sender: ReplicaSender,
    id: MemberId,
    queries: mpsc::Sender<PendingQuery>,
    /// Not the peer's usual breaker, which opens after timeouts short enough to hit a node that is
    /// merely busy.
    breaker: Arc<Breaker>,
    within: Duration,
}

impl WriterClient {
    pub(super) fn start(connections: &Connections, id: &MemberId, group: &TaskGroup) -> Self {
        // On the shared connection, a query could queue behind calls that wait for its answer.
        let peer = connections.connect(id);
        let within = connections.timeouts().pending;
        let (queries, queue) = mpsc::channel(MAX_QUEUED_QUERIES);
        group.spawn_until_stop("pending lookups", send_all(peer, queue, within));
        let replica_sender = ReplicaSender::new(connections, id, group);
        Self { replica_sender, id: id.clone(), queries, breaker: Arc::default(), within }
    }

    pub(crate) const fn id(&self) -> &MemberId {
        &self.id
    }

    /// Asks which of `keys` are pending. The query never joins a call that is already in flight, so
    /// the response reflects every write that was acknowledged before. Returns `None` if the call
    /// fails or the circuit breaker is open.
    pub(super) async fn query(&self, keys: &Arc<[proto::PendingKey]>) -> Option<QueryResponse> {
        let permit = self.breaker.enter(Instant::now())?;
        let (reply, answered) = oneshot::channel();
        let response = async {
            self.queries.send(PendingQuery { keys: Arc::clone(keys), reply }).await.ok()?;
            answered.await.ok()
        };
        let found = timeout(self.within, response).await.ok().flatten();
        if found.is_some() {
            permit.answered();
        } else {
            permit.failed(Instant::now());
        }
        found
    }
}

/// Sends the queued queries, many to a call, until the client is dropped.
async fn send_all(peer: Peer, mut queue: mpsc::Receiver<PendingQuery>, within: Duration) {
    while let Some(first) = queue.recv().await {
        let mut keys = first.keys.to_vec();
        let mut batch = vec![first];
        while keys.len() < MAX_KEYS_PER_QUERY
            && let Ok(query) = queue.try_recv()
        {
            keys.extend_from_slice(&query.keys);
            batch.push(query);
        }
        if batch.iter().all(|query| query.reply.is_closed()) {
            continue;
        }
        let request = proto::FindPendingRequest { keys };
        match peer
            .call(peer.force_permits(), "/bbb.peer.v1.Node/FindPending", request, within)
            .await
        {
            Ok(proto::FindPendingResponse { found, .. }) => distribute(found, batch),
            Err(error) => {
                tracing::debug!(?peer, %error, "Failed to ask a node for its pending entries");
            }
        }
    }
}

/// Gives each query its part of the answer.
fn distribute(mut found: Vec<proto::FoundPending>, batch: Vec<PendingQuery>) {
    found.sort_unstable_by_key(|found| found.index);
    let mut found = found.into_iter().peekable();
    let mut start = 0;
    for PendingQuery { keys, reply } in batch {
        let end = start + keys.len();
        let part = std::iter::from_fn(|| found.next_if(|found| (found.index as usize) < end));
        let part = part.map(|proto::FoundPending { index, age_us, copy_age_us }| {
            // `copy_age_us` is set for a replica. Neither age is set for an entry that has waited
            // for minutes, or over a restart.
            let since = match (age_us, copy_age_us) {
                (Some(age_us), _) => PendingAge::Recently(Duration::from_micros(age_us)),
                (None, Some(age_us)) => PendingAge::Copied(Duration::from_micros(age_us)),
                (None, None) => PendingAge::Long,
            };
            (index as usize - start, since)
        });
        // The caller may have stopped waiting.
        let _left = reply.send(part.collect());
        start = end;
    }
}
