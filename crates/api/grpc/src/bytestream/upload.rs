//! The state of one resumable upload, which can span several `Write` calls: its running `Cas::put`,
//! and the data that is spooled on disk.
//!
//! Spools hold the data as it was sent, so a compressed upload needs no zstd window while it waits.
//! They are dropped only when the `put` has all their data. A call may thus end at any time: the
//! next call reads the spools again and skips the bytes that the `put` already has.

use std::{io, sync::Arc};

use bbb_reapi::BlobResource;
use bbb_store::{Cas, READ_CHUNK_BYTES, Source, SourceContent};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, channel::mpsc, future, future::BoxFuture};
use tokio::task::yield_now;

use super::{
    decoder::{Decoder, is_decoded, is_resumable, store_encoding},
    memory::{MemoryPool, UploadReservation},
};
use crate::spool::Spool;

/// An unfinished upload.
pub(super) struct Upload {
    cas: Arc<dyn Cas>,
    blob: BlobResource,
    /// `None` until memory has been reserved for it. Meanwhile the data goes to `segments`.
    pub(super) put: Option<StreamingPut>,
    /// Data that the `put` may lack, oldest first.
    pub(super) segments: Vec<Segment>,
    /// The offset that the last call reported as committed.
    pub(super) committed: u64,
}

/// The spooled data of one `Write` call, as it was sent. A resumed upload can have several
/// segments.
#[derive(Clone)]
pub(super) struct Segment {
    /// The offset in the blob at which the call began.
    pub(super) start: u64,
    pub(super) spool: Spool,
}

/// How far an upload has come.
#[derive(Clone, Default)]
pub(super) struct UploadProgress {
    /// The upload can be resumed at this offset.
    pub(super) received: u64,
    /// The last segment, if it is compressed. Decoding it may give a later offset than `received`.
    pub(super) undecoded: Option<Segment>,
}

/// A `put` of the store that waits for its bytes.
pub(super) struct StreamingPut {
    put: BoxFuture<'static, bbb_store::Result<()>>,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    received: u64,
    memory: UploadReservation,
}

/// The result of passing a piece to a [`StreamingPut`].
pub(super) enum FeedResult {
    /// The store accepts more data.
    NeedsMore,
    /// The `put` has ended, possibly early because the blob already exists.
    PutDone(bbb_store::Result<()>),
}

impl Upload {
    pub(super) fn new(cas: Arc<dyn Cas>, blob: BlobResource) -> Self {
        Self { cas, blob, put: None, segments: Vec::new(), committed: 0 }
    }

    /// Moves the state out, and leaves an upload that has received nothing.
    pub(super) fn take(&mut self) -> Self {
        let empty = Self::new(Arc::clone(&self.cas), self.blob.clone());
        std::mem::replace(self, empty)
    }

    /// Starts the `put`, which holds `memory` until it ends.
    pub(super) fn start(&mut self, memory: UploadReservation) {
        debug_assert!(self.put.is_none());
        let (pieces, stream) = mpsc::channel(0);
        let encoding = store_encoding(&self.blob);
        let source = Source { encoding, content: SourceContent::Stream(stream.boxed()) };
        let cas = Arc::clone(&self.cas);
        let digest = self.blob.digest;
        let put = Box::pin(async move { cas.put(digest, source).await });
        self.put = Some(StreamingPut { put, pieces, received: 0, memory });
    }

    /// Whether dropping the upload frees memory of `pool`.
    pub(super) fn holds(&self, pool: MemoryPool) -> bool {
        self.put.as_ref().is_some_and(|put| put.memory.pool == pool)
    }

    pub(super) fn progress(&self) -> UploadProgress {
        if !is_resumable(&self.blob) {
            return UploadProgress::default();
        }
        let is_decoded = is_decoded(&self.blob);
        let ends = self.segments.iter().map(|segment| {
            if is_decoded { segment.start } else { segment.start + segment.spool.len_bytes() }
        });
        let fed = self.put.as_ref().map_or(0, StreamingPut::received);
        UploadProgress {
            received: ends.fold(fed.max(self.committed), u64::max),
            undecoded: self.segments.last().filter(|_| is_decoded).cloned(),
        }
    }
}

impl Segment {
    /// Decodes the data to find the offset at which it ends. `None` if it is unreadable or too long
    /// for `blob`.
    pub(super) async fn decoded_end(&self, blob: &BlobResource) -> Option<u64> {
        let mut decoder = Decoder::new(blob).ok()?;
        let mut end = self.start;
        let mut inputs = self.spool.stream(READ_CHUNK_BYTES);
        while let Some(mut input) = inputs.try_next().await.ok()? {
            while let Some(piece) = decoder.step(&mut input).ok()? {
                end += piece.len() as u64;
                if end > blob.digest.size_bytes() {
                    return None;
                }
                yield_now().await;
            }
        }
        Some(end)
    }
}

impl StreamingPut {
    /// The bytes handed to the store so far.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// Passes the next piece to the store.
    pub(super) async fn feed(&mut self, piece: Bytes) -> FeedResult {
        let ready = future::poll_fn(|context| self.pieces.poll_ready(context));
        if let future::Either::Left((put_result, _)) = future::select(&mut self.put, ready).await {
            return FeedResult::PutDone(put_result);
        }
        // No await between sending and counting, so a cancelled call cannot leave an uncounted
        // piece in the channel.
        let len = piece.len() as u64;
        match self.pieces.start_send(Ok(piece)) {
            Ok(()) => {
                self.received += len;
                FeedResult::NeedsMore
            }
            // The store closed the channel; the result of the `put` has the reason.
            Err(_) => FeedResult::PutDone((&mut self.put).await),
        }
    }

    /// Ends the data and waits for the store's result.
    pub(super) async fn finish(&mut self) -> bbb_store::Result<()> {
        self.pieces.close_channel();
        (&mut self.put).await
    }

    /// Polls the `put` between messages. Resolves if it ends early.
    pub(super) async fn ended(&mut self) -> bbb_store::Result<()> {
        (&mut self.put).await
    }
}
