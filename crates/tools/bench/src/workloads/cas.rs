//! The workloads for FindMissingBlobs, BatchUpdateBlobs and BatchReadBlobs.

use std::collections::HashMap;
use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::{self as reapi, batch_read_blobs_response, compressor};
use bytes::Bytes;
use prost::Message;

use super::spec::WorkloadSpec;
use crate::args::Args;
use crate::client::decode;
use crate::digest::Digest;
use crate::digest::FunctionExt as _;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{Blob, BlobSource, Compressibility};
use crate::target::Target;

/// Digests in a FindMissingBlobs.
const DIGESTS: usize = 10_000;
/// The number of distinct requests for absent blobs.
const ABSENT_SETS: usize = 8;
/// Every response's size is checked. One in this many is also compared digest by digest.
const COMPARE_EVERY: u64 = 16;
/// Blobs of a batch, and their size.
const BATCH: usize = 500;
const BATCH_BLOB_BYTES: usize = 1 << 10;

const BATCH_READ: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs";

pub(super) fn specs(args: &Args, source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let updates = (args.write_bytes.0 / (BATCH * BATCH_BLOB_BYTES)).max(1) as u64;
    let find = |present| FindMissing {
        present,
        blobs: if present { small_blobs(source) } else { Vec::new() },
        source: Arc::clone(source),
    };
    vec![
        WorkloadSpec::new(
            "find-missing-present",
            "FindMissingBlobs of 10,000 present blobs",
            find(/* present */ true),
        )
        .default_concurrency(&[4]),
        WorkloadSpec::new(
            "find-missing-absent",
            "FindMissingBlobs of 10,000 absent blobs",
            find(/* present */ false),
        )
        .default_concurrency(&[4]),
        WorkloadSpec::new(
            "batch-update",
            "500 new blobs of 1 KiB, in batches",
            BatchUpdate(Arc::clone(source)),
        )
        .default_concurrency(&[4])
        .calls(updates),
        WorkloadSpec::new(
            "batch-read",
            "500 blobs of 1 KiB, in batches",
            BatchRead(Arc::clone(source)),
        )
        .default_concurrency(&[4]),
    ]
}

/// Unique small blobs for one request.
fn small_blobs(source: &BlobSource) -> Vec<Blob> {
    (0..DIGESTS).map(|_| source.unique_blob()).collect()
}

struct FindMissing {
    present: bool,
    blobs: Vec<Blob>,
    source: Arc<BlobSource>,
}

struct FindMissingCalls {
    /// Encoded requests, and the digests that each asks for.
    requests: Vec<(Bytes, Vec<Digest>)>,
    present: bool,
}

#[dyn_async]
impl Workload for FindMissing {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        target.upload(&self.blobs).await?;
        let sets: Vec<Vec<Digest>> = if self.present {
            vec![self.blobs.iter().map(|blob| blob.digest.clone()).collect()]
        } else {
            let set = || small_blobs(&self.source).into_iter().map(|blob| blob.digest).collect();
            (0..ABSENT_SETS).map(|_| set()).collect()
        };
        let encoded = |digests: Vec<Digest>| {
            let request = target.find_missing_request(digests);
            (Bytes::from(request.encode_to_vec()), request.blob_digests)
        };
        let requests = sets.into_iter().map(encoded).collect();
        Ok(Arc::new(FindMissingCalls { requests, present: self.present }))
    }
}

#[dyn_async]
impl PreparedWorkload for FindMissingCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let (request, digests) = &self.requests[index as usize % self.requests.len()];
        let reply = target.find_missing_encoded(request).await?;
        if self.present {
            return match reply.len() {
                0 => Ok(0),
                _ => Err(Failure::bad_response("acknowledged blobs are reported missing")),
            };
        }
        // Checking the encoded size avoids decoding the response.
        let expected: usize = digests.iter().map(entry_bytes).sum();
        if reply.len() != expected {
            return Err(Failure::bad_response(format!(
                "{} bytes of digests, not {expected}",
                reply.len()
            )));
        }
        if index.is_multiple_of(COMPARE_EVERY) {
            compare_missing(decode(reply)?, digests)?;
        }
        Ok(0)
    }
}

/// Bytes that a digest takes as field 2 of FindMissingBlobsResponse.
fn entry_bytes(digest: &Digest) -> usize {
    let bytes = digest.encoded_len();
    1 + prost::length_delimiter_len(bytes) + bytes
}

fn compare_missing(
    reply: reapi::FindMissingBlobsResponse,
    digests: &[Digest],
) -> Result<(), Failure> {
    let mut found: Vec<&str> =
        reply.missing_blob_digests.iter().map(|digest| digest.hash.as_str()).collect();
    let mut expected: Vec<&str> = digests.iter().map(|digest| digest.hash.as_str()).collect();
    found.sort_unstable();
    expected.sort_unstable();
    if found == expected {
        Ok(())
    } else {
        Err(Failure::bad_response("the response lists digests that were not requested"))
    }
}

#[derive(Clone)]
struct BatchUpdate(Arc<BlobSource>);

#[dyn_async]
impl Workload for BatchUpdate {
    async fn prepare(&self, _: &Target, _: &MeasurementLimits) -> Preparation {
        Ok(Arc::new(self.clone()))
    }
}

#[dyn_async]
impl PreparedWorkload for BatchUpdate {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        let template = self.0.template(Compressibility::Random, BATCH_BLOB_BYTES);
        let blobs: Vec<Blob> = (0..BATCH).map(|_| template.blob()).collect();
        let blobs: Vec<&Blob> = blobs.iter().collect();
        for batch in target.batches(&blobs) {
            target.batch_update(batch).await?;
        }
        Ok((BATCH * BATCH_BLOB_BYTES) as u64)
    }
}

struct BatchRead(Arc<BlobSource>);

struct BatchReadCalls {
    /// Encoded requests that together ask for all blobs.
    requests: Vec<Bytes>,
    blobs: HashMap<String, Blob>,
}

#[dyn_async]
impl Workload for BatchRead {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        let template = self.0.template(Compressibility::Random, BATCH_BLOB_BYTES);
        let blobs: Vec<Blob> = (0..BATCH).map(|_| template.blob()).collect();
        target.upload(&blobs).await?;
        let all: Vec<&Blob> = blobs.iter().collect();
        let request = |batch: &&[&Blob]| reapi::BatchReadBlobsRequest {
            instance_name: target.request_settings.instance.clone(),
            digests: batch.iter().map(|blob| blob.digest.clone()).collect(),
            acceptable_compressors: vec![compressor::Value::Identity.into()],
            digest_function: target.request_settings.function.proto_value(),
        };
        let requests =
            target.batches(&all).iter().map(request).map(|r| r.encode_to_vec().into()).collect();
        let blobs = blobs.into_iter().map(|blob| (blob.digest.hash.clone(), blob)).collect();
        Ok(Arc::new(BatchReadCalls { requests, blobs }))
    }
}

#[dyn_async]
impl PreparedWorkload for BatchReadCalls {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        let mut seen = 0;
        for request in &self.requests {
            let body = crate::wire::RequestBody::encoded(request)?;
            let reply = target.client.call(BATCH_READ, body).await?.only_message().await?;
            let reply: reapi::BatchReadBlobsResponse = decode(reply)?;
            for response in &reply.responses {
                self.check(response)?;
            }
            seen += reply.responses.len();
        }
        match seen {
            BATCH => Ok((BATCH * BATCH_BLOB_BYTES) as u64),
            _ => Err(Failure::bad_response(format!("{seen} blobs, not {BATCH}"))),
        }
    }

    fn remark(&self) -> Option<String> {
        (self.requests.len() > 1).then(|| format!("in {} calls each", self.requests.len()))
    }
}

impl BatchReadCalls {
    fn check(&self, response: &batch_read_blobs_response::Response) -> Result<(), Failure> {
        Failure::check(response.status.as_ref())?;
        let digest = response.digest.as_ref().map_or("", |digest| digest.hash.as_str());
        match self.blobs.get(digest) {
            Some(blob) if blob.len() == response.data.len() => blob.expect_at(0, &response.data),
            _ => Err(Failure::bad_response(format!(
                "blob {digest:?} of {} bytes",
                response.data.len()
            ))),
        }
    }
}
