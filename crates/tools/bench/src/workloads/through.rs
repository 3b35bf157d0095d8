//! The workloads that read through another node of the cluster, whose cache is cold.
//!
//! Data is written to the server before the measurement. Each item is then requested exactly once
//! from the `--through` node.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bytes::Bytes;
use prost::Message;

use super::action_cache::{self, ActionResults};
use super::bytestream::{default_concurrency, read_identity};
use super::spec::{Requirement, WorkloadSpec};
use crate::args::{Args, Size};
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{Blob, BlobSource, Compressibility, TAIL_BYTES};
use crate::target::Target;

/// Measurements are short because all their data must be written first.
const READS: u64 = 4_000;
const RESULTS: u64 = 1_000;
const FINDS: u64 = 4;
/// Digests in a FindMissingBlobs.
const DIGESTS: usize = 10_000;

pub(super) fn specs(args: &Args, source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let mut specs = Vec::new();
    for &size in &args.sizes {
        let bytes = size.0.max(TAIL_BYTES);
        let spec = WorkloadSpec::new(
            format!("through-read-{size}"),
            format!("ByteStream read of {size} written to another node (--through)"),
            Read { source: Arc::clone(source), size },
        );
        let reads = (args.write_bytes.0 / bytes) as u64;
        specs.push(
            spec.needs(Requirement::Through)
                .default_concurrency(default_concurrency(bytes))
                .calls(reads.clamp(1, READS)),
        );
    }
    let find = WorkloadSpec::new(
        "through-find-missing",
        "FindMissingBlobs of 10,000 written to another node (--through)",
        FindMissing(Arc::clone(source)),
    );
    let get = WorkloadSpec::new(
        "through-get-result",
        "GetActionResult of a result with 3 files written to another node (--through)",
        Get(Arc::clone(source)),
    );
    specs.push(find.needs(Requirement::Through).calls(FINDS));
    specs.push(get.needs(Requirement::ThroughResults).default_concurrency(&[64]).calls(RESULTS));
    specs
}

struct Read {
    source: Arc<BlobSource>,
    size: Size,
}

struct ReadCalls(Vec<Blob>);

#[dyn_async]
impl Workload for Read {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        let template = self.source.template(Compressibility::Random, self.size.0);
        let blobs: Vec<Blob> = (0..limits.calls).map(|_| template.blob()).collect();
        target.upload(&blobs).await?;
        Ok(Arc::new(ReadCalls(blobs)))
    }
}

#[dyn_async]
impl PreparedWorkload for ReadCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let blob = &self.0[index as usize];
        read_identity(target.through()?, blob).await?;
        Ok(blob.len() as u64)
    }
}

struct FindMissing(Arc<BlobSource>);

/// Encoded requests.
struct FindMissingCalls(Vec<Bytes>);

#[dyn_async]
impl Workload for FindMissing {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        let mut requests = Vec::new();
        for _ in 0..limits.calls {
            let blobs: Vec<Blob> = (0..DIGESTS).map(|_| self.0.unique_blob()).collect();
            target.upload(&blobs).await?;
            let digests = blobs.into_iter().map(|blob| blob.digest).collect();
            requests.push(target.find_missing_request(digests).encode_to_vec().into());
        }
        Ok(Arc::new(FindMissingCalls(requests)))
    }
}

#[dyn_async]
impl PreparedWorkload for FindMissingCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let request = &self.0[index as usize];
        match target.through()?.find_missing_encoded(request).await?.len() {
            0 => Ok(0),
            _ => Err(Failure::bad_response("blobs are missing that another node has acknowledged")),
        }
    }
}

struct Get(Arc<BlobSource>);

struct GetCalls(ActionResults);

#[dyn_async]
impl Workload for Get {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        let action_results = action_cache::action_results(&self.0, limits.calls as usize);
        target.upload(&action_results.blobs).await?;
        for (action, result) in &action_results.results {
            action_cache::update(target, action, result).await?;
        }
        Ok(Arc::new(GetCalls(action_results)))
    }
}

#[dyn_async]
impl PreparedWorkload for GetCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let (action, result) = &self.0.results[index as usize];
        let through = target.through()?;
        action_cache::get(through, &action_cache::request(through, action), result).await?;
        Ok(0)
    }
}
