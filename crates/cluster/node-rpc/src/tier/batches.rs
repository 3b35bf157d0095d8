//! Batches concurrent requests to the same peer: reads of small whole blobs into `BatchReadBlobs`,
//! and blob-location queries into `Locate`.
//!
//! A batch is as slow as its slowest blob. So an owner first gets a batch for its disk only, and
//! just the misses share a call that may wait for the bucket. A request that a batch leaves
//! unanswered is repeated in a call of its own.

use std::sync::Arc;

use bbb_batcher::{BatchKey, BatchLimits, Batcher, SingleCall};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_membership::MemberId;
use bbb_reapi::{
    ToProto as _, function_code,
    proto::reapi::{BatchReadBlobsRequest, BatchReadBlobsResponse, batch_read_blobs_response},
};
use bbb_store::{Blob, Content, Encoding, ReadOptions};
use bytes::Bytes;
use futures::FutureExt as _;
use tonic::Code;

use super::{
    InstanceTier,
    peer_read::{PeerRead, verified},
};
use crate::{
    CallError, Connections,
    call::{PeerScope, WaitsFor},
    proto,
    stats::{Counters, add},
    wire,
};

const BATCH_READ: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

/// Larger blobs are read in calls of their own.
const MAX_BATCHED_BYTES: u64 = 64 << 10;

/// A node reads 64 blobs of a call at once, so a batch waits for the bucket no longer than a single
/// read.
const DISK_READS: BatchLimits = BatchLimits { calls: 4, requests: 64, bytes: 256 << 10 };

/// More calls, because each may wait for the bucket.
const OWNER_READS: BatchLimits = BatchLimits { calls: 32, ..DISK_READS };

const LOCATES: BatchLimits = BatchLimits { calls: 2, requests: 512, bytes: u64::MAX };

/// This node's batchers.
pub(super) struct Batches {
    reads: Arc<Batcher<ReadBatchKey>>,
    locates: Arc<Batcher<LocateBatchKey>>,
}

/// The reads that can share a `BatchReadBlobs` call.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ReadBatchKey {
    peer: MemberId,
    scope: PeerScope,
    instance: InstanceName,
    function: Function,
}

/// The queries that can share a `Locate` call.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LocateBatchKey {
    owner: MemberId,
    instance: InstanceName,
}

/// The result for one blob of a batch.
#[derive(Clone)]
pub(super) enum BatchedRead {
    /// Not verified yet.
    Found(Bytes),
    Missing,
    /// The peer was unreachable or too slow. Try another node.
    Unreachable,
    /// The peer could not serve the blob. Fall back to the bucket.
    Failed,
}

/// How a read goes on after the attempt to share a call.
pub(super) enum Batched<'a> {
    Done(PeerRead),
    /// The read needs a call of its own. Keep the guard, if any, until that call is answered: the
    /// batcher counts such calls, and starts batching when several are in flight.
    Single(Option<SingleCall<'a, ReadBatchKey>>),
}

impl BatchKey for ReadBatchKey {
    type Request = Digest;
    type Response = BatchedRead;

    fn limits(&self) -> BatchLimits {
        match self.scope {
            PeerScope::DiskOnly => DISK_READS,
            PeerScope::AllTiers => OWNER_READS,
        }
    }

    fn response_bytes(digest: &Digest) -> u64 {
        digest.size_bytes()
    }
}

impl BatchKey for LocateBatchKey {
    type Request = Digest;
    /// The names of the nodes that cache the blob.
    type Response = Vec<String>;

    fn limits(&self) -> BatchLimits {
        LOCATES
    }

    fn response_bytes(_: &Digest) -> u64 {
        0
    }
}

impl Batches {
    pub(super) fn new(
        connections: &Arc<Connections>,
        counters: &Arc<Counters>,
        group: &TaskGroup,
    ) -> Self {
        let sender =
            BatchSender { connections: Arc::clone(connections), counters: Arc::clone(counters) };
        let reader = sender.clone();
        Self {
            reads: Batcher::new(group, move |batch_key, digests| {
                reader.clone().read(batch_key, digests).boxed()
            }),
            locates: Batcher::new(group, move |batch_key, digests| {
                sender.clone().locate(batch_key, digests).boxed()
            }),
        }
    }
}

impl InstanceTier {
    /// Reads a small whole blob in a shared call, if other reads from `peer` are in flight.
    pub(super) async fn get_batched(
        &self,
        peer: &MemberId,
        scope: PeerScope,
        digest: Digest,
        options: ReadOptions,
    ) -> Batched<'_> {
        if !options.is_all() || digest.size_bytes() > MAX_BATCHED_BYTES {
            return Batched::Single(None);
        }
        let reads = &self.tier.batches.reads;
        let mut batch_key = ReadBatchKey {
            peer: peer.clone(),
            scope: PeerScope::DiskOnly,
            instance: self.instance.clone(),
            function: digest.function(),
        };
        if let Some(single) = reads.try_single(&batch_key) {
            return Batched::Single(Some(single));
        }
        let mut answer = reads.submit(&batch_key, digest).await;
        if scope == PeerScope::AllTiers
            && matches!(answer, Some(BatchedRead::Missing | BatchedRead::Failed))
        {
            batch_key.scope = scope;
            answer = reads.submit(&batch_key, digest).await;
        }
        let Some(answer) = answer else { return Batched::Single(None) };
        let counters = &self.tier.counters;
        add(&counters.reads, 1);
        Batched::Done(match answer {
            BatchedRead::Found(bytes) => {
                add(&counters.hits, 1);
                add(&counters.bytes, bytes.len() as u64);
                let blob = Blob {
                    size_bytes: digest.size_bytes(),
                    encoding: Encoding::Identity,
                    content: Content::Bytes(bytes),
                };
                verified(peer, blob, digest, options).await
            }
            BatchedRead::Missing => {
                add(&counters.misses, 1);
                PeerRead::Missing
            }
            BatchedRead::Unreachable => PeerRead::Unreachable,
            BatchedRead::Failed => PeerRead::Failed,
        })
    }

    /// Asks another owner for the names of the nodes that hold a blob. The list is empty if the
    /// owner fails.
    pub(super) async fn locate(&self, owner: &MemberId, digest: Digest) -> Vec<String> {
        let tier = &self.tier;
        let batch_key = LocateBatchKey { owner: owner.clone(), instance: self.instance.clone() };
        let single = tier.batches.locates.try_single(&batch_key);
        if single.is_none()
            && let Some(holders) = tier.batches.locates.submit(&batch_key, digest).await
        {
            return holders;
        }
        let sender = BatchSender {
            connections: Arc::clone(&tier.connections),
            counters: Arc::clone(&tier.counters),
        };
        sender.locate(batch_key, vec![digest]).await.pop().unwrap_or_default()
    }
}

/// Sends one batch as a gRPC call.
#[derive(Clone)]
struct BatchSender {
    connections: Arc<Connections>,
    counters: Arc<Counters>,
}

impl BatchSender {
    /// Returns the results in the order of `digests`. Blobs beyond the end of the list are read
    /// again singly.
    async fn read(self, batch_key: ReadBatchKey, digests: Vec<Digest>) -> Vec<BatchedRead> {
        let ReadBatchKey { peer, scope, instance, function } = batch_key;
        let timeouts = self.connections.timeouts();
        let (waits_for, within) = match scope {
            PeerScope::DiskOnly => (WaitsFor::Node, timeouts.disk_batch),
            PeerScope::AllTiers => (WaitsFor::Bucket, timeouts.owner_first_byte),
        };
        let request = BatchReadBlobsRequest {
            instance_name: instance.to_string(),
            digests: digests.iter().map(|digest| digest.to_proto()).collect(),
            digest_function: function_code(function) as i32,
            ..BatchReadBlobsRequest::default()
        };
        let peer = self.connections.to(&peer);
        // With an open breaker, each read falls back to a call of its own, which handles that case.
        let Ok(permits) = peer.acquire_permits(waits_for) else { return Vec::new() };
        add(&self.counters.read_batches, 1);
        let error = match peer.call_in(scope, permits, BATCH_READ, request, within).await {
            Ok(BatchReadBlobsResponse { responses }) => {
                return digests.into_iter().zip(responses).map_while(parse_response).collect();
            }
            Err(error) => error,
        };
        tracing::debug!(?peer, %error, count = digests.len(), "Failed to read a batch of blobs from a peer");
        match error {
            CallError::Refused(_) | CallError::Skipped => Vec::new(),
            // The owner is waiting for the bucket. Another node would be no faster.
            CallError::TimedOut(_) if scope == PeerScope::AllTiers => {
                vec![BatchedRead::Failed; digests.len()]
            }
            CallError::TimedOut(_) | CallError::ConnectionFailed(_) => {
                vec![BatchedRead::Unreachable; digests.len()]
            }
        }
    }

    /// Returns the locations of each digest.
    async fn locate(self, batch_key: LocateBatchKey, digests: Vec<Digest>) -> Vec<Vec<String>> {
        let LocateBatchKey { owner, instance } = batch_key;
        let mut encoded = digests.iter().copied().map(wire::digest);
        let digest = encoded.next();
        let request = proto::LocateRequest {
            instance_name: instance.to_string(),
            digest,
            more_digests: encoded.collect(),
        };
        let timeouts = self.connections.timeouts();
        let within = if digests.len() > 1 { timeouts.disk_batch } else { timeouts.locate };
        add(&self.counters.locates, 1);
        let path = "/bbb.peer.v1.Node/Locate";
        match self.connections.call(&owner, WaitsFor::Node, path, request, within).await {
            Ok(proto::LocateResponse { holders, more_holders }) => std::iter::once(holders)
                .chain(more_holders.into_iter().map(|more| more.names))
                .collect(),
            Err(error) => {
                tracing::debug!(%owner, %error, "Failed to get the locations of blobs from their owner");
                vec![Vec::new(); digests.len()]
            }
        }
    }
}

/// Returns `None` if the response is for another digest. Nodes answer in the order of the request.
fn parse_response(
    (digest, response): (Digest, batch_read_blobs_response::Response),
) -> Option<BatchedRead> {
    if response.digest? != digest.to_proto() {
        return None;
    }
    Some(match response.status.map_or(Code::Ok, |status| Code::from(status.code)) {
        Code::Ok => BatchedRead::Found(response.data.into()),
        Code::NotFound => BatchedRead::Missing,
        _ => BatchedRead::Failed,
    })
}
