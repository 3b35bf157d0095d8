//! Handles `ByteStream.Write`: validates each message and streams its data into the CAS.
//!
//! A fast upload streams directly into `Cas::put` if memory is free. Any other upload is spooled to
//! disk, and its `put` starts when it is complete or has become fast. An incomplete upload waits
//! for memory only if spooling fails.

use std::{future::pending, io, sync::Arc, time::Duration};

use bbb_access::{Caller, Rights};
use bbb_reapi::{Compressor, Invalid, UploadResource};
use bbb_store::{Cas, Encoding, READ_CHUNK_BYTES, Source, SourceContent};
use bbb_tracker::{Transfer, TransferMeter};
use bytes::{Buf as _, Bytes};
use futures::{FutureExt as _, TryStreamExt as _};
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};
use tonic::Status;

use super::{
    ByteStream, WriteTarget,
    decoder::Decoder,
    memory::{MemoryPool, working_bytes},
    message::{WriteMessage, next},
    no_logs,
    throughput::{BufferedMessages, FIRST_SAMPLE_BYTES, ThroughputMeter},
    upload::{FeedResult, Segment},
    uploads::{ActiveUpload, Uploads},
    write_resource,
};
use crate::{
    spool::SpoolSpace,
    status::{IntoStatus as _, aborted, deadline_exceeded, internal, spool_lost},
    wire::{Requests, Rope},
};

/// Pieces below this size in bytes are coalesced before they go to the store.
const SMALL_PIECE_BYTES: usize = 128 << 10;

/// How long a client may pause between two messages of an upload.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Receives an upload and returns its `committed_size`.
pub(super) async fn write(
    service: &ByteStream,
    caller: &Caller,
    meter: &TransferMeter<'_>,
    mut requests: Requests,
) -> Result<i64, Status> {
    let ByteStream { context, uploads, logs, .. } = service;
    let began = Instant::now();
    let Some(first) = next(&mut requests).await? else {
        return Err(Invalid::new("message", "is missing: the stream is empty").into_status());
    };
    let waited = began.elapsed();
    let upload = match write_resource(&first.resource_name)? {
        WriteTarget::Blob(upload) => upload,
        WriteTarget::Log(log) => {
            context.authorize(caller, &log.log.instance, Rights::STORE_BLOBS)?;
            let logs = logs.as_deref().ok_or_else(no_logs)?;
            return super::logs::write(logs, &log, first, requests).await;
        }
    };
    context.check_size(&upload.blob.digest).map_err(|invalid| invalid.into_status())?;
    let offset = u64::try_from(first.write_offset)
        .map_err(|_| Invalid::new("write_offset", "is negative").into_status())?;
    let cas = context.writable_stores(caller, &upload.blob.instance)?.cas;
    let blob = upload.blob.clone();
    let count =
        |_: &i64| meter.count(blob.instance.as_str(), Transfer::Write, 1, blob.digest.size_bytes());
    if first.finish_write && offset == 0 {
        let needed_bytes = match blob.compressor {
            Compressor::Identity => 0,
            Compressor::Zstd => working_bytes(&blob),
        };
        if let Some(_memory) = uploads.memory.try_reserve_from_either_pool(needed_bytes) {
            return write_single_message(&cas, &upload, first, requests).await.inspect(count);
        }
    }
    let missing = cas.find_missing(&[upload.blob.digest]).await;
    if missing.map_err(|error| error.into_status())?.is_empty() {
        return Ok(committed_size_if_present(&upload));
    }
    let mut call = WriteCall {
        name: first.resource_name.clone(),
        active: uploads.begin(&upload, offset, &cas)?,
        upload,
        uploads,
        spools: context.wire.budget().spools(),
        decoder: None,
        throughput: ThroughputMeter::new(),
        has_segment: false,
        first_offset: offset,
        next_offset: offset,
        position: offset,
    };
    let mut received = BufferedMessages::new(first);
    // Boxed, so that the future of a single message stays small.
    Box::pin(async move {
        if offset == 0 && call.spools.exists() {
            call.start_put_if_fast(&mut received, &mut requests, waited).await;
        }
        call.run(received, requests).await.inspect(count)
    })
    .await
}

/// The `committed_size` to report if the blob exists before the upload ends. REAPI prescribes -1
/// for a compressed upload.
pub(super) fn committed_size_if_present(upload: &UploadResource) -> i64 {
    match upload.blob.compressor {
        // Sizes are at most 1 TiB.
        Compressor::Identity => i64::try_from(upload.blob.digest.size_bytes()).unwrap_or(i64::MAX),
        Compressor::Zstd => -1,
    }
}

/// Fast path for the common upload of a single message.
async fn write_single_message(
    cas: &Arc<dyn Cas>,
    upload: &UploadResource,
    message: WriteMessage,
    mut requests: Requests,
) -> Result<i64, Status> {
    let received = message.data.len() as u64;
    check_received(upload, received, message.finish_write)?;
    let encoding = match upload.blob.compressor {
        Compressor::Identity => Encoding::Identity,
        Compressor::Zstd => Encoding::Zstd,
    };
    let content = SourceContent::Bytes(message.data.into_bytes());
    let put = cas.put(upload.blob.digest, Source { encoding, content });
    put.await.map_err(|error| error.into_status())?;
    check_no_more_messages(&mut requests)?;
    Ok(received.cast_signed())
}

/// Fails if a message has already arrived after `finish_write`.
fn check_no_more_messages(requests: &mut Requests) -> Result<(), Status> {
    match next(requests).now_or_never() {
        Some(Ok(Some(_))) => Err(message_after_finish_error()),
        _ => Ok(()),
    }
}

fn message_after_finish_error() -> Status {
    Invalid::new("finish_write", "was set, but another message followed").into_status()
}

/// Rejects too many bytes, or too few at the end. The store checks the size of compressed blobs.
fn check_received(upload: &UploadResource, received: u64, finished: bool) -> Result<(), Status> {
    let size_bytes = upload.blob.digest.size_bytes();
    let wrong = received > size_bytes || (finished && received < size_bytes);
    match upload.blob.compressor {
        Compressor::Identity if wrong => {
            let what =
                format!("received {received} bytes, but the resource name says {size_bytes}");
            Err(Invalid::new("data", what).into_status())
        }
        _ => Ok(()),
    }
}

/// An upload in several messages, or one that got no memory.
struct WriteCall<'a> {
    name: String,
    upload: UploadResource,
    uploads: &'a Uploads,
    spools: &'a SpoolSpace,
    active: ActiveUpload,
    /// Set once this call feeds the store.
    decoder: Option<Decoder>,
    throughput: ThroughputMeter,
    /// Whether this call has added its [`Segment`], the spool with its data, to the upload.
    has_segment: bool,
    first_offset: u64,
    /// The `write_offset` of the next message: the first offset plus the bytes sent since,
    /// compressed or not.
    next_offset: u64,
    /// The offset in the blob of the decoder's next output.
    position: u64,
}

/// The state of an upload after one message.
enum AfterMessage {
    More,
    Finished,
    PutDone(bbb_store::Result<()>),
}

impl WriteCall<'_> {
    /// Starts the `put` of a new upload if it is short or fast, and memory is free. `waited` is the
    /// time that the first message took to arrive.
    async fn start_put_if_fast(
        &mut self,
        received: &mut BufferedMessages,
        requests: &mut Requests,
        waited: Duration,
    ) {
        let memory = &self.uploads.memory;
        let needed_bytes = working_bytes(&self.upload.blob);
        let buffer = memory.try_reserve_from_either_pool(needed_bytes.min(FIRST_SAMPLE_BYTES));
        let is_fast = buffer.is_some() && received.receive_first_sample(requests, waited).await;
        drop(buffer);
        let reservation = if received.is_complete() {
            memory.try_reserve_from_either_pool(needed_bytes)
        } else {
            is_fast.then(|| memory.try_reserve(MemoryPool::Streaming, needed_bytes)).flatten()
        };
        if let Some(reservation) = reservation {
            self.active.upload.start(reservation);
        }
    }

    async fn run(
        mut self,
        mut received: BufferedMessages,
        mut requests: Requests,
    ) -> Result<i64, Status> {
        loop {
            let event = match received.messages.pop_front() {
                Some(message) => WriteEvent::Message(message),
                None => match received.end.take() {
                    Some(end) => WriteEvent::Ended(end),
                    None => self.wait(&mut requests).await,
                },
            };
            let message = match event {
                WriteEvent::Message(message) => message,
                WriteEvent::PutDone(put_result) => return self.finish_early(put_result),
                WriteEvent::Ended(Ok(())) => return Ok(self.partial_committed_size().await),
                WriteEvent::Ended(Err(status)) => return Err(status),
            };
            // An invalid message discards the upload, whereas an interrupted call leaves it
            // resumable.
            match self.accept(message, &mut requests).await {
                Ok(AfterMessage::More) => self.active.publish_progress(),
                Ok(AfterMessage::Finished) => return self.finish(requests).await,
                Ok(AfterMessage::PutDone(put_result)) => return self.finish_early(put_result),
                Err(status) => {
                    self.active.end();
                    return Err(status);
                }
            }
        }
    }

    /// Validates a message's resource name, offset and size.
    fn check(&self, message: &WriteMessage) -> Result<(), Status> {
        if !message.resource_name.is_empty() && message.resource_name != self.name {
            let what = "differs from that of the first message";
            return Err(Invalid::new("resource_name", what).into_status());
        }
        if u64::try_from(message.write_offset) != Ok(self.next_offset) {
            let what = format!("is {}, expected {}", message.write_offset, self.next_offset);
            return Err(Invalid::new("write_offset", what).into_status());
        }
        let received = self.next_offset + message.data.len() as u64;
        check_received(&self.upload, received, message.finish_write)
    }

    /// Checks a message, and hands its data to the store or the spool.
    async fn accept(
        &mut self,
        mut message: WriteMessage,
        requests: &mut Requests,
    ) -> Result<AfterMessage, Status> {
        self.check(&message)?;
        self.next_offset += message.data.len() as u64;
        if self.active.upload.put.is_none() && !self.spool_or_start(&mut message, requests).await? {
            return Ok(AfterMessage::More);
        }
        if self.decoder.is_none()
            && let FeedResult::PutDone(put_result) = self.feed_segments().await?
        {
            return Ok(AfterMessage::PutDone(put_result));
        }
        for input in message.data.into_pieces(SMALL_PIECE_BYTES) {
            if let FeedResult::PutDone(put_result) = self.feed(input).await? {
                return Ok(AfterMessage::PutDone(put_result));
            }
        }
        if !message.finish_write {
            return Ok(AfterMessage::More);
        }
        let finished = self.decoder.as_ref().map_or(Ok(()), Decoder::finish);
        finished.map(|()| AfterMessage::Finished).map_err(|error| self.invalid_zstd(&error))
    }

    /// Moves a message's data to the spool, starts the `put`, or both. Returns whether it was
    /// started.
    async fn spool_or_start(
        &mut self,
        message: &mut WriteMessage,
        requests: &mut Requests,
    ) -> Result<bool, Status> {
        let is_fast = self.throughput.count(message.data.len() as u64);
        let is_spooled = self.spool(&message.data).await.is_ok();
        if is_spooled {
            message.data = Rope::default();
            requests.release_message();
        }
        let blob = &self.upload.blob;
        let reservation = if !is_spooled {
            let pool =
                if message.finish_write { MemoryPool::Storing } else { MemoryPool::Streaming };
            Some(self.uploads.reserve(pool, blob, requests).await?)
        } else if message.finish_write {
            self.active.publish_progress();
            Some(self.uploads.reserve_for_spooled(blob).await)
        } else if is_fast {
            self.uploads.memory.try_reserve(MemoryPool::Streaming, working_bytes(blob))
        } else {
            None
        };
        Ok(reservation.map(|reservation| self.active.upload.start(reservation)).is_some())
    }

    /// Appends to this call's segment.
    async fn spool(&mut self, data: &Rope) -> io::Result<()> {
        let segments = &mut self.active.upload.segments;
        if !self.has_segment {
            self.has_segment = true;
            segments.retain(|segment| segment.spool.len_bytes() > 0);
            segments.push(Segment { start: self.first_offset, spool: self.spools.spool() });
        }
        let segment = segments.last_mut().ok_or(io::ErrorKind::NotFound)?;
        segment.spool.append(data.clone().into_pieces(0).collect()).await
    }

    /// Hands all spooled data to the store, and leaves the decoder where this call's next message
    /// begins.
    async fn feed_segments(&mut self) -> Result<FeedResult, Status> {
        for segment in self.active.upload.segments.clone() {
            self.decode_from(segment.start)?;
            let mut inputs = segment.spool.stream(READ_CHUNK_BYTES);
            while let Some(input) = inputs.try_next().await.map_err(|error| spool_lost(&error))? {
                if let done @ FeedResult::PutDone(_) = self.feed(input).await? {
                    return Ok(done);
                }
            }
        }
        self.active.upload.segments.clear();
        if !self.has_segment {
            self.decode_from(self.first_offset)?;
        }
        self.active.publish_progress();
        Ok(FeedResult::NeedsMore)
    }

    fn decode_from(&mut self, offset: u64) -> Result<(), Status> {
        self.decoder = Some(Decoder::new(&self.upload.blob)?);
        self.position = offset;
        Ok(())
    }

    /// Decodes `input` and hands it to the store, without the bytes that an earlier call delivered.
    async fn feed(&mut self, mut input: Bytes) -> Result<FeedResult, Status> {
        loop {
            let (Some(decoder), Some(put)) = (&mut self.decoder, &mut self.active.upload.put)
            else {
                return Err(internal("an upload was fed before its start"));
            };
            let mut piece = match decoder.step(&mut input) {
                Ok(Some(piece)) => piece,
                Ok(None) => return Ok(FeedResult::NeedsMore),
                Err(error) => return Err(self.invalid_zstd(&error)),
            };
            let overlap = put.received().saturating_sub(self.position).min(piece.len() as u64);
            self.position += piece.len() as u64;
            piece.advance(overlap as usize);
            // Skipped bytes never wait for the store, so a long overlap would hog the thread.
            if overlap > 0 {
                yield_now().await;
            }
            if !piece.is_empty()
                && let done @ FeedResult::PutDone(_) = put.feed(piece).await
            {
                return Ok(done);
            }
        }
    }

    fn invalid_zstd(&self, error: &io::Error) -> Status {
        if self.first_offset > 0 {
            // Older Bazel versions resume within their first frame. A restart works for them.
            return aborted(format!(
                "resumed data is not valid zstd ({error}): restart at offset 0"
            ));
        }
        Invalid::new("data", format!("is not valid zstd: {error}")).into_status()
    }

    /// Waits until the next message arrives, the `put` ends, or another call wants to resume.
    async fn wait(&mut self, requests: &mut Requests) -> WriteEvent {
        let takeover = self.active.takeover_requested();
        let put_ended = async {
            match &mut self.active.upload.put {
                Some(put) => put.ended().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            put_result = put_ended => WriteEvent::PutDone(put_result),
            message = timeout(MAX_PAUSE, next(requests)) => match message {
                Ok(Ok(Some(message))) => WriteEvent::Message(message),
                Ok(Ok(None)) => WriteEvent::Ended(Ok(())),
                Ok(Err(status)) => WriteEvent::Ended(Err(status)),
                Err(_) => {
                    let what = "the write was idle for minutes: resume at the offset from \
                         QueryWriteStatus";
                    WriteEvent::Ended(Err(deadline_exceeded(what)))
                }
            },
            () = takeover => WriteEvent::Ended(Err(aborted("another call has taken over this upload"))),
        }
    }

    async fn finish(mut self, mut requests: Requests) -> Result<i64, Status> {
        let received = self.next_offset;
        let put = self.active.upload.put.as_mut();
        let put_result =
            put.ok_or_else(|| internal("an upload ended before its start"))?.finish().await;
        self.active.end();
        put_result.map_err(|error| error.into_status())?;
        check_no_more_messages(&mut requests)?;
        Ok(received.cast_signed())
    }

    /// Replies when the `put` has ended before the last message.
    fn finish_early(self, put_result: bbb_store::Result<()>) -> Result<i64, Status> {
        let committed = committed_size_if_present(&self.upload);
        self.active.end();
        put_result.map(|()| committed).map_err(|error| error.into_status())
    }

    /// The `committed_size` of a stream that ended without `finish_write`.
    async fn partial_committed_size(mut self) -> i64 {
        let progress = self.active.upload.progress();
        let committed = self.uploads.resume_offset(&self.upload.blob, progress).await;
        self.active.upload.committed = committed;
        committed.cast_signed()
    }
}

/// What ends the wait between two messages.
enum WriteEvent {
    Message(WriteMessage),
    PutDone(bbb_store::Result<()>),
    Ended(Result<(), Status>),
}
