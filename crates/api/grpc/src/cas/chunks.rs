//! Handles the calls that transfer a large blob as chunks: `GetChunkMapping` and
//! `RegisterChunkMapping`, and their deprecated unary forms `SplitBlob` and `SpliceBlob`.
//!
//! Chunk boundaries depend only on the content, so every node and every client that uses FastCDC
//! 2020 finds the same chunks. A mapping that a client registers only serves to assemble the blob,
//! which is verified and stored like an upload.

use std::{io, sync::Arc};

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    Invalid, ToProto as _, digest, parts,
    proto::reapi::{self, chunking_function, digest_function},
    requested_function, required_digest,
};
use bbb_store::{Encoding, Error, ReadOptions, Source, SourceContent, Stores};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tonic::Status;

use super::splitter::Splitter;
use crate::{
    Reservation, ServiceContext, caller,
    context::{check_decoded_size, instance, undecodable},
    limits::MAX_REPLY_BYTES,
    status::{IntoStatus as _, not_found},
    wire::{Message, Request, Requests, Response, streaming, unary},
};

/// Chunks per response message. At about 80 bytes each, this is well below the clients' limit.
const CHUNKS_PER_MESSAGE: usize = 10_000;

/// The maximum number of chunks per blob: 100 GB at the announced chunk size.
const MAX_CHUNKS: usize = 200_000;

/// How many chunks are read ahead while a blob is put together.
const CONCURRENT_CHUNKS: usize = 4;

const FAST_CDC_2020: i32 = chunking_function::Value::FastCdc2020 as i32;

/// The state that `SplitBlob` and `GetChunkMapping` share.
pub(super) struct Splitting {
    context: Arc<ServiceContext>,
    splitter: Splitter,
}

impl Splitting {
    pub(super) fn new(context: Arc<ServiceContext>) -> Self {
        Self { splitter: Splitter::new(context.wire.budget().clone()), context }
    }
}

/// Handles `SplitBlob`.
pub(super) async fn split(state: Arc<Splitting>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let Splitting { context, splitter } = &*state;
    context
        .unary(request, async |message| {
            let request = reapi::SplitBlobRequest::decode(message).map_err(undecodable)?;
            let function =
                requested_function(request.digest_function, request.blob_digest.as_ref())
                    .map_err(|error| error.into_status())?;
            let cas = context.cas_for_splitting(&caller, &instance(&request.instance_name)?)?;
            let blob = blob_digest(function, request.blob_digest.as_ref())?;
            let chunks = splitter.split(&*cas, blob, max_chunks_per_reply(blob)).await?;
            let response = reapi::SplitBlobResponse {
                chunk_digests: chunks.iter().map(|chunk| chunk.to_proto()).collect(),
                chunking_function: FAST_CDC_2020,
            };
            context.reply(&response).await
        })
        .await
}

/// Handles `GetChunkMapping`.
pub(super) async fn get_mapping(state: Arc<Splitting>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let Splitting { context, splitter } = &*state;
    context
        .wire
        .one_message(request, async |message, deadline| {
            let request = reapi::GetChunkMappingRequest::decode(message).map_err(undecodable)?;
            let function = explicit_function(request.digest_function)?;
            let cas = context.cas_for_splitting(&caller, &instance(&request.instance_name)?)?;
            let blob = blob_digest(function, request.blob_digest.as_ref())?;
            let chunks = splitter.split(&*cas, blob, MAX_CHUNKS).await?;
            let mut lists: Vec<_> = chunks.chunks(CHUNKS_PER_MESSAGE).collect();
            if lists.is_empty() {
                // The empty blob needs a message too, because the first message names the chunking
                // function.
                lists.push(&[]);
            }
            let memory = context.replies.reserve_reply(size_of_val(&*chunks) as u64).await?;
            let messages: Vec<_> = lists.into_iter().enumerate().map(mapping).collect();
            let messages = stream::iter(messages).inspect(move |_| {
                let _owned_by_the_stream = &memory;
            });
            Ok(streaming(messages, deadline))
        })
        .await
}

fn mapping((index, chunks): (usize, &[Digest])) -> Result<Message, Status> {
    let response = reapi::GetChunkMappingResponse {
        chunk_digests: chunks.iter().map(|chunk| chunk.to_proto()).collect(),
        chunking_function: if index == 0 { FAST_CDC_2020 } else { 0 },
    };
    Ok(Message::encoded(response.encode_to_vec()))
}

/// Handles `SpliceBlob`.
pub(super) async fn splice(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    context
        .unary(request, async |message| {
            check_decoded_size(parts::SPLICE, &message)?;
            let request = reapi::SpliceBlobRequest::decode(message).map_err(undecodable)?;
            let function =
                requested_function(request.digest_function, request.blob_digest.as_ref())
                    .map_err(|error| error.into_status())?;
            let stores = context.writable_stores(&caller, &instance(&request.instance_name)?)?;
            let mut splice = Splice::new(&context, function, request.blob_digest.as_ref())?;
            splice.extend(&context, &request.chunk_digests).await?;
            let blob_digest = Some(splice.store(&stores).await?.to_proto());
            let response = reapi::SpliceBlobResponse { blob_digest };
            Ok(Message::encoded(response.encode_to_vec()))
        })
        .await
}

/// Handles `RegisterChunkMapping`.
pub(super) async fn register_mapping(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    context
        .wire
        .stream(request, async |mut requests, _| {
            let Some(first) = next(&mut requests).await? else {
                return Err(
                    Invalid::new("message", "is missing: the stream is empty").into_status()
                );
            };
            let function = explicit_function(first.digest_function)?;
            let stores = context.writable_stores(&caller, &instance(&first.instance_name)?)?;
            let mut splice = Splice::new(&context, function, first.blob_digest.as_ref())?;
            splice.extend(&context, &first.chunk_digests).await?;
            while let Some(more) = next(&mut requests).await? {
                splice.extend(&context, &more.chunk_digests).await?;
            }
            let blob_digest = Some(splice.store(&stores).await?.to_proto());
            let response = reapi::RegisterChunkMappingResponse { blob_digest };
            Ok(unary(Message::encoded(response.encode_to_vec())))
        })
        .await
}

async fn next(
    requests: &mut Requests,
) -> Result<Option<reapi::RegisterChunkMappingRequest>, Status> {
    let Some(message) = requests.next_message().await? else { return Ok(None) };
    let message = message.into_bytes();
    check_decoded_size(parts::SPLICE, &message)?;
    reapi::RegisterChunkMappingRequest::decode(message).map(Some).map_err(undecodable)
}

/// Parses a digest function that the request must set explicitly.
fn explicit_function(code: i32) -> Result<Function, Status> {
    if code == digest_function::Value::Unknown as i32 {
        return Err(Invalid::new("digest_function", "must be set").into_status());
    }
    requested_function(code, None).map_err(|error| error.into_status())
}

fn blob_digest(function: Function, wire: Option<&reapi::Digest>) -> Result<Digest, Status> {
    required_digest(function, "blob_digest", wire).map_err(|error| error.into_status())
}

/// How many chunks of a blob fit into one reply, whatever their sizes: none is larger than the
/// blob.
fn max_chunks_per_reply(blob: Digest) -> usize {
    // The digest with its tag and length.
    let bytes_per_chunk = blob.to_proto().encoded_len() + 3;
    (MAX_REPLY_BYTES / bytes_per_chunk).min(MAX_CHUNKS)
}

/// A blob to assemble from chunks.
struct Splice {
    blob: Digest,
    chunks: Vec<Digest>,
    size_bytes: u64,
    /// Holds the memory of `chunks`, message by message.
    memory: Vec<Reservation>,
}

impl Splice {
    fn new(
        context: &ServiceContext,
        function: Function,
        wire: Option<&reapi::Digest>,
    ) -> Result<Self, Status> {
        let blob = blob_digest(function, wire)?;
        context.check_size(&blob).map_err(|error| error.into_status())?;
        Ok(Self { blob, chunks: Vec::new(), size_bytes: 0, memory: Vec::new() })
    }

    /// Appends chunk digests and reserves memory for them.
    async fn extend(
        &mut self,
        context: &ServiceContext,
        wire: &[reapi::Digest],
    ) -> Result<(), Status> {
        if wire.len() > MAX_CHUNKS - self.chunks.len() {
            let what = format!("exceed the fixed limit of {MAX_CHUNKS} chunks for a blob");
            return Err(Invalid::new("chunk_digests", what).into_status());
        }
        if !wire.is_empty() {
            let bytes = size_of_val(wire).max(wire.len() * size_of::<Digest>());
            self.memory.push(context.wire.budget().reserve(bytes as u64).await?);
        }
        self.parse_chunks(wire).map_err(|error| error.into_status())
    }

    fn parse_chunks(&mut self, wire: &[reapi::Digest]) -> Result<(), Invalid> {
        for chunk in wire {
            let index = self.chunks.len();
            let chunk = digest(self.blob.function(), chunk)
                .map_err(|error| error.within(&format!("chunk_digests[{index}]")))?;
            self.size_bytes += chunk.size_bytes();
            if self.size_bytes > self.blob.size_bytes() {
                let what = "add up to more bytes than the blob has";
                return Err(Invalid::new("chunk_digests", what));
            }
            self.chunks.push(chunk);
        }
        Ok(())
    }

    /// Assembles, verifies and stores the blob, unless it already exists.
    async fn store(self, stores: &Stores) -> Result<Digest, Status> {
        let cas = &stores.cas;
        let known = cas.find_missing(&[self.blob]).await;
        if known.map_err(|error| error.into_status())?.is_empty() {
            return Ok(self.blob);
        }
        if self.size_bytes != self.blob.size_bytes() {
            let sum = self.size_bytes;
            let size = self.blob.size_bytes();
            let what = format!("add up to {sum} bytes, but the blob has {size}");
            return Err(Invalid::new("chunk_digests", what).into_status());
        }
        let absent = async || cas.find_missing(&self.chunks).await.map_err(Error::into_status);
        let mut missing = absent().await?;
        if let Some(index) = stores.index().filter(|_| !missing.is_empty()) {
            // Another node may just have stored the chunks, so look for them before failing.
            index.catch_up(stores.trees.instance(), &missing).await.map_err(Error::into_status)?;
            missing = absent().await?;
        }
        if let Some(first) = missing.first() {
            let count = missing.len();
            return Err(not_found(format!("{count} chunks are not stored here, first {first}")));
        }
        let chunks = Arc::clone(cas);
        let pieces = stream::iter(self.chunks)
            .map(move |chunk| {
                let cas = Arc::clone(&chunks);
                async move { cas.get(chunk, ReadOptions::ALL).await.map(|blob| blob.into_stream()) }
            })
            .buffered(CONCURRENT_CHUNKS)
            .try_flatten()
            .map_err(|error: Error| io::Error::other(error.into_status()));
        let content = SourceContent::Stream(pieces.boxed());
        let source = Source { encoding: Encoding::Identity, content };
        cas.put(self.blob, source).await.map_err(|error| error.into_status())?;
        Ok(self.blob)
    }
}
