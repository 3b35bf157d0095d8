//! Handles `BatchReadBlobs`. The response is encoded without the generated types, so that each blob
//! is copied only once.

use std::{io, sync::Arc};

use bbb_digest::Digest;
use bbb_reapi::{
    digest, parts,
    proto::{
        reapi::{BatchReadBlobsRequest, compressor},
        rpc,
    },
    requested_function,
};
use bbb_store::{Blob, Cas, Content, Encoding, Error, PinnedFile, ReadOptions, zstd};
use bbb_tracker::Transfer;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::Status;

use super::concurrent_blobs;
use crate::{
    Reservation, ServiceContext, caller,
    context::{check_batch, check_decoded_size, instance, undecodable},
    status::{IntoStatus as _, internal},
    wire::{Message, Request, Response, digest_field},
};

/// Responses up to this size may be encoded on the async runtime's thread.
const MAX_NONBLOCKING_BYTES: u64 = 1 << 20;

/// The overhead per blob in a response, in bytes: mostly its digest.
const ENTRY_BYTES: u64 = 100;

/// In larger batches, per-blob errors carry only a code, so that a response full of misses stays
/// small enough.
const MAX_BLOBS_WITH_ERROR_TEXT: usize = 5_000;

/// Blobs smaller than this, in bytes, are not worth a zstd frame.
const MIN_COMPRESSED_BYTES: u64 = 256;

// The field of `BatchReadBlobsResponse`, and the fields of each of its entries.
const RESPONSES_FIELD: u32 = 1;
const DIGEST_FIELD: u32 = 1;
const DATA_FIELD: u32 = 2;
const STATUS_FIELD: u32 = 3;
const COMPRESSOR_FIELD: u32 = 4;

/// Handles `BatchReadBlobs`.
pub(super) async fn handle(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let meter = context.meter(&request);
    context
        .unary(request, async |message| {
            check_decoded_size(parts::BATCH, &message)?;
            let request = BatchReadBlobsRequest::decode(message).map_err(undecodable)?;
            let digests = parse(&request)?;
            let total = digests.iter().map(Digest::size_bytes).fold(0, u64::saturating_add);
            check_batch("digests", total)?;
            let zstd = request.acceptable_compressors.contains(&(compressor::Value::Zstd as i32));
            let read_options = if zstd { ReadOptions::ALL_ZSTD } else { ReadOptions::ALL };
            let stores = context.stores(&caller, &instance(&request.instance_name)?)?;
            // The data is in memory twice: as read, and in the response.
            let overhead_bytes = digests.len() as u64 * ENTRY_BYTES;
            let memory = context.replies.reserve(2 * total + overhead_bytes).await?;
            let found: Vec<BlobLookup> = stream::iter(digests)
                .map(|digest| find(&*stores.cas, digest, read_options))
                .buffered(concurrent_blobs(&stores))
                .collect()
                .await;
            let sizes = found
                .iter()
                .filter(|found| found.data.is_ok())
                .map(|found| found.digest.size_bytes());
            meter.count(&request.instance_name, Transfer::Read, sizes.clone().count(), sizes.sum());
            respond(found, zstd, total, memory).await
        })
        .await
}

fn parse(request: &BatchReadBlobsRequest) -> Result<Vec<Digest>, Status> {
    let function = requested_function(request.digest_function, request.digests.first());
    let function = function.map_err(|error| error.into_status())?;
    let parsed = request.digests.iter().enumerate().map(|(index, wire)| {
        digest(function, wire)
            .map_err(|error| error.within(&format!("digests[{index}]")).into_status())
    });
    parsed.collect()
}

/// The lookup result for one digest.
struct BlobLookup {
    digest: Digest,
    data: Result<BlobData, Error>,
}

/// The bytes of a blob in a form that can be put into a response.
enum BlobData {
    Bytes(Bytes),
    Zstd(Bytes),
    File(PinnedFile),
}

async fn find(cas: &dyn Cas, digest: Digest, read_options: ReadOptions) -> BlobLookup {
    let data = match cas.get(digest, read_options).await {
        Ok(blob) => data(blob).await,
        Err(error) => Err(error),
    };
    BlobLookup { digest, data }
}

async fn data(blob: Blob) -> Result<BlobData, Error> {
    match (blob.encoding, blob.content) {
        (Encoding::Identity, Content::Bytes(bytes)) => Ok(BlobData::Bytes(bytes)),
        (Encoding::Zstd, Content::Bytes(bytes)) => Ok(BlobData::Zstd(bytes)),
        (Encoding::Identity, Content::File(file)) => Ok(BlobData::File(file)),
        (encoding, content) => {
            // Bounded by the batch size limit.
            Blob { encoding, content, ..blob }.into_bytes().await.map(BlobData::Bytes)
        }
    }
}

/// Encodes the response, on a blocking thread if that needs I/O, compression or a large copy.
async fn respond(
    found: Vec<BlobLookup>,
    zstd: bool,
    total: u64,
    memory: Reservation,
) -> Result<Message, Status> {
    let in_memory = found.iter().all(|found| matches!(found.data, Ok(BlobData::Bytes(_)) | Err(_)));
    let response = if in_memory && !zstd && total <= MAX_NONBLOCKING_BYTES {
        encode(found, zstd, total)
    } else {
        bbb_sync::spawn_blocking(move || encode(found, zstd, total))
            .await
            .map_err(|error| internal(format!("assembling a batch: {error}")))?
    };
    // The digests of many tiny blobs can take this above 4 MiB. Buck2 asks for such replies and
    // accepts them.
    Ok(Message::encoded(memory.holding(response)))
}

/// The encoded `BatchReadBlobsResponse`; may block.
fn encode(found: Vec<BlobLookup>, zstd: bool, total: u64) -> Vec<u8> {
    let mut response = Vec::with_capacity(total as usize + found.len() * ENTRY_BYTES as usize);
    // An entry's fields before and after its data, which is copied only once.
    let mut head = Vec::new();
    let mut tail = Vec::new();
    let is_brief = found.len() > MAX_BLOBS_WITH_ERROR_TEXT;
    for BlobLookup { digest, data } in found {
        head.clear();
        tail.clear();
        digest_field(DIGEST_FIELD, &digest, &mut head);
        let data = match data.and_then(|data| transcode(digest, data, zstd)) {
            Ok((data, encoding)) => {
                encode_key(DATA_FIELD, WireType::LengthDelimited, &mut head);
                encode_varint(data.len() as u64, &mut head);
                put_message(STATUS_FIELD, &rpc::Status::default(), &mut tail);
                if encoding == Encoding::Zstd {
                    encode_key(COMPRESSOR_FIELD, WireType::Varint, &mut tail);
                    encode_varint(compressor::Value::Zstd as u64, &mut tail);
                }
                data
            }
            Err(error) => {
                let mut status = error.into_message();
                if is_brief {
                    status = rpc::Status { code: status.code, ..Default::default() };
                }
                put_message(STATUS_FIELD, &status, &mut tail);
                Bytes::new()
            }
        };
        encode_key(RESPONSES_FIELD, WireType::LengthDelimited, &mut response);
        encode_varint((head.len() + data.len() + tail.len()) as u64, &mut response);
        for part in [&head[..], &data, &tail] {
            response.extend_from_slice(part);
        }
    }
    response
}

fn put_message(field: u32, message: &rpc::Status, buffer: &mut Vec<u8>) {
    prost::encoding::message::encode(field, message, buffer);
}

/// Returns the data in an encoding that the client accepts.
fn transcode(digest: Digest, data: BlobData, zstd: bool) -> Result<(Bytes, Encoding), Error> {
    let failed = |error: io::Error| Error::unavailable(format!("transcoding blob {digest}"), error);
    let bytes = match data {
        BlobData::Zstd(bytes) if zstd => return Ok((bytes, Encoding::Zstd)),
        BlobData::Zstd(bytes) => {
            zstd::decode_bytes(&bytes, digest.size_bytes() as usize).map_err(failed)?
        }
        BlobData::File(file) => file.read_blocking(file.range.clone())?,
        BlobData::Bytes(bytes) => bytes,
    };
    if zstd && digest.size_bytes() >= MIN_COMPRESSED_BYTES {
        let encoded = zstd::encode_bytes(&bytes).map_err(failed)?;
        if encoded.len() < bytes.len() {
            return Ok((encoded, Encoding::Zstd));
        }
    }
    Ok((bytes, Encoding::Identity))
}
