//! The read path of a blob in format 2. A large blob is streamed from its chunks, with read-ahead.
//! Adjacent chunks in a pack share one range request, and each chunk is verified against its own
//! digest.

use std::{collections::VecDeque, ops::Range};

use bbb_bucket_client::retry::Failure;
use bbb_digest::Digest;
use bbb_store::{Blob, Content, Encoding, ReadOptions, Result};
use bbb_sync::Reservation;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::oneshot;

use super::{
    blobs::{InstanceBlobs, read_error},
    entry::{Entry, Location, Value},
    item::decode_blob,
    items::{LooseEntry, ReadOutcome, run_cpu_bound},
    local_index::Freshness,
    pack::slice,
};

/// The decoded size of the chunks of one request is at most this, and at most half of the memory
/// budget for ranges.
const GROUP_BYTES: u64 = 8 << 20;

/// Two chunks share a request if at most this many unwanted bytes lie between them.
const MAX_GAP_BYTES: u64 = 64 << 10;

/// The most requests of one reader that are in flight or wait to be consumed.
const MAX_READ_AHEAD_GROUPS: usize = 4;

/// A chunk, and the part of it that is wanted.
#[derive(Clone)]
struct WantedChunk {
    digest: Digest,
    entry: Entry,
    location: Location,
    part: Range<usize>,
}

/// The chunks of one request.
struct ChunkGroup {
    /// The range of the pack that covers all the chunks.
    location: Location,
    chunks: Vec<WantedChunk>,
    decoded_bytes: u64,
}

impl ChunkGroup {
    /// The memory for the request's bytes and for the chunks that have to be decompressed.
    fn memory_bytes(&self) -> u64 {
        let compressed =
            self.chunks.iter().filter(|it| u64::from(it.location.len) < it.entry.size_bytes);
        u64::from(self.location.len) + compressed.map(|it| it.entry.size_bytes).sum::<u64>()
    }

    /// Adds a chunk that starts inside the group's range or shortly after it. Returns whether it
    /// was added.
    fn try_add(&mut self, chunk: &WantedChunk, max_bytes: u64) -> bool {
        let own = self.location.range();
        let added = chunk.location.range();
        let fits = chunk.location.pack == self.location.pack
            && (own.start..=own.end + MAX_GAP_BYTES).contains(&added.start)
            && self.decoded_bytes + chunk.entry.size_bytes <= max_bytes;
        if fits {
            self.location.len = (own.end.max(added.end) - own.start) as u32;
            self.decoded_bytes += chunk.entry.size_bytes;
            self.chunks.push(chunk.clone());
        }
        fits
    }
}

/// The decoded chunks of a group, and their memory reservation.
type FetchedGroup = Result<(Vec<Bytes>, Reservation), Failure>;

/// A read in progress.
struct ChunkedReader {
    blobs: InstanceBlobs,
    digest: Digest,
    entry: Entry,
    /// The groups that are not requested yet.
    groups: VecDeque<ChunkGroup>,
    requested: VecDeque<oneshot::Receiver<FetchedGroup>>,
    /// The rest of the group that is being consumed, and its memory.
    pieces: VecDeque<Bytes>,
    memory: Reservation,
}

impl InstanceBlobs {
    /// Reads a blob or a part of it.
    pub async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<ReadOutcome<Blob>> {
        let entry = self.locate(digest, Freshness::Complete).await;
        let entry = entry.map_err(|failure| read_error(failure, digest))?;
        match entry.value {
            Value::Loose => Ok(ReadOutcome::Loose(LooseEntry(entry))),
            Value::Chunked(_) => {
                self.read_large(digest, entry, wanted).await.map(ReadOutcome::Packed)
            }
            _ => self.read_small(digest, entry, wanted).await.map(ReadOutcome::Packed),
        }
    }

    /// Streams a large blob or a part of it.
    async fn read_large(&self, digest: Digest, entry: Entry, wanted: ReadOptions) -> Result<Blob> {
        let size_bytes = digest.size_bytes();
        let groups = self.plan_read(entry, wanted.within(size_bytes)).await;
        let reader = ChunkedReader {
            groups: groups.map_err(|failure| read_error(failure, digest))?,
            blobs: self.clone(),
            digest,
            entry,
            requested: VecDeque::new(),
            pieces: VecDeque::new(),
            memory: Reservation::default(),
        };
        let pieces = stream::try_unfold(reader, |mut reader| async move {
            Ok(reader.next().await?.map(|piece| (piece, reader)))
        });
        Ok(Blob {
            size_bytes,
            encoding: Encoding::Identity,
            content: Content::Stream(pieces.boxed()),
        })
    }

    async fn plan_read(
        &self,
        entry: Entry,
        wanted: Range<u64>,
    ) -> Result<VecDeque<ChunkGroup>, Failure> {
        let mut digests = Vec::new();
        let mut parts = Vec::new();
        let mut start = 0;
        for chunk in self.items.read_chunks(entry).await?.digests {
            let end = start + chunk.size_bytes();
            let part = wanted.start.max(start)..wanted.end.min(end);
            if !part.is_empty() {
                digests.push(chunk);
                parts.push((part.start - start) as usize..(part.end - start) as usize);
            }
            start = end;
        }
        let (found, _) = self.look_up(&digests, Freshness::Complete).await?;
        let max_bytes = GROUP_BYTES.min(self.items.context.budget.ranges.bytes() / 2);
        let mut groups = VecDeque::<ChunkGroup>::new();
        for ((digest, part), found) in digests.into_iter().zip(parts).zip(found) {
            let Some((chunk, location)) = found.and_then(|it| Some((it, it.value.location()?)))
            else {
                self.items.discard_incomplete(entry).await;
                return Err(Failure::Missing);
            };
            let chunk = WantedChunk { digest, entry: chunk, location, part };
            if !groups.back_mut().is_some_and(|group| group.try_add(&chunk, max_bytes)) {
                let decoded_bytes = digest.size_bytes();
                groups.push_back(ChunkGroup { location, chunks: vec![chunk], decoded_bytes });
            }
        }
        Ok(groups)
    }

    /// Reads the wanted parts of a group's chunks.
    async fn read_group(
        &self,
        ChunkGroup { location, chunks, decoded_bytes }: ChunkGroup,
    ) -> Result<Vec<Bytes>, Failure> {
        let context = &self.items.context;
        let bytes = match context.get(&context.names.pack(location.pack), location.range()).await {
            Err(Failure::Missing) => Bytes::new(),
            bytes => bytes?,
        };
        let listed = chunks.clone();
        let decode = move || {
            let decode = |chunk: &WantedChunk| {
                let item = slice(&bytes, location.offset.into(), chunk.location)?;
                Some(decode_blob(chunk.digest, &bytes.slice_ref(item)).ok()?.bytes)
            };
            listed.iter().map(decode).collect::<Vec<_>>()
        };
        let mut pieces = Vec::with_capacity(chunks.len());
        for (chunk, decoded) in chunks.into_iter().zip(run_cpu_bound(decoded_bytes, decode).await?)
        {
            let bytes = match decoded {
                Some(bytes) => bytes,
                // The chunk has moved, or is damaged. A read of its own finds out which.
                None => self.read_unchunked(chunk.digest, chunk.entry).await?.bytes,
            };
            pieces.push(bytes.slice(chunk.part));
        }
        Ok(pieces)
    }
}

impl ChunkedReader {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.pieces.is_empty() {
            self.memory = Reservation::default();
            self.read_ahead().await?;
            let Some(next) = self.requested.pop_front() else { return Ok(None) };
            match next.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping"))) {
                Ok((pieces, memory)) => (self.pieces, self.memory) = (pieces.into(), memory),
                Err(failure) => return Err(self.fail(failure).await),
            }
        }
        Ok(self.pieces.pop_front())
    }

    /// Starts more requests as memory allows. Only the group that is needed next waits for memory,
    /// so that readers cannot deadlock.
    async fn read_ahead(&mut self) -> Result<()> {
        let context = &self.blobs.items.context;
        while self.requested.len() < MAX_READ_AHEAD_GROUPS
            && let Some(bytes) = self.groups.front().map(ChunkGroup::memory_bytes)
        {
            let memory = match context.budget.ranges.try_take_ahead(bytes) {
                Some(memory) => memory,
                None if self.requested.is_empty() => context.budget.ranges.take(bytes).await?,
                None => break,
            };
            let Some(group) = self.groups.pop_front() else { break };
            let (mut sender, receiver) = oneshot::channel();
            let blobs = self.blobs.clone();
            context.group.spawn("chunk reads", async move {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    pieces = blobs.read_group(group) => drop(sender.send(pieces.map(|it| (it, memory)))),
                }
            });
            self.requested.push_back(receiver);
        }
        Ok(())
    }

    /// The error of a failed read. A blob that has lost a chunk leaves the index, so that clients
    /// upload it again.
    async fn fail(&self, failure: Failure) -> bbb_store::Error {
        if matches!(failure, Failure::Missing | Failure::Broken(_))
            && matches!(self.blobs.items.has_all_chunks(self.entry).await, Ok(false))
        {
            self.blobs.items.discard_incomplete(self.entry).await;
        }
        read_error(failure, self.digest)
    }
}
