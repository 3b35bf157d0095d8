//! Handles `ByteStream.Read`: streams a range of a blob, uncompressed or as zstd.

use std::io;

use bbb_access::{Caller, Rights};
use bbb_port::ReadOnDemand;
use bbb_reapi::{BlobResource, Compressor, Invalid, Resource, proto::bytestream::ReadRequest};
use bbb_store::{Blob, Content, Encoding, Error, PinnedFile, READ_CHUNK_BYTES, ReadOptions, zstd};
use bbb_tracker::{Transfer, TransferMeter};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::{
    ByteStream, CompressedBlobs,
    compressed::{BlobKey, Pieces},
    logs,
    message::{DATA_FIELD, MAX_DATA_BYTES},
};
use crate::{
    Budget, Reservation,
    context::undecodable,
    limits::SMALL_REPLY_BYTES,
    status::{IntoStatus as _, not_found, out_of_range},
    wire::{Message, Response, streaming, unary},
};

/// The memory of a streaming zstd encoder at [`zstd::LEVEL`] with its output, in bytes.
const ENCODER_BYTES: u64 = 2 << 20;

/// A piece of this size needs no reservation.
const MIN_PIECE_BYTES: u64 = 8 << 10;

/// The memory of which downloads take what can be spared. A download never waits for memory, so
/// slow readers cannot make other downloads fail.
#[derive(Clone)]
struct DownloadMemory {
    /// For large pieces, encoders and cached frames.
    requests: Budget,
    /// For small pieces. A few dozen encoders exhaust `requests`, and leave this alone.
    replies: Budget,
}

impl DownloadMemory {
    /// The size of the next piece of `wanted_bytes`, with its memory.
    fn piece(&self, wanted_bytes: u64) -> (u64, Reservation) {
        let large = wanted_bytes.min(READ_CHUNK_BYTES);
        let memory = (large > SMALL_REPLY_BYTES).then(|| self.requests.try_reserve_spare(large));
        memory.flatten().map_or_else(|| self.small_piece(wanted_bytes), |memory| (large, memory))
    }

    /// As [`Self::piece`], with at most [`SMALL_REPLY_BYTES`].
    fn small_piece(&self, wanted_bytes: u64) -> (u64, Reservation) {
        let small = wanted_bytes.min(SMALL_REPLY_BYTES);
        match (small > MIN_PIECE_BYTES).then(|| self.replies.try_reserve_spare(small)).flatten() {
            Some(memory) => (small, memory),
            None => (small.min(MIN_PIECE_BYTES), Reservation::default()),
        }
    }
}

/// Handles a `Read` of a blob or a log.
pub(super) async fn read(
    service: &ByteStream,
    caller: &Caller,
    meter: &TransferMeter<'_>,
    message: Bytes,
    deadline: Option<Instant>,
) -> Result<Response, Status> {
    let ByteStream { context, compressed: cache, logs, .. } = service;
    let request = ReadRequest::decode(message).map_err(undecodable)?;
    let parsed = Resource::parse(&request.resource_name).map_err(|error| error.into_status())?;
    let invalid = |what| Err(Invalid::new("resource_name", what).into_status());
    let resource = match (parsed, logs.as_deref()) {
        (Resource::Blob(resource), _) => resource,
        (Resource::Log(log), Some(logs)) => {
            context.authorize(caller, &log.instance, Rights::READ)?;
            return logs::read(logs, &log, &request, deadline).await;
        }
        (Resource::Log(_), None) => return Err(not_found("this node does not serve logs")),
        (Resource::Upload(_), _) => {
            return invalid("is an upload name; remove uploads/{uuid}/ to read the blob");
        }
        (Resource::LogWrite(_), _) => {
            return invalid("is a log's write name; use its read name");
        }
    };
    let read_options = requested_range(&request, &resource)?;
    let stores = context.stores(caller, &resource.instance)?;
    let blob = stores.cas.get(resource.digest, read_options).await;
    let blob = blob.map_err(|error| error.into_status())?;
    let range = read_options.within(resource.digest.size_bytes());
    meter.count(resource.instance.as_str(), Transfer::Read, 1, range.end - range.start);
    let memory = DownloadMemory {
        requests: context.wire.budget().clone(),
        replies: context.replies.clone(),
    };
    if resource.compressor == Compressor::Identity {
        return send_uncompressed(blob, memory, deadline).await;
    }
    send_compressed(blob, (resource.instance, resource.digest), cache, memory, deadline).await
}

/// Sends the blob as zstd. A slow reader holds a cached frame even after the cache has evicted it,
/// so the frame also counts against `memory`.
async fn send_compressed(
    blob: Blob,
    key: BlobKey,
    cache: &CompressedBlobs,
    memory: DownloadMemory,
    deadline: Option<Instant>,
) -> Result<Response, Status> {
    let budget = &memory.requests;
    let needed_bytes = CompressedBlobs::needed_bytes(&blob);
    if let Some(memory) = needed_bytes.and_then(|bytes| budget.try_reserve_spare(bytes)) {
        let frame = cache.get_or_compress(key, blob).await.map_err(Error::into_status)?;
        return Ok(send(memory.holding(frame), deadline));
    }
    let key = CompressedBlobs::accepts(&blob).then_some(key);
    if let Some(frame) = key.as_ref().and_then(|key| cache.get(key, budget)) {
        return Ok(send(frame, deadline));
    }
    let encoding = blob.encoding;
    let stored = pieces(Blob { encoding: Encoding::Identity, ..blob }, memory.clone());
    if encoding == Encoding::Zstd {
        return Ok(streaming_response(stored, deadline));
    }
    let Some(encoder) = budget.try_reserve_spare(ENCODER_BYTES) else {
        return Ok(streaming_response(small_frames(stored, memory), deadline));
    };
    let mut frame = one_frame(stored, encoder);
    if let Some(key) = key {
        frame = cache.record(key, frame, budget);
    }
    Ok(streaming_response(frame, deadline))
}

/// Sends bytes that are in memory, as a unary response if they fit into one message.
fn send(bytes: Bytes, deadline: Option<Instant>) -> Response {
    if bytes.len() <= MAX_DATA_BYTES {
        unary(Message::of_bytes(DATA_FIELD, bytes))
    } else {
        streaming(split_into_messages(bytes), deadline)
    }
}

/// Validates the requested range and encoding.
fn requested_range(request: &ReadRequest, resource: &BlobResource) -> Result<ReadOptions, Status> {
    let size_bytes = resource.digest.size_bytes();
    let offset = u64::try_from(request.read_offset).ok().filter(|offset| *offset <= size_bytes);
    let offset = offset.ok_or_else(|| {
        let offset = request.read_offset;
        out_of_range(format!("read_offset {offset} is not within the blob's {size_bytes} bytes"))
    })?;
    let limit = u64::try_from(request.read_limit)
        .map_err(|_| Invalid::new("read_limit", "is negative").into_status())?;
    if limit != 0 && resource.compressor == Compressor::Zstd {
        let what = "must be 0 for compressed blobs";
        return Err(Invalid::new("read_limit", what).into_status());
    }
    let prefer = match resource.compressor {
        Compressor::Identity => Encoding::Identity,
        Compressor::Zstd => Encoding::Zstd,
    };
    Ok(ReadOptions { offset, limit: Some(limit).filter(|limit| *limit != 0), prefer })
}

/// Sends the blob uncompressed; a small one without a stream.
async fn send_uncompressed(
    mut blob: Blob,
    memory: DownloadMemory,
    deadline: Option<Instant>,
) -> Result<Response, Status> {
    let mut first = None;
    match (&mut blob.content, blob.encoding) {
        (Content::Bytes(bytes), Encoding::Identity) => return Ok(send(bytes.clone(), deadline)),
        (Content::File(file), Encoding::Identity) => {
            let piece = read_piece(file, &memory).await.map_err(Error::into_status)?;
            if file.range.is_empty() {
                return Ok(unary(Message::of_bytes(DATA_FIELD, piece)));
            }
            first = Some(Ok(piece));
        }
        _ => {}
    }
    Ok(streaming_response(stream::iter(first).chain(pieces(blob, memory)), deadline))
}

/// As [`Blob::into_stream`], with files read by [`read_piece`].
fn pieces(blob: Blob, memory: DownloadMemory) -> Pieces {
    let Blob { encoding: Encoding::Identity, content: Content::File(file), .. } = blob else {
        return blob.into_stream();
    };
    stream::try_unfold((file, memory), |(mut file, memory)| async move {
        if file.range.is_empty() {
            return Ok(None);
        }
        let piece = read_piece(&mut file, &memory).await?;
        Ok(Some((piece, (file, memory))))
    })
    .boxed()
}

/// Takes the next piece off a file. It counts against `memory` until it is sent.
async fn read_piece(file: &mut PinnedFile, memory: &DownloadMemory) -> Result<Bytes, Error> {
    let start = file.range.start;
    let (len, reserved) = memory.piece(file.range.end - start);
    let piece = file.read(start..start + len).await?;
    file.range.start += len;
    Ok(reserved.holding(piece))
}

/// Compresses with one encoder, whose `memory` stays reserved until the client has read all.
fn one_frame(stored: Pieces, memory: Reservation) -> Pieces {
    let frame = zstd::encode(stored, compression_failed).inspect(move |_| {
        let _owned_by_the_stream = &memory;
    });
    frame.boxed()
}

/// Makes a frame of each small piece, which needs no memory in between.
fn small_frames(stored: Pieces, memory: DownloadMemory) -> Pieces {
    let frames = stored.map_ok(move |piece| {
        let memory = memory.clone();
        // Even the empty blob needs a frame.
        let mut rest = Some(piece);
        stream::iter(std::iter::from_fn(move || {
            let piece = rest.take()?;
            let (len, reserved) = memory.small_piece(piece.len() as u64);
            let len = len as usize;
            // An empty rest would keep the memory of the whole piece.
            rest = (len < piece.len()).then(|| piece.slice(len..));
            let frame = zstd::encode_bytes(&piece[..len]).map_err(compression_failed);
            // The copy drops the unused part of zstd's buffer, which `holding` does not count.
            Some(frame.map(|frame| reserved.holding(Bytes::copy_from_slice(&frame))))
        }))
    });
    frames.try_flatten().boxed()
}

fn compression_failed(error: io::Error) -> Error {
    Error::unavailable("compressing a blob", error)
}

fn streaming_response(
    pieces: impl Stream<Item = Result<Bytes, Error>> + Send + 'static,
    deadline: Option<Instant>,
) -> Response {
    let messages = pieces.flat_map(|piece| match piece {
        Ok(piece) => split_into_messages(piece).left_stream(),
        Err(error) => stream::once(async { Err(error.into_status()) }).right_stream(),
    });
    let mut response = streaming(messages, deadline);
    response.extensions_mut().insert(ReadOnDemand);
    response
}

fn split_into_messages(mut piece: Bytes) -> impl Stream<Item = Result<Message, Status>> {
    stream::iter(std::iter::from_fn(move || {
        let is_last = piece.len() <= MAX_DATA_BYTES;
        let next =
            if is_last { std::mem::take(&mut piece) } else { piece.split_to(MAX_DATA_BYTES) };
        (!next.is_empty()).then(|| Ok(Message::of_bytes(DATA_FIELD, next)))
    }))
}
