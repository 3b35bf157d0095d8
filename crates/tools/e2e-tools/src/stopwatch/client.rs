//! The gRPC client with which `stopwatch`, the tool that times actions in end-to-end tests, uploads
//! and executes actions and follows their operations.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::{
        longrunning::{
            CancelOperationRequest, GetOperationRequest, Operation, operation,
            operations_client::OperationsClient,
        },
        protobuf,
        reapi::{
            Action, BatchUpdateBlobsRequest, Command, Directory, ExecuteOperationMetadata,
            ExecuteRequest, ExecuteResponse, ExecutedActionMetadata, Platform,
            WaitExecutionRequest, batch_update_blobs_request::Request,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient, execution_stage, platform::Property,
        },
        rpc,
    },
};
use prost::Message;
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, Endpoint},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An action with its platform properties.
pub(super) struct ActionSpec {
    pub(super) work: ActionWork,
    pub(super) properties: Vec<(String, String)>,
}

/// What an action does.
pub(super) enum ActionWork {
    /// Writes some bytes, then sleeps.
    Sleep { seed: u64, index: u64, length_ms: u64, output_bytes: u64 },
    /// Runs this command line, uncached.
    CommandLine { arguments: Vec<String>, timeout_ms: Option<u64> },
}

/// The result of an operation.
pub(super) struct Completion {
    pub(super) status: rpc::Status,
    pub(super) exit_code: i32,
    /// Empty unless the server has inlined it.
    pub(super) stderr: String,
    /// `ExecuteResponse.message`.
    pub(super) message: String,
    pub(super) is_cached: bool,
    pub(super) metadata: ExecutedActionMetadata,
}

/// A client with a connection of its own.
pub(super) struct Client(Channel);

/// The argument for `sleep`. Trailing decimals encode seed and index, which makes the action unique
/// and identifies it in a process list.
fn seconds(seed: u64, index: u64, length_ms: u64) -> String {
    format!(
        "{}.{:03}{:05}{:05}",
        length_ms / 1000,
        length_ms % 1000,
        seed % 100_000,
        index % 100_000
    )
}

/// A message as a blob.
fn blob(message: &impl Message) -> (Digest, Vec<u8>) {
    let bytes = message.encode_to_vec();
    (Digest::of(Function::Sha256, &bytes), bytes)
}

impl ActionSpec {
    /// The action's digest and the blobs to upload.
    #[expect(
        deprecated,
        reason = "servers of API 2.1 and older look for the platform in the command"
    )]
    fn blobs(&self) -> (Digest, Vec<(Digest, Vec<u8>)>) {
        let mut properties: Vec<_> = self.properties.clone();
        properties.sort();
        let property = |(name, value)| Property { name, value };
        let properties: Vec<_> = properties.into_iter().map(property).collect();
        let platform = (!properties.is_empty()).then_some(Platform { properties });
        let command = blob(&Command {
            arguments: self.work.arguments(),
            output_paths: vec!["output".to_owned()],
            output_files: vec!["output".to_owned()],
            platform: platform.clone(),
            ..Command::default()
        });
        let root = blob(&Directory::default());
        let action = blob(&Action {
            command_digest: Some(command.0.to_proto()),
            input_root_digest: Some(root.0.to_proto()),
            platform,
            timeout: self.work.timeout(),
            do_not_cache: matches!(self.work, ActionWork::CommandLine { .. }),
            ..Action::default()
        });
        (action.0, vec![command, root, action])
    }
}

impl ActionWork {
    fn arguments(&self) -> Vec<String> {
        match self {
            // `exec` leaves one process per run, so a process list reveals duplicate runs.
            Self::Sleep { seed, index, length_ms, output_bytes } => {
                let seconds = seconds(*seed, *index, *length_ms);
                let script = format!(
                    "head -c {output_bytes} /dev/urandom >output && exec /bin/sleep {seconds}"
                );
                vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
            }
            Self::CommandLine { arguments, .. } => arguments.clone(),
        }
    }

    fn timeout(&self) -> Option<protobuf::Duration> {
        let Self::CommandLine { timeout_ms: Some(ms), .. } = self else { return None };
        let seconds = i64::try_from(ms / 1000).ok()?;
        Some(protobuf::Duration { seconds, nanos: (ms % 1000) as i32 * 1_000_000 })
    }
}

impl Client {
    /// Creates a lazily connecting client for `grpc://HOST:PORT`.
    pub(super) fn new(server: &str) -> anyhow::Result<Self> {
        let address =
            server.strip_prefix("grpc://").context("the server must be grpc://HOST:PORT")?;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        Ok(Self(endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy()))
    }

    async fn upload(&self, blobs: Vec<(Digest, Vec<u8>)>) -> Result<(), Status> {
        let request = |(digest, data): (Digest, Vec<u8>)| Request {
            digest: Some(digest.to_proto()),
            data,
            ..Request::default()
        };
        let requests = blobs.into_iter().map(request).collect();
        let request = BatchUpdateBlobsRequest { requests, ..Default::default() };
        let mut cas = ContentAddressableStorageClient::new(self.0.clone());
        let reply = cas.batch_update_blobs(request).await?.into_inner();
        let statuses = reply.responses.into_iter().filter_map(|response| response.status);
        match statuses.into_iter().find(|status| status.code != 0) {
            Some(status) => Err(Status::new(Code::from(status.code), status.message)),
            None => Ok(()),
        }
    }

    async fn operations(&self, spec: &ActionSpec) -> Result<Streaming<Operation>, Status> {
        let (action, blobs) = spec.blobs();
        self.upload(blobs).await?;
        let request = ExecuteRequest {
            action_digest: Some(action.to_proto()),
            inline_stderr: true,
            ..Default::default()
        };
        Ok(ExecutionClient::new(self.0.clone()).execute(request).await?.into_inner())
    }

    /// Executes an action and waits for the result. Sets `name` as soon as the operation has one.
    pub(super) async fn execute(
        &self,
        spec: &ActionSpec,
        name: &mut Option<Arc<str>>,
    ) -> Result<Completion, Status> {
        follow(self.operations(spec).await?, name).await
    }

    /// Waits for an existing operation.
    pub(super) async fn wait(
        &self,
        known: &str,
        name: &mut Option<Arc<str>>,
    ) -> Result<Completion, Status> {
        let request = WaitExecutionRequest { name: known.to_owned() };
        let stream = ExecutionClient::new(self.0.clone()).wait_execution(request).await?;
        follow(stream.into_inner(), name).await
    }

    /// Starts an action and returns its operation name once it is executing.
    pub(super) async fn begin(&self, spec: &ActionSpec) -> anyhow::Result<Arc<str>> {
        let mut stream = self.operations(spec).await?;
        while let Some(operation) = stream.message().await? {
            anyhow::ensure!(
                !operation.done,
                "the operation completed before it was seen executing"
            );
            if metadata(&operation)?.stage() == execution_stage::Value::Executing {
                return Ok(operation.name.into());
            }
        }
        anyhow::bail!("the stream ended before a worker took it")
    }

    pub(super) async fn cancel(&self, name: &str) -> Result<(), Status> {
        let request = CancelOperationRequest { name: name.to_owned() };
        OperationsClient::new(self.0.clone()).cancel_operation(request).await.map(|_| ())
    }

    pub(super) async fn stage(&self, name: &str) -> Result<String, Status> {
        let request = GetOperationRequest { name: name.to_owned() };
        let mut client = OperationsClient::new(self.0.clone());
        let operation = client.get_operation(request).await?.into_inner();
        let metadata = metadata(&operation)?;
        let worker = metadata.partial_execution_metadata.clone().unwrap_or_default().worker;
        Ok(format!("{} {worker}", metadata.stage().as_str_name()))
    }
}

fn metadata(operation: &Operation) -> Result<ExecuteOperationMetadata, Status> {
    let value = operation.metadata.as_ref().map(|any| any.value.as_slice()).unwrap_or_default();
    ExecuteOperationMetadata::decode(value).map_err(|error| Status::data_loss(error.to_string()))
}

/// Reads an operation's updates until it is done.
async fn follow(
    mut stream: Streaming<Operation>,
    name: &mut Option<Arc<str>>,
) -> Result<Completion, Status> {
    while let Some(operation) = stream.message().await? {
        if !operation.name.is_empty() {
            *name = Some(operation.name.as_str().into());
        }
        if !operation.done {
            continue;
        }
        let response = match operation.result {
            Some(operation::Result::Response(any)) => ExecuteResponse::decode(&*any.value)
                .map_err(|error| Status::data_loss(error.to_string()))?,
            Some(operation::Result::Error(status)) => {
                ExecuteResponse { status: Some(status), ..Default::default() }
            }
            None => return Err(Status::data_loss("an operation that is done without a result")),
        };
        let result = response.result.unwrap_or_default();
        return Ok(Completion {
            status: response.status.unwrap_or_default(),
            exit_code: result.exit_code,
            stderr: String::from_utf8_lossy(&result.stderr_raw).into_owned(),
            message: response.message,
            is_cached: response.cached_result,
            metadata: result.execution_metadata.unwrap_or_default(),
        });
    }
    Err(Status::unavailable("the stream ended before the operation"))
}

/// Parses `NAME=VALUE` platform properties.
pub(super) fn parse_properties(arguments: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let pair = |word: &String| {
        let (name, value) = word.split_once('=').context("a property must be NAME=VALUE")?;
        Ok((name.to_owned(), value.to_owned()))
    };
    arguments.iter().map(pair).collect()
}
