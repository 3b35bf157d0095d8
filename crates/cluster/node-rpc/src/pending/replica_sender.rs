//! Replicates this node's pending write-backs to one peer, so that an acknowledged write survives
//! the loss of this node before its upload. Small replicas share calls, and a larger one is a
//! streaming call.

use std::{future::ready, iter, sync::Arc, time::Duration};

use bbb_batcher::{BatchKey, BatchLimits, Batcher};
use bbb_digest::{Digest, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_store::{Cas, CasExt as _, EntryKind, ReadOptions};
use bbb_sync::Budget;
use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::Semaphore;
use tonic::Status;

use super::key;
use crate::{CallError, Connections, Peer, call::WaitsFor, proto};

/// The most data in one message.
const PIECE_BYTES: usize = 256 << 10;

/// Replicas up to this size share calls, and never wait for larger ones.
const MAX_SMALL_BYTES: u64 = 64 << 10;

/// A full call stays below the service's limit even with the longest instance names.
const SHARED_CALLS: BatchLimits = BatchLimits { calls: 8, requests: 256, bytes: 512 << 10 };

/// The memory for the small replicas that are on their way to one node.
const SMALL_BUDGET_BYTES: u64 = 8 << 20;

/// How many other replicas are in flight to one node.
const MAX_LARGE_IN_FLIGHT: usize = 8;

/// The transfer rate assumed for timeouts. It is low, because all replicas may share a slow network
/// or disk.
const SLOWEST_BYTES_PER_S: u64 = 2 << 20;

/// The content of a replica.
#[derive(Clone)]
pub(crate) enum ReplicaData<'a> {
    /// The blob is in this store.
    Blob(&'a dyn Cas),
    /// The encoded result.
    Result(Bytes),
}

/// The sending end for one node.
pub(crate) struct ReplicaSender {
    /// A connection of its own. On the shared one, a replica could queue behind calls that wait for
    /// the bucket.
    peer: Arc<Peer>,
    /// The timeout of one call, before the time for the replica's size is added.
    within: Duration,
    small: Arc<Batcher<SmallReplicas>>,
    small_budget: Budget,
    large: Semaphore,
}

/// The replicas that can share a call.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SmallReplicas;

impl BatchKey for SmallReplicas {
    type Request = proto::HoldCopyRequest;
    /// The error says why the node does not have the replica.
    type Response = Result<(), String>;

    fn limits(&self) -> BatchLimits {
        SHARED_CALLS
    }

    fn response_bytes(copy: &proto::HoldCopyRequest) -> u64 {
        copy.data.len() as u64
    }
}

impl ReplicaSender {
    pub(super) fn new(connections: &Connections, id: &MemberId, group: &TaskGroup) -> Self {
        let peer = Arc::new(connections.connect(id));
        let within = connections.timeouts().replication;
        let callee = Arc::clone(&peer);
        let small = Batcher::new(group, move |SmallReplicas, copies| {
            send_together(Arc::clone(&callee), copies, within).boxed()
        });
        let small_budget = Budget::new(SMALL_BUDGET_BYTES);
        Self { peer, within, small, small_budget, large: Semaphore::new(MAX_LARGE_IN_FLIGHT) }
    }

    /// Returns once the node has queued the replica. `me` is this node.
    pub(crate) async fn send(
        &self,
        me: &MemberId,
        instance: &InstanceName,
        digest: Digest,
        data: ReplicaData<'_>,
    ) -> Result<(), String> {
        let (kind, size_bytes) = match &data {
            ReplicaData::Blob(_) => (EntryKind::Blob, digest.size_bytes()),
            ReplicaData::Result(bytes) => (EntryKind::Result, bytes.len() as u64),
        };
        let header = || proto::CopyHeader {
            key: Some(key(instance, kind, digest)),
            size_bytes,
            origin_name: me.name.to_string(),
            origin_generation: me.generation,
        };
        if size_bytes <= MAX_SMALL_BYTES {
            let _memory = self.small_budget.reserve(size_bytes).await;
            let data = data.read_small(digest).await.map_err(|error| error.to_string())?;
            let copy = proto::HoldCopyRequest { header: Some(header()), data };
            if let Some(held) = self.small.submit(&SmallReplicas, copy).await {
                return held;
            }
        }
        Box::pin(self.send_alone(header(), digest, data)).await.map_err(|error| error.to_string())
    }

    async fn send_alone(
        &self,
        header: proto::CopyHeader,
        digest: Digest,
        data: ReplicaData<'_>,
    ) -> Result<(), CallError> {
        let _slot = self.large.acquire().await;
        let permits = self.peer.acquire_permits(WaitsFor::Node)?;
        let content = data.open(digest).await;
        let content = content
            .map_err(|error| CallError::Refused(Box::new(Status::data_loss(error.to_string()))))?;
        let within = self.within + Duration::from_secs(header.size_bytes / SLOWEST_BYTES_PER_S);
        // After a read error the data ends early, and the other node refuses it.
        let pieces =
            content.scan((), |(), bytes| ready(bytes.ok().map(pieces))).flat_map(stream::iter);
        let first = proto::HoldCopyRequest { header: Some(header), data: Bytes::new() };
        let messages = stream::iter([first])
            .chain(pieces.map(|data| proto::HoldCopyRequest { header: None, data }));
        let sent = self
            .peer
            .client_streaming(permits, "/bbb.peer.v1.Node/HoldCopy", messages.boxed(), within)
            .await;
        sent.map(|proto::HoldCopyResponse {}| ())
    }
}

impl ReplicaData<'_> {
    async fn read_small(&self, digest: Digest) -> bbb_store::Result<Bytes> {
        match self {
            Self::Blob(local) => local.get_bytes(digest, MAX_SMALL_BYTES).await,
            Self::Result(bytes) => Ok(bytes.clone()),
        }
    }

    async fn open(
        self,
        digest: Digest,
    ) -> bbb_store::Result<BoxStream<'static, bbb_store::Result<Bytes>>> {
        match self {
            Self::Blob(local) => Ok(local.get(digest, ReadOptions::ALL).await?.into_stream()),
            Self::Result(bytes) => Ok(stream::iter([Ok(bytes)]).boxed()),
        }
    }
}

/// If the node refuses the call as a whole, this returns nothing, and each replica is sent alone.
async fn send_together(
    peer: Arc<Peer>,
    copies: Vec<proto::HoldCopyRequest>,
    within: Duration,
) -> Vec<Result<(), String>> {
    let count = copies.len();
    let call = async {
        let permits = peer.acquire_permits(WaitsFor::Node)?;
        let request = proto::HoldCopiesRequest { copies };
        peer.call(permits, "/bbb.peer.v1.Node/HoldCopies", request, within).await
    };
    match call.await {
        Ok(proto::HoldCopiesResponse { refusals }) => {
            refusals.into_iter().map(|why| if why.is_empty() { Ok(()) } else { Err(why) }).collect()
        }
        Err(CallError::Refused(_)) => Vec::new(),
        Err(error) => vec![Err(error.to_string()); count],
    }
}

fn pieces(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(PIECE_BYTES))))
}
