//! Receives a replica of another node's pending write-back and adds it to this node's queue, so
//! that the write survives the loss of that node.
//!
//! A replica that does not fit into the memory budget is refused at once, so that no call waits
//! with unread data on the connection.

use std::{io, time::Duration};

use bbb_store::{ActionResult, EntryKind, Error, SourceStream};
use bbb_tiers::ReplicaOrigin;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::{WriteBackNodes, read_key};
use crate::proto::{CopyHeader, HoldCopyRequest};

/// The memory budget for all incoming replicas.
pub(super) const BUFFER_BYTES: u64 = 32 << 20;

/// Larger blobs are streamed to the disk, and count as this size against [`BUFFER_BYTES`].
const MAX_BUFFERED_BLOB_BYTES: u64 = 1 << 20;

/// The largest result; nodes read no larger one from each other.
const MAX_RESULT_BYTES: u64 = 16 << 20;

impl WriteBackNodes {
    /// Handles `HoldCopy`, the call that carries one replica: a header, then the data. Returns once
    /// the replica is in this node's queue.
    pub(crate) async fn hold_copy(
        &self,
        mut messages: Streaming<HoldCopyRequest>,
    ) -> Result<(), Status> {
        let idle = self.connections.timeouts().idle;
        let HoldCopyRequest { header, data } = next(&mut messages, idle).await?.unwrap_or_default();
        self.hold(header, all_data(data, messages, idle)).await
    }

    /// Handles `HoldCopies`. Returns for each replica why it is not in this node's queue, or the
    /// empty text.
    pub(crate) async fn hold_copies(&self, copies: Vec<HoldCopyRequest>) -> Vec<String> {
        let hold = async |HoldCopyRequest { header, data }| {
            let held = self.hold(header, stream::iter([Ok(data)]).boxed()).await;
            held.err().map(|status| status.to_string()).unwrap_or_default()
        };
        join_all(copies.into_iter().map(&hold)).await
    }

    async fn hold(&self, header: Option<CopyHeader>, data: SourceStream) -> Result<(), Status> {
        let own = self.own.get();
        let own =
            own.ok_or_else(|| Status::failed_precondition("this node has no write-back queue"))?;
        let header = header.ok_or_else(|| Status::invalid_argument("header is missing"))?;
        let CopyHeader { key, size_bytes, origin_name, origin_generation } = header;
        let key = key.as_ref().and_then(read_key);
        let (instance, kind, digest) =
            key.ok_or_else(|| Status::invalid_argument("key is missing or invalid"))?;
        let origin = ReplicaOrigin { name: origin_name.into(), generation: origin_generation };
        let buffer_bytes = match kind {
            EntryKind::Blob => size_bytes.min(MAX_BUFFERED_BLOB_BYTES),
            EntryKind::Result if size_bytes <= MAX_RESULT_BYTES => size_bytes,
            EntryKind::Result => return Err(Status::invalid_argument("the result is too large")),
        };
        let memory = self.replica_buffers.try_reserve(buffer_bytes);
        let _memory =
            memory.ok_or_else(|| Status::resource_exhausted("too many copies are arriving"))?;
        let held = match kind {
            EntryKind::Blob if size_bytes > buffer_bytes => {
                own.add_blob_replica(origin, &instance, digest, data.into()).await
            }
            EntryKind::Blob => {
                let bytes = collect(data, size_bytes).await?;
                own.add_blob_replica(origin, &instance, digest, bytes.into()).await
            }
            EntryKind::Result => {
                let result = ActionResult::decode(collect(data, size_bytes).await?);
                let result = result.map_err(|error| Status::invalid_argument(error.to_string()))?;
                own.add_result_replica(origin, &instance, digest, &result).await
            }
        };
        held.map_err(|error| match error {
            Error::Full { .. } => Status::resource_exhausted(error.to_string()),
            _ => Status::unavailable(error.to_string()),
        })
    }
}

async fn next(
    messages: &mut Streaming<HoldCopyRequest>,
    idle: Duration,
) -> Result<Option<HoldCopyRequest>, Status> {
    let message = timeout(idle, messages.message()).await;
    message.map_err(|_| Status::deadline_exceeded("the copy has stalled"))?
}

/// `first`, followed by the data of the remaining messages.
fn all_data(first: Bytes, messages: Streaming<HoldCopyRequest>, idle: Duration) -> SourceStream {
    let rest = stream::try_unfold(messages, move |mut messages| async move {
        let message = next(&mut messages, idle).await.map_err(io::Error::other)?;
        Ok(message.map(|message| (message.data, messages)))
    });
    stream::iter((!first.is_empty()).then_some(Ok(first))).chain(rest).boxed()
}

/// Reads data that must have exactly `size_bytes`.
async fn collect(mut data: SourceStream, size_bytes: u64) -> Result<Bytes, Status> {
    let wrong_size = || Status::invalid_argument("the data does not have the size in the header");
    let mut bytes = BytesMut::with_capacity(size_bytes as usize);
    while let Some(piece) =
        data.try_next().await.map_err(|error| Status::aborted(error.to_string()))?
    {
        if (bytes.len() + piece.len()) as u64 > size_bytes {
            return Err(wrong_size());
        }
        bytes.extend_from_slice(&piece);
    }
    if bytes.len() as u64 == size_bytes { Ok(bytes.freeze()) } else { Err(wrong_size()) }
}
