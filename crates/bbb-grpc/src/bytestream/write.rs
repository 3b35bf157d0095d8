//! Handles `ByteStream.Write`: validates each message and streams its data into the CAS.

use std::{io, sync::Arc, time::Duration};

use bbb_cas::{Cas, Encoding, Source, SourceContent};
use bbb_logs::Logs;
use bbb_reapi::{Compressor, Invalid, UploadResource};
use bbb_record::{Meter, Transfer};
use bytes::{Buf as _, Bytes};
use futures::FutureExt as _;
use tokio::time::timeout;
use tonic::Status;

use super::{
    WriteTarget,
    decoder::{Decoder, is_resumable},
    message::{WriteMessage, next},
    no_logs,
    uploads::{Active, FeedResult, Uploads},
    write_resource,
};
use crate::{
    Reservation, ServiceContext,
    status::{IntoStatus as _, aborted, deadline_exceeded, internal},
    wire::Requests,
};

/// Pieces below this size in bytes are coalesced before they go to the store.
const SMALL_PIECE_BYTES: usize = 128 << 10;

/// How long a client may pause between two messages of an upload.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Receives an upload and returns its `committed_size`.
pub(super) async fn write(
    context: &ServiceContext,
    meter: &Meter<'_>,
    uploads: &Arc<Uploads>,
    logs: Option<&dyn Logs>,
    mut requests: Requests,
) -> Result<i64, Status> {
    let Some(first) = next(&mut requests).await? else {
        return Err(Invalid::new("message", "is missing: the stream is empty").into_status());
    };
    let upload = match write_resource(&first.resource_name)? {
        WriteTarget::Blob(upload) => upload,
        WriteTarget::Log(log) => {
            let logs = logs.ok_or_else(no_logs)?;
            return super::logs::write(logs, &log, first, requests).await;
        }
    };
    context.check_size(&upload.blob.digest).map_err(|invalid| invalid.into_status())?;
    let offset = u64::try_from(first.write_offset)
        .map_err(|_| Invalid::new("write_offset", "is negative").into_status())?;
    let cas = context.instances.get(&upload.blob.instance).cas;
    let blob = upload.blob.clone();
    let count =
        |_: &i64| meter.count(blob.instance.as_str(), Transfer::Write, 1, blob.digest.size_bytes());
    if first.finish_write && offset == 0 {
        let _held = match upload.blob.compressor {
            Compressor::Identity => None,
            Compressor::Zstd => Some(uploads.reserve(&upload, &mut requests).await?),
        };
        return write_whole(&cas, &upload, first, requests).await.inspect(count);
    }
    let missing = cas.find_missing(&[upload.blob.digest]).await;
    if missing.map_err(|error| error.into_status())?.is_empty() {
        return Ok(committed_early(&upload));
    }
    let memory = match offset {
        0 => uploads.reserve(&upload, &mut requests).await?,
        // A resumed upload still has its reservation.
        _ => Reservation::default(),
    };
    let decoder = Decoder::new(&upload.blob)
        .map_err(|error| internal(format!("creating a zstd decoder: {error}")))?;
    let active = uploads.begin(&upload, offset, &cas, memory)?;
    let writing = Writing {
        name: first.resource_name.clone(),
        upload,
        active,
        decoder,
        is_resumed: offset > 0,
        next_offset: offset,
        position: offset,
    };
    writing.run(first, requests).await.inspect(count)
}

/// The `committed_size` to report if the blob exists before the upload ends.
pub(super) fn committed_early(upload: &UploadResource) -> i64 {
    match upload.blob.compressor {
        // Sizes are at most 1 TiB.
        Compressor::Identity => i64::try_from(upload.blob.digest.size_bytes()).unwrap_or(i64::MAX),
        Compressor::Zstd => -1,
    }
}

/// Fast path for the common upload of a single message.
async fn write_whole(
    cas: &Arc<dyn Cas>,
    upload: &UploadResource,
    message: WriteMessage,
    mut requests: Requests,
) -> Result<i64, Status> {
    let received = message.data.len() as u64;
    check_received(upload, received, true)?;
    let encoding = match upload.blob.compressor {
        Compressor::Identity => Encoding::Identity,
        Compressor::Zstd => Encoding::Zstd,
    };
    let content = SourceContent::Bytes(message.data.into_bytes());
    let put = cas.put(upload.blob.digest, Source { encoding, content });
    put.await.map_err(|error| error.into_status())?;
    ended(&mut requests)?;
    Ok(received.cast_signed())
}

/// Fails if a message has already arrived after `finish_write`.
fn ended(requests: &mut Requests) -> Result<(), Status> {
    match next(requests).now_or_never() {
        Some(Ok(Some(_))) => Err(after_finish()),
        _ => Ok(()),
    }
}

fn after_finish() -> Status {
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

/// An upload in several messages.
struct Writing {
    name: String,
    upload: UploadResource,
    active: Active,
    decoder: Decoder,
    is_resumed: bool,
    /// The `write_offset` of the next message: the first offset plus the bytes sent since, compressed or not.
    next_offset: u64,
    /// The first offset plus the decoder's output since.
    position: u64,
}

/// The state of an upload after one message.
enum Step {
    More,
    Finished,
    PutDone(bbb_cas::Result<()>),
}

impl Writing {
    async fn run(mut self, first: WriteMessage, mut requests: Requests) -> Result<i64, Status> {
        let mut message = first;
        loop {
            // An invalid message discards the upload, whereas an interrupted call leaves it
            // resumable.
            let step = match self.take(message).await {
                Ok(step) => step,
                Err(status) => {
                    self.active.over();
                    return Err(status);
                }
            };
            match step {
                Step::More => {}
                Step::Finished => return self.finish(requests).await,
                Step::PutDone(over) => return self.early(over),
            }
            message = match self.wait(&mut requests).await {
                Waited::Message(message) => message,
                Waited::PutDone(over) => return self.early(over),
                Waited::Ended(Ok(())) => return Ok(self.partial()),
                Waited::Ended(Err(status)) => return Err(status),
            };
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

    /// Checks and decodes a message, and hands its data to the store.
    async fn take(&mut self, message: WriteMessage) -> Result<Step, Status> {
        self.check(&message)?;
        self.next_offset += message.data.len() as u64;
        for mut input in message.data.into_pieces(SMALL_PIECE_BYTES) {
            while let Some(piece) =
                self.decoder.step(&mut input).map_err(|error| self.invalid_zstd(&error))?
            {
                if let FeedResult::PutDone(over) = self.feed(piece).await {
                    return Ok(Step::PutDone(over));
                }
            }
        }
        self.active.publish_progress();
        if !message.finish_write {
            return Ok(Step::More);
        }
        self.decoder.finish().map_err(|error| self.invalid_zstd(&error))?;
        Ok(Step::Finished)
    }

    /// Hands a piece to the store, without the bytes that an earlier call delivered.
    async fn feed(&mut self, mut piece: Bytes) -> FeedResult {
        let Some(upload) = self.active.upload() else { return FeedResult::PutDone(Ok(())) };
        let overlap = upload.received().saturating_sub(self.position).min(piece.len() as u64);
        self.position += piece.len() as u64;
        piece.advance(overlap as usize);
        if piece.is_empty() { FeedResult::NeedsMore } else { upload.feed(piece).await }
    }

    fn invalid_zstd(&self, error: &io::Error) -> Status {
        if self.is_resumed {
            // Older Bazel versions resume within their first frame. A restart works for them.
            return aborted(format!(
                "resumed data is not valid zstd ({error}): restart at offset 0"
            ));
        }
        Invalid::new("data", format!("is not valid zstd: {error}")).into_status()
    }

    /// Waits until the next message arrives, the `put` ends, or another call wants to resume.
    async fn wait(&mut self, requests: &mut Requests) -> Waited {
        let wanted = self.active.wanted();
        let Some(upload) = self.active.upload() else { return Waited::PutDone(Ok(())) };
        tokio::select! {
            biased;
            over = upload.over() => Waited::PutDone(over),
            message = timeout(MAX_PAUSE, next(requests)) => match message {
                Ok(Ok(Some(message))) => Waited::Message(message),
                Ok(Ok(None)) => Waited::Ended(Ok(())),
                Ok(Err(status)) => Waited::Ended(Err(status)),
                Err(_) => {
                    let what = "the write was idle for minutes: resume at the offset from \
                         QueryWriteStatus";
                    Waited::Ended(Err(deadline_exceeded(what)))
                }
            },
            () = wanted => Waited::Ended(Err(aborted("another call has taken over this upload"))),
        }
    }

    async fn finish(mut self, mut requests: Requests) -> Result<i64, Status> {
        let received = self.next_offset;
        let over = match self.active.upload() {
            Some(upload) => upload.finish().await,
            None => Ok(()),
        };
        self.active.over();
        over.map_err(|error| error.into_status())?;
        ended(&mut requests)?;
        Ok(received.cast_signed())
    }

    /// Replies when the `put` has ended before the last message.
    fn early(self, over: bbb_cas::Result<()>) -> Result<i64, Status> {
        let committed = committed_early(&self.upload);
        self.active.over();
        over.map(|()| committed).map_err(|error| error.into_status())
    }

    /// The `committed_size` of a stream that ended without `finish_write`.
    fn partial(mut self) -> i64 {
        let retained = self.active.upload().filter(|_| is_resumable(&self.upload.blob));
        retained.map_or(0, |upload| upload.received().cast_signed())
    }
}

enum Waited {
    Message(WriteMessage),
    PutDone(bbb_cas::Result<()>),
    Ended(Result<(), Status>),
}
