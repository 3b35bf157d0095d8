//! Replicates this node's pending write-backs to one peer, so that an acknowledged write survives
//! the loss of this node before its upload. Each blob or result is one streaming call.

use std::{future::ready, iter, time::Duration};

use bbb_digest::{Digest, InstanceName};
use bbb_membership::MemberId;
use bbb_store::{Cas, EntryKind, ReadOptions};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use tonic::Status;

use super::key;
use crate::{CallError, Connections, Peer, call::WaitsFor, proto};

/// The most data in one message.
const PIECE_BYTES: usize = 256 << 10;

/// Replicas up to this size never wait for larger ones.
const MAX_SMALL_BYTES: u64 = 64 << 10;

/// How many small replicas are in flight to one node.
const MAX_SMALL_IN_FLIGHT: usize = 128;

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
    peer: Peer,
    /// The timeout of one call, before the time for the replica's size is added.
    within: Duration,
    small: Semaphore,
    large: Semaphore,
}

impl ReplicaSender {
    pub(super) fn new(connections: &Connections, id: &MemberId) -> Self {
        Self {
            peer: connections.connect(id),
            within: connections.timeouts().replication,
            small: Semaphore::new(MAX_SMALL_IN_FLIGHT),
            large: Semaphore::new(MAX_LARGE_IN_FLIGHT),
        }
    }

    /// Returns once the node has queued the replica. `me` is this node.
    pub(crate) async fn send(
        &self,
        me: &MemberId,
        instance: &InstanceName,
        digest: Digest,
        data: ReplicaData<'_>,
    ) -> Result<(), CallError> {
        let (kind, size_bytes) = match &data {
            ReplicaData::Blob(_) => (EntryKind::Blob, digest.size_bytes()),
            ReplicaData::Result(bytes) => (EntryKind::Result, bytes.len() as u64),
        };
        let slots = if size_bytes <= MAX_SMALL_BYTES { &self.small } else { &self.large };
        let _slot = slots.acquire().await;
        let permits = self.peer.acquire_permits(WaitsFor::Node)?;
        let content = match data {
            ReplicaData::Blob(local) => match local.get(digest, ReadOptions::ALL).await {
                Ok(blob) => blob.into_stream(),
                Err(error) => {
                    return Err(CallError::Refused(Box::new(Status::data_loss(error.to_string()))));
                }
            },
            ReplicaData::Result(bytes) => stream::iter([Ok(bytes)]).boxed(),
        };
        let header = proto::CopyHeader {
            key: Some(key(instance, kind, digest)),
            size_bytes,
            origin_name: me.name.to_string(),
            origin_generation: me.generation,
        };
        // After a read error the data ends early, and the other node refuses it.
        let pieces =
            content.scan((), |(), bytes| ready(bytes.ok().map(pieces))).flat_map(stream::iter);
        let first = proto::HoldCopyRequest { header: Some(header), data: Bytes::new() };
        let messages = stream::iter([first])
            .chain(pieces.map(|data| proto::HoldCopyRequest { header: None, data }));
        let within = self.within + Duration::from_secs(size_bytes / SLOWEST_BYTES_PER_S);
        let sent = self
            .peer
            .client_streaming(permits, "/bbb.peer.v1.Node/HoldCopy", messages.boxed(), within)
            .await;
        sent.map(|proto::HoldCopyResponse {}| ())
    }
}

fn pieces(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(PIECE_BYTES))))
}
