//! Reads blobs from peers for the peer tier, whichever node owns them. An interrupted read resumes
//! from the bucket.
//!
//! The digest's owner may fetch the blob from the bucket for this node. Any other peer is asked
//! only for a blob on its disk. Concurrent reads of small blobs share calls; see `batches`.

use std::{io, ops::Range, time::Duration};

use bbb_digest::Digest;
use bbb_membership::MemberId;
use bbb_reapi::{BlobResource, Compressor, proto::bytestream::ReadRequest};
use bbb_store::{Blob, Content, Encoding, Error, ReadOptions, Result};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use prost::Message;
use tonic::Code;

use crate::{
    CallError, Peer,
    call::{BreakerPermits, PeerScope, ResponseStream, WaitsFor},
    stats::add,
};

use super::{
    InstanceTier,
    batches::Batched,
    peer_read::{PeerRead, verified},
};

pub(crate) const READ: &str = "/google.bytestream.ByteStream/Read";

/// A `google.bytestream.ReadResponse` whose bytes are not copied.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReadChunk {
    /// The next bytes.
    #[prost(bytes = "bytes", tag = "10")]
    pub(crate) data: Bytes,
}

impl InstanceTier {
    /// Reads a blob or a range of it from an owner.
    pub(super) async fn get_from_owner(
        &self,
        owner: &MemberId,
        digest: Digest,
        options: ReadOptions,
    ) -> PeerRead {
        let _single = match self.get_batched(owner, PeerScope::AllTiers, digest, options).await {
            Batched::Done(read) => return read,
            Batched::Single(guard) => guard,
        };
        let peer = self.tier.peer(owner);
        let Ok(permits) = peer.acquire_permits(WaitsFor::Bucket) else {
            // A breaker is open. If it is only the bucket breaker, the owner's disk is still
            // readable, but a miss there is not authoritative.
            return match self.get_from_peer_disk(owner, digest, options).await {
                PeerRead::Missing => PeerRead::Failed,
                outcome => outcome,
            };
        };
        let within = self.timeouts().owner_first_byte;
        self.get_from_peer(&peer, permits, PeerScope::AllTiers, digest, options, within).await
    }

    /// Reads a blob or a range of it from a peer's disk only.
    pub(super) async fn get_from_peer_disk(
        &self,
        location: &MemberId,
        digest: Digest,
        options: ReadOptions,
    ) -> PeerRead {
        let _single = match self.get_batched(location, PeerScope::DiskOnly, digest, options).await {
            Batched::Done(read) => return read,
            Batched::Single(guard) => guard,
        };
        let peer = self.tier.peer(location);
        let Ok(permits) = peer.acquire_permits(WaitsFor::Node) else {
            add(&self.tier.counters.skipped_by_breaker, 1);
            return PeerRead::Unreachable;
        };
        let within = self.timeouts().peer_disk_first_byte;
        self.get_from_peer(&peer, permits, PeerScope::DiskOnly, digest, options, within).await
    }

    /// Reads a pending blob from the disk of the node that has yet to upload it. No other source
    /// has it, so this ignores open breakers and waits as long as for an owner.
    pub(super) async fn get_from_writer(
        &self,
        writer: &MemberId,
        digest: Digest,
        options: ReadOptions,
    ) -> PeerRead {
        let _single = match self.get_batched(writer, PeerScope::DiskOnly, digest, options).await {
            Batched::Done(read @ (PeerRead::Found(_) | PeerRead::Missing)) => return read,
            Batched::Done(PeerRead::Unreachable | PeerRead::Failed) => None,
            Batched::Single(guard) => guard,
        };
        let peer = self.tier.peer(writer);
        let within = self.timeouts().pending;
        let permits = peer.force_permits();
        self.get_from_peer(&peer, permits, PeerScope::DiskOnly, digest, options, within).await
    }

    async fn get_from_peer(
        &self,
        peer: &Peer,
        permits: BreakerPermits,
        scope: PeerScope,
        digest: Digest,
        options: ReadOptions,
        within: Duration,
    ) -> PeerRead {
        let counters = &self.tier.counters;
        add(&counters.reads, 1);
        let outcome = peer
            .server_streaming(permits, scope, READ, self.request(digest, options), within)
            .await;
        match outcome {
            Ok((first, incoming)) => {
                add(&counters.hits, 1);
                let first = first.map_or_else(Bytes::new, |piece: ReadChunk| piece.data);
                let blob = self.blob(first, incoming, scope, digest, options);
                verified(&peer.id, blob, digest, options).await
            }
            Err(CallError::Refused(status)) if status.code() == Code::NotFound => {
                add(&counters.misses, 1);
                PeerRead::Missing
            }
            Err(error @ CallError::Refused(_)) => {
                tracing::debug!(?peer, %digest, %error, "Peer answered a blob read with an error");
                PeerRead::Failed
            }
            // The connection is alive, so the owner is waiting for the bucket. Another node would
            // be no faster.
            Err(error @ CallError::TimedOut(_)) if scope == PeerScope::AllTiers => {
                tracing::debug!(?peer, %digest, %error, "Owner timed out waiting for the bucket");
                PeerRead::Failed
            }
            Err(error) => {
                tracing::debug!(?peer, %digest, %error, "Peer did not respond to a blob read");
                PeerRead::Unreachable
            }
        }
    }

    fn request(&self, digest: Digest, options: ReadOptions) -> ReadRequest {
        let instance = self.instance.clone();
        let compressor = Compressor::Identity;
        let resource = BlobResource { instance, compressor, digest };
        let range = options.within(digest.size_bytes());
        let size_bytes = digest.size_bytes();
        // A limit of 0 means unlimited, so an empty range is requested at the end of the blob.
        let (offset, limit) = match (range.is_empty(), range.end == size_bytes) {
            (true, _) => (size_bytes, 0),
            (false, true) => (range.start, 0),
            (false, false) => (range.start, range.end - range.start),
        };
        // Sizes are at most 1 TiB, so they fit.
        let read_offset = offset as i64;
        let read_limit = limit as i64;
        ReadRequest { resource_name: resource.to_string(), read_offset, read_limit }
    }

    /// Wraps the response as a blob: in memory if the first chunk is complete, otherwise as a
    /// stream.
    fn blob(
        &self,
        first: Bytes,
        incoming: ResponseStream<ReadChunk>,
        scope: PeerScope,
        digest: Digest,
        options: ReadOptions,
    ) -> Blob {
        add(&self.tier.counters.bytes, first.len() as u64);
        let size_bytes = digest.size_bytes();
        let range = options.within(digest.size_bytes());
        let content = if first.len() as u64 == range.end - range.start {
            Content::Bytes(first)
        } else {
            let instance_tier = self.clone();
            Content::Stream(
                PeerStream { instance_tier, scope, digest, incoming, range, rest: None }
                    .stream(first),
            )
        };
        Blob { size_bytes, encoding: Encoding::Identity, content }
    }
}

/// A blob that is being streamed from a peer.
struct PeerStream {
    instance_tier: InstanceTier,
    scope: PeerScope,
    digest: Digest,
    incoming: ResponseStream<ReadChunk>,
    /// The remaining byte range.
    range: Range<u64>,
    /// The stream from the bucket, once the peer has failed.
    rest: Option<BoxStream<'static, Result<Bytes>>>,
}

impl PeerStream {
    fn stream(mut self, first: Bytes) -> BoxStream<'static, Result<Bytes>> {
        let first = self.consume(first);
        let rest = stream::try_unfold(self, |mut reader| async move {
            Ok(reader.next().await?.map(|piece| (piece, reader)))
        });
        stream::once(async { Ok(first) }).chain(rest).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(rest) = &mut self.rest {
                return rest.try_next().await;
            }
            if self.range.is_empty() {
                return Ok(None);
            }
            match self.incoming.next(self.instance_tier.timeouts().idle).await {
                Ok(Some(piece)) if piece.data.is_empty() => {}
                Ok(Some(piece)) => {
                    add(&self.instance_tier.tier.counters.bytes, piece.data.len() as u64);
                    return Ok(Some(self.consume(piece.data)));
                }
                Ok(None) => {
                    self.resume_from_bucket("the peer's stream ended early".to_owned()).await?;
                }
                Err(error) => self.resume_from_bucket(error.to_string()).await?,
            }
        }
    }

    /// Reads the remaining range from the bucket.
    async fn resume_from_bucket(&mut self, why: String) -> Result<()> {
        let digest = self.digest;
        let offset = self.range.start;
        tracing::debug!(%digest, offset, why, "Peer read was interrupted; resuming from the bucket");
        add(&self.instance_tier.tier.counters.resumed, 1);
        let part = ReadOptions::part(offset, Some(self.range.end - offset));
        let rest = match self.scope {
            PeerScope::AllTiers => self.instance_tier.get_pending_or_stored(digest, part).await,
            // The blob may be pending on the very peer that failed, so asking for pending writes
            // again could loop. Read only the bucket, and report a miss as unavailable, which makes
            // the client retry.
            PeerScope::DiskOnly => match self.instance_tier.bucket.get(digest, part).await {
                Err(Error::Missing(_)) if self.instance_tier.tier.writers.has_others() => {
                    Err(Error::unavailable(format!("reading {digest}"), io::Error::other(why)))
                }
                rest => rest,
            },
        };
        self.rest = Some(rest?.into_stream());
        Ok(())
    }

    /// Truncates a chunk to the remaining range and advances the range.
    fn consume(&mut self, mut piece: Bytes) -> Bytes {
        let left = self.range.end - self.range.start;
        piece.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        self.range.start += piece.len() as u64;
        piece
    }
}
