//! The workloads for GetActionResult (hits and misses) and UpdateActionResult.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::{
    self as reapi, Action, ActionResult, Command, Directory, ExecutedActionMetadata, OutputFile,
};
use bytes::Bytes;
use prost::Message;
use tonic::Code;

use super::spec::{Requirement, WorkloadSpec};
use crate::digest::Digest;
use crate::digest::FunctionExt as _;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::{Blob, BlobSource};
use crate::target::Target;

/// The number of distinct results that calls cycle through.
const RESULTS: usize = 1_000;
/// Output files of a result.
const OUTPUTS: usize = 3;

const GET: &str = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";

pub(super) fn specs(source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let action_results = Arc::new(action_results(source, RESULTS));
    let get = Get(Arc::clone(&action_results));
    let update = Update { action_results, source: Arc::clone(source) };
    vec![
        WorkloadSpec::new("get-result", "GetActionResult of a result with 3 files, a hit", get)
            .needs(Requirement::Results)
            .default_concurrency(&[64]),
        WorkloadSpec::new(
            "miss-result",
            "GetActionResult of an unknown action",
            Miss(Arc::clone(source)),
        )
        .needs(Requirement::Results)
        .default_concurrency(&[64]),
        WorkloadSpec::new(
            "update-result",
            "UpdateActionResult with 3 files that are there",
            update,
        )
        .needs(Requirement::Results)
        .default_concurrency(&[64]),
    ]
}

/// Actions, their results, and every blob that these need.
pub(super) struct ActionResults {
    pub(super) results: Vec<(Digest, ActionResult)>,
    pub(super) blobs: Vec<Blob>,
}

/// Generates `count` unique actions with results.
pub(super) fn action_results(source: &BlobSource, count: usize) -> ActionResults {
    let function = source.function();
    let command = Command { arguments: vec!["/bin/true".to_owned()], ..Command::default() };
    let command = Blob::whole(function, command.encode_to_vec());
    let root = Blob::whole(function, Directory::default().encode_to_vec());
    let outputs: Vec<Blob> = (0..OUTPUTS).map(|_| source.unique_blob()).collect();
    let output_files = outputs.iter().enumerate().map(|(index, blob)| OutputFile {
        path: format!("out/{index}.txt"),
        digest: Some(blob.digest.clone()),
        ..OutputFile::default()
    });
    let result = ActionResult {
        output_files: output_files.collect(),
        execution_metadata: Some(ExecutedActionMetadata {
            worker: "bench".to_owned(),
            ..ExecutedActionMetadata::default()
        }),
        ..ActionResult::default()
    };
    let action = |_| Action {
        command_digest: Some(command.digest.clone()),
        input_root_digest: Some(root.digest.clone()),
        salt: source.unique_line().to_vec(),
        ..Action::default()
    };
    let actions: Vec<Blob> = (0..count)
        .map(action)
        .map(|action| Blob::whole(function, action.encode_to_vec()))
        .collect();
    let results = actions.iter().map(|action| (action.digest.clone(), result.clone())).collect();
    let blobs = [command.clone(), root.clone()].into_iter().chain(outputs).chain(actions).collect();
    ActionResults { results, blobs }
}

/// UpdateActionResult; the answer must be the result that was sent, whatever metadata the server
/// adds.
pub(super) async fn update(
    target: &Target,
    action: &Digest,
    result: &ActionResult,
) -> Result<(), Failure> {
    let request = reapi::UpdateActionResultRequest {
        instance_name: target.request_settings.instance.clone(),
        action_digest: Some(action.clone()),
        action_result: Some(result.clone()),
        digest_function: target.request_settings.function.proto_value(),
        ..reapi::UpdateActionResultRequest::default()
    };
    let reply: ActionResult = target.client.unary(UPDATE, &request).await?;
    same_outputs(&reply, result)
}

fn same_outputs(reply: &ActionResult, expected: &ActionResult) -> Result<(), Failure> {
    let digests = |result: &ActionResult| -> Vec<Option<Digest>> {
        result.output_files.iter().map(|file| file.digest.clone()).collect()
    };
    if digests(reply) == digests(expected) && reply.stdout_raw == expected.stdout_raw {
        return Ok(());
    }
    Err(Failure::bad_response("the result differs from the one written"))
}

/// An encoded GetActionResult request.
pub(super) fn request(target: &Target, action: &Digest) -> Bytes {
    let request = reapi::GetActionResultRequest {
        instance_name: target.request_settings.instance.clone(),
        action_digest: Some(action.clone()),
        digest_function: target.request_settings.function.proto_value(),
        ..reapi::GetActionResultRequest::default()
    };
    request.encode_to_vec().into()
}

/// GetActionResult of an encoded request; the answer must have the outputs of `expected`.
pub(super) async fn get(
    target: &Target,
    request: &Bytes,
    expected: &ActionResult,
) -> Result<(), Failure> {
    let body = crate::wire::RequestBody::encoded(request)?;
    let reply = target.client.call(GET, body).await?.only_message().await?;
    same_outputs(&crate::client::decode(reply)?, expected)
}

struct Get(Arc<ActionResults>);

struct GetCalls {
    action_results: Arc<ActionResults>,
    requests: Vec<Bytes>,
}

#[dyn_async]
impl Workload for Get {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        target.upload(&self.0.blobs).await?;
        for (action, result) in &self.0.results {
            update(target, action, result).await?;
        }
        let requests = self.0.results.iter().map(|(action, _)| request(target, action)).collect();
        Ok(Arc::new(GetCalls { action_results: Arc::clone(&self.0), requests }))
    }
}

#[dyn_async]
impl PreparedWorkload for GetCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let index = index as usize % self.requests.len();
        let (_, expected) = &self.action_results.results[index];
        get(target, &self.requests[index], expected).await?;
        Ok(0)
    }
}

#[derive(Clone)]
struct Miss(Arc<BlobSource>);

#[dyn_async]
impl Workload for Miss {
    async fn prepare(&self, _: &Target, _: &MeasurementLimits) -> Preparation {
        Ok(Arc::new(self.clone()))
    }
}

#[dyn_async]
impl PreparedWorkload for Miss {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        let action = self.0.function().digest(&self.0.unique_line());
        match get(target, &request(target, &action), &ActionResult::default()).await {
            Err(Failure::Status { code: Code::NotFound, .. }) => Ok(0),
            Err(failure) => Err(failure),
            Ok(()) => Err(Failure::bad_response("a result for an unknown action")),
        }
    }
}

#[derive(Clone)]
struct Update {
    action_results: Arc<ActionResults>,
    source: Arc<BlobSource>,
}

#[dyn_async]
impl Workload for Update {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        target.upload(&self.action_results.blobs).await?;
        Ok(Arc::new(self.clone()))
    }
}

#[dyn_async]
impl PreparedWorkload for Update {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let results = &self.action_results.results;
        let (action, result) = &results[index as usize % results.len()];
        // Make each result unique so that the server cannot skip the write.
        let stdout_raw = self.source.unique_line().to_vec();
        update(target, action, &ActionResult { stdout_raw, ..result.clone() }).await?;
        Ok(0)
    }
}
