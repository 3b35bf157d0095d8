//! Converts scheduler state to `Operation` messages and parses operation names, for the `Execution`
//! and `Operations` services.

use std::fmt;

use bbb_digest::{Digest, InstanceName};
use bbb_reapi::{
    ToProto as _, function_code,
    proto::{
        longrunning::{Operation, operation},
        protobuf::{Any, StringValue},
        reapi::{
            ActionResult, ExecuteOperationMetadata, ExecuteResponse, ExecutedActionMetadata,
            execution_stage::Value as WireStage,
        },
        rpc,
    },
    to_timestamp,
};
use bbb_scheduler::{
    DispatchError, End, Failure, OperationId, OperationState, Progress, QueuePosition, Stage,
};
use bbb_tracker::log_names;
use bytes::Bytes;
use prost::Message as _;
use tonic::{Code, Status};

use crate::status::{self, IntoStatus};

const METADATA_TYPE_URL: &str =
    "type.googleapis.com/build.bazel.remote.execution.v2.ExecuteOperationMetadata";
const RESPONSE_TYPE_URL: &str =
    "type.googleapis.com/build.bazel.remote.execution.v2.ExecuteResponse";
const STRING_VALUE_TYPE_URL: &str = "type.googleapis.com/google.protobuf.StringValue";

/// The segment before an operation's id.
const SEGMENT: &str = "operations";

/// A parsed `{instance}/operations/{id}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OperationName {
    pub(crate) instance: InstanceName,
    pub(crate) id: OperationId,
}

impl OperationName {
    /// Parses a name. Accepts only the canonical form.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (parent, id) = name.rsplit_once('/')?;
        let canonical =
            id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let id = u128::from_str_radix(id, 16).ok().filter(|_| canonical)?;
        Some(Self { instance: parse_parent(parent)?, id: OperationId(id) })
    }
}

impl fmt::Display for OperationName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.instance.is_empty() {
            write!(f, "{}/", self.instance)?;
        }
        write!(f, "{SEGMENT}/{}", self.id)
    }
}

/// The instance of `{instance}/operations`, or of `operations` alone.
pub(crate) fn parse_parent(parent: &str) -> Option<InstanceName> {
    let instance = match parent.strip_suffix(SEGMENT)? {
        "" => "",
        instance => instance.strip_suffix('/').filter(|instance| !instance.is_empty())?,
    };
    instance.parse().ok()
}

/// The message for an operation's current state.
pub(crate) fn operation(state: &OperationState) -> Operation {
    match &state.stage {
        Stage::Completed { end: End::Decided(response), .. } => {
            with_response(state, response.clone(), None)
        }
        Stage::Completed { end: End::Failed(failure), .. } => {
            let response = ExecuteResponse {
                status: Some(failure_message(failure)),
                message: failure.to_string(),
                ..Default::default()
            };
            with_response(state, response.encode_to_vec().into(), None)
        }
        Stage::Queued(_) | Stage::Executing { .. } => Operation {
            name: name(state),
            metadata: Some(metadata(state)),
            done: false,
            result: None,
        },
    }
}

/// An operation that has ended with this encoded `ExecuteResponse`.
pub(crate) fn with_response(
    state: &OperationState,
    response: Bytes,
    note: Option<&str>,
) -> Operation {
    let response = with_notes(state, &response, note).unwrap_or_else(|| response.into());
    finished(name(state), metadata(state), response)
}

/// Adds `note`, and a line for each discarded attempt, to the message of an encoded response.
/// `None` if there is nothing to add.
fn with_notes(state: &OperationState, response: &[u8], note: Option<&str>) -> Option<Vec<u8>> {
    if state.discarded_executions.is_empty() && note.is_none() {
        return None;
    }
    let mut response = ExecuteResponse::decode(response).ok()?;
    let discarded = state.discarded_executions.iter().map(ToString::to_string);
    let lines: Vec<_> =
        response.message.lines().chain(note).map(str::to_owned).chain(discarded).collect();
    response.message = lines.join("\n");
    Some(response.encode_to_vec())
}

/// A finished operation for a cache hit. The scheduler never sees it.
pub(super) fn cached(
    instance: InstanceName,
    action: Digest,
    result: &ActionResult,
    message: String,
) -> Operation {
    let mut response = cached_response(result);
    // Encoded messages merge when they are joined.
    response.extend(ExecuteResponse { message, ..Default::default() }.encode_to_vec());
    unscheduled(instance, action, response)
}

/// An operation that tells only that it executes.
pub(super) fn executing(name: String, action: Digest) -> Operation {
    let metadata = encoded_metadata(WireStage::Executing, action, None, Default::default());
    Operation { name, metadata: Some(metadata), done: false, result: None }
}

/// A finished operation for a rejected action. The scheduler never sees it.
pub(super) fn refused(instance: InstanceName, action: Digest, status: rpc::Status) -> Operation {
    let message = status.message.clone();
    let response = ExecuteResponse { status: Some(status), message, ..Default::default() };
    unscheduled(instance, action, response.encode_to_vec())
}

/// Adds the remedy if inputs are missing, whether this node or the worker has noticed that.
pub(super) fn with_advice_for_buck2(mut operation: Operation) -> Operation {
    if let Some(operation::Result::Response(encoded)) = &mut operation.result
        && let Ok(mut response) = ExecuteResponse::decode(&*encoded.value)
        && let Some(status) = &mut response.status
        // No other failed precondition has details.
        && status.code == Code::FailedPrecondition as i32
        && !status.details.is_empty()
    {
        status.message +=
            "; Buck2's daemon assumes that the cache still has them: run `buck2 kill`";
        encoded.value = response.encode_to_vec();
    }
    operation
}

fn unscheduled(instance: InstanceName, action: Digest, response: Vec<u8>) -> Operation {
    let id = OperationId(uuid::Uuid::new_v4().as_u128());
    let metadata = encoded_metadata(WireStage::Completed, action, None, Default::default());
    finished(OperationName { instance, id }.to_string(), metadata, response)
}

/// Encodes an `ExecuteResponse` without cloning the result, because every cache hit takes this
/// path.
fn cached_response(result: &ActionResult) -> Vec<u8> {
    let mut response = Vec::with_capacity(result.encoded_len() + 16);
    // Field 1 is `result`, and field 2 is `cached_result`.
    prost::encoding::message::encode(1, result, &mut response);
    prost::encoding::bool::encode(2, &true, &mut response);
    response
}

fn finished(name: String, metadata: Any, response: Vec<u8>) -> Operation {
    let response = Any { type_url: RESPONSE_TYPE_URL.into(), value: response };
    Operation {
        name,
        metadata: Some(metadata),
        done: true,
        result: Some(operation::Result::Response(response)),
    }
}

fn name(state: &OperationState) -> String {
    OperationName { instance: state.key.instance.clone(), id: state.id }.to_string()
}

fn metadata(state: &OperationState) -> Any {
    let mut partial = ExecutedActionMetadata {
        queued_timestamp: Some(to_timestamp(state.queued_at)),
        ..Default::default()
    };
    let mut logs = [String::new(), String::new()];
    let stage = match &state.stage {
        Stage::Queued(position) => {
            partial.auxiliary_metadata = vec![queue_position_note(position, state.drains)];
            WireStage::Queued
        }
        Stage::Executing { worker, progress, since, attempt_id, activity, .. } => {
            // The logs do not exist until the command runs.
            if let Some(attempt_id) = attempt_id
                && *progress >= Progress::Running
            {
                logs = log_names(&state.key.instance, worker, *attempt_id);
            }
            partial.auxiliary_metadata.extend(activity.as_deref().map(|text| note(text.into())));
            partial.worker = worker.to_string();
            partial.worker_start_timestamp = Some(to_timestamp(*since));
            WireStage::Executing
        }
        Stage::Completed { .. } => WireStage::Completed,
    };
    encoded_metadata(stage, state.key.action, Some(partial), logs)
}

fn encoded_metadata(
    stage: WireStage,
    action: Digest,
    partial: Option<ExecutedActionMetadata>,
    [stdout_stream_name, stderr_stream_name]: [String; 2],
) -> Any {
    let metadata = ExecuteOperationMetadata {
        stage: stage as i32,
        action_digest: Some(action.to_proto()),
        digest_function: function_code(action.function()) as i32,
        partial_execution_metadata: partial,
        stdout_stream_name,
        stderr_stream_name,
    };
    Any { type_url: METADATA_TYPE_URL.into(), value: metadata.encode_to_vec() }
}

/// A human-readable queue position.
fn queue_position_note(position: &QueuePosition, drains: u32) -> Any {
    let QueuePosition { ahead, waiting, slots } = position;
    let mut value = match slots {
        0 => format!("waiting for a worker with a matching platform; {waiting} actions are queued"),
        _ => format!("waits behind about {ahead} of {waiting} actions for {slots} slots"),
    };
    if drains > 0 {
        value.push_str("; it runs again because its worker was drained");
    }
    note(value)
}

fn note(value: String) -> Any {
    Any { type_url: STRING_VALUE_TYPE_URL.into(), value: StringValue { value }.encode_to_vec() }
}

/// The status of an operation without a worker's result, with the codes that `Execute` specifies.
fn failure_message(failure: &Failure) -> rpc::Status {
    let what = failure.to_string();
    let status = match failure {
        Failure::Unsatisfiable(_) => status::failed_precondition(what),
        Failure::Attempts(_) => status::internal(what),
        Failure::Cancelled(_) => status::cancelled(what),
        Failure::Starved(_) | Failure::NotStarted => status::unavailable(what),
    };
    status.into_message()
}

impl IntoStatus for DispatchError {
    fn into_status(self) -> Status {
        let what = self.to_string();
        match self {
            Self::Full(_) => status::exhausted("operations", what),
            Self::Stopped => status::unavailable(what),
        }
    }
}

#[cfg(test)]
mod tests {
    use bbb_reapi::LogHost;
    use bbb_scheduler::AttemptId;
    use std::{sync::Arc, time::SystemTime};

    use bbb_digest::Function;
    use bbb_reapi::proto::reapi::OutputFile;
    use bbb_scheduler::ActionKey;

    use super::*;

    #[test]
    fn operation_names_round_trip() {
        for instance in ["", "main", "a/b"] {
            let name = OperationName {
                instance: instance.parse().unwrap(),
                id: OperationId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
            };
            assert_eq!(OperationName::parse(&name.to_string()), Some(name));
        }
        let id = "0123456789abcdef0123456789abcdef";
        let upper = id.to_uppercase();
        for bad in [
            "",
            "operations/",
            id,
            &format!("/operations/{id}"),
            &format!("xoperations/{id}"),
            &format!("blobs/operations/{id}"),
            &format!("operations/{upper}"),
            &format!("operations/+{}", &id[1..]),
            &format!("operations/{id}0"),
        ] {
            assert_eq!(OperationName::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn cached_response_decodes_with_prost() {
        let result = ActionResult {
            exit_code: 3,
            output_files: vec![OutputFile { path: "x".into(), ..Default::default() }],
            ..Default::default()
        };
        let response = ExecuteResponse {
            result: Some(result.clone()),
            cached_result: true,
            ..Default::default()
        };
        assert_eq!(ExecuteResponse::decode(&*cached_response(&result)).unwrap(), response);
    }

    /// The log names in the operation metadata at the given progress.
    fn logs_at(progress: Progress, attempt_id: Option<AttemptId>) -> [String; 2] {
        let worker = "a".into();
        let since = SystemTime::UNIX_EPOCH;
        let action = Digest::empty(Function::Sha256);
        let state = OperationState {
            id: OperationId(1),
            key: Arc::new(ActionKey::new("main".parse().unwrap(), action)),
            invocation: "".into(),
            description: Default::default(),
            priority: 0,
            queued_at: since,
            drains: 0,
            discarded_executions: Vec::new(),
            estimate: None,
            stage: Stage::Executing {
                worker,
                progress,
                attempt: 1,
                since,
                attempt_id,
                activity: None,
            },
        };
        let metadata = ExecuteOperationMetadata::decode(&*metadata(&state).value).unwrap();
        [metadata.stdout_stream_name, metadata.stderr_stream_name]
    }

    #[test]
    fn logs_are_named_once_the_command_runs() {
        let attempt = Some(AttemptId(7));
        assert_eq!(logs_at(Progress::Fetching, attempt), ["", ""]);
        assert_eq!(logs_at(Progress::Running, None), ["", ""]);
        for progress in [Progress::Running, Progress::Uploading] {
            let [stdout, stderr] = logs_at(progress, attempt);
            let host = LogHost::of_node("a").0;
            assert_eq!(stdout, format!("main/logstreams/{host:016x}-{:032x}-o", 7));
            assert_eq!(stderr, format!("main/logstreams/{host:016x}-{:032x}-e", 7));
        }
    }
}
