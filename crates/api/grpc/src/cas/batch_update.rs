//! Handles `BatchUpdateBlobs`. The request messages are redeclared with `Bytes` fields, so that
//! blob data reaches the store without a copy.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_reapi::{
    Invalid, parts,
    proto::{
        reapi::{self, batch_update_blobs_response as response, compressor},
        rpc,
    },
    requested_function, required_digest,
};
use bbb_store::{Cas, Encoding, Source, SourceContent};
use bbb_tracker::Transfer;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message as _;

use super::concurrent_blobs;
use crate::{
    ServiceContext, caller,
    context::{check_batch, check_decoded_size, instance, undecodable},
    limits::MAX_REPLY_BYTES,
    status::{IntoStatus as _, ok_message},
    wire::{Request, Response},
};

/// `BatchUpdateBlobsRequest`, with data that is not copied.
#[derive(Clone, PartialEq, prost::Message)]
struct BatchUpdate {
    #[prost(string, tag = "1")]
    instance_name: String,
    #[prost(message, repeated, tag = "2")]
    requests: Vec<Update>,
    #[prost(int32, tag = "5")]
    digest_function: i32,
}

/// `BatchUpdateBlobsRequest.Request`.
#[derive(Clone, PartialEq, prost::Message)]
struct Update {
    #[prost(message, optional, tag = "1")]
    digest: Option<reapi::Digest>,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
    #[prost(int32, tag = "3")]
    compressor: i32,
}

/// Handles `BatchUpdateBlobs`.
pub(super) async fn handle(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    let meter = context.meter(&request);
    context
        .unary(request, async |message| {
            check_decoded_size(parts::BATCH, &message)?;
            let batch = BatchUpdate::decode(message).map_err(undecodable)?;
            let first_digest = batch.requests.first().and_then(|update| update.digest.as_ref());
            let function = requested_function(batch.digest_function, first_digest);
            let function = function.map_err(|error| error.into_status())?;
            let stores = context.writable_stores(&caller, &instance(&batch.instance_name)?)?;
            check_batch("requests", total_bytes(&batch))?;
            let responses = stream::iter(batch.requests)
                .map(|update| store(&context, &stores.cas, function, update))
                .buffered(concurrent_blobs(&stores))
                .collect()
                .await;
            let mut response = reapi::BatchUpdateBlobsResponse { responses };
            let (blobs, bytes) = stored(&response);
            meter.count(&batch.instance_name, Transfer::Write, blobs, bytes);
            // Clients reject an oversized reply. The details only repeat the status messages, so
            // drop them.
            if response.encoded_len() > MAX_REPLY_BYTES {
                let statuses =
                    response.responses.iter_mut().filter_map(|entry| entry.status.as_mut());
                statuses.for_each(|status| status.details.clear());
            }
            context.reply(&response).await
        })
        .await
}

/// The number and size of the blobs that were accepted.
fn stored(response: &reapi::BatchUpdateBlobsResponse) -> (usize, u64) {
    let accepted = response
        .responses
        .iter()
        .filter(|entry| entry.status.as_ref().is_some_and(|status| status.code == 0));
    let sizes = accepted.filter_map(|entry| Some(entry.digest.as_ref()?.size_bytes.unsigned_abs()));
    (sizes.clone().count(), sizes.sum())
}

/// The size of all blobs, each counted compressed or uncompressed, whichever is larger.
fn total_bytes(batch: &BatchUpdate) -> u64 {
    let size = |update: &Update| {
        let announced = update.digest.as_ref().map_or(0, |digest| digest.size_bytes);
        u64::try_from(announced).unwrap_or(0).max(update.data.len() as u64)
    };
    batch.requests.iter().map(size).fold(0, u64::saturating_add)
}

async fn store(
    context: &ServiceContext,
    cas: &Arc<dyn Cas>,
    function: Function,
    update: Update,
) -> response::Response {
    let status = match parse(context, function, &update) {
        Ok((digest, encoding)) => {
            let content = SourceContent::Bytes(update.data);
            match cas.put(digest, Source { encoding, content }).await {
                Ok(()) => ok_message(),
                Err(error) => error.into_message(),
            }
        }
        Err(invalid) => invalid.into_message(),
    };
    blob_response(update.digest, status)
}

fn blob_response(digest: Option<reapi::Digest>, status: rpc::Status) -> response::Response {
    response::Response { digest, status: Some(status) }
}

fn parse(
    context: &ServiceContext,
    function: Function,
    update: &Update,
) -> Result<(Digest, Encoding), Invalid> {
    let digest = required_digest(function, "digest", update.digest.as_ref())?;
    context.check_size(&digest)?;
    let encoding = match compressor::Value::try_from(update.compressor) {
        Ok(compressor::Value::Identity) => Encoding::Identity,
        Ok(compressor::Value::Zstd) => Encoding::Zstd,
        _ => return Err(Invalid::new("compressor", "is neither IDENTITY nor ZSTD")),
    };
    let len = update.data.len() as u64;
    if encoding == Encoding::Identity && len != digest.size_bytes() {
        let what = format!("has {len} bytes, but the digest says {}", digest.size_bytes());
        return Err(Invalid::new("data", what));
    }
    Ok((digest, encoding))
}
