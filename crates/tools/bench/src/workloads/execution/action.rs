//! Builds and executes the actions of the execution workloads.

use std::sync::Arc;

use bbb_reapi::proto::longrunning::{Operation, operation};
use bbb_reapi::proto::reapi::{
    self as reapi, Action, Command, Directory, ExecuteResponse, Platform,
};
use prost::Message;

use crate::client::decode;
use crate::digest::Digest;
use crate::digest::FunctionExt as _;
use crate::failure::Failure;
use crate::payload::{Blob, BlobSource};
use crate::target::Target;
use crate::wire::RequestBody;

const EXECUTE: &str = "/build.bazel.remote.execution.v2.Execution/Execute";

const EXECUTE_RESPONSE: &str = "build.bazel.remote.execution.v2.ExecuteResponse";

/// Makes commands and actions.
#[derive(Clone)]
pub(super) struct ActionFactory {
    pub(super) source: Arc<BlobSource>,
    pub(super) platform: Option<Platform>,
}

impl ActionFactory {
    /// A command with these arguments and output paths.
    #[expect(
        deprecated,
        reason = "servers of API 2.1 and older look for the platform in the command"
    )]
    pub(super) fn command(&self, arguments: &[&str], outputs: &[&str]) -> Blob {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let command = Command {
            arguments: texts(arguments),
            output_paths: texts(outputs),
            output_files: texts(outputs),
            platform: self.platform.clone(),
            ..Command::default()
        };
        self.blob(&command)
    }

    /// An action that no server has seen.
    pub(super) fn action(&self, command: &Blob, root: &Digest) -> Blob {
        self.blob(&Action {
            command_digest: Some(command.digest.clone()),
            input_root_digest: Some(root.clone()),
            salt: self.source.unique_line().to_vec(),
            platform: self.platform.clone(),
            ..Action::default()
        })
    }

    /// Uploads `count` new actions without inputs that run `arguments`.
    pub(super) async fn upload(
        &self,
        target: &Target,
        arguments: &[&str],
        count: u64,
    ) -> Result<Vec<Digest>, Failure> {
        let command = self.command(arguments, &[]);
        let root = self.blob(&Directory::default());
        let mut blobs: Vec<Blob> =
            (0..count).map(|_| self.action(&command, &root.digest)).collect();
        let actions = blobs.iter().map(|action| action.digest.clone()).collect();
        blobs.extend([command, root]);
        target.upload(&blobs).await?;
        Ok(actions)
    }

    pub(super) fn blob(&self, message: &impl Message) -> Blob {
        Blob::whole(self.source.function(), message.encode_to_vec())
    }
}

/// Executes an action and requires exit code 0.
pub(super) async fn execute(target: &Target, action: &Digest) -> Result<ExecuteResponse, Failure> {
    let request = reapi::ExecuteRequest {
        instance_name: target.request_settings.instance.clone(),
        action_digest: Some(action.clone()),
        digest_function: target.request_settings.function.proto_value(),
        ..reapi::ExecuteRequest::default()
    };
    let mut reply = target.client.call(EXECUTE, RequestBody::message(&request)?).await?;
    let mut last = None;
    while let Some(message) = reply.message().await? {
        last = Some(message);
    }
    let last = last.ok_or_else(|| Failure::bad_response("no operation"))?;
    let response = response(decode(last)?)?;
    match &response.result {
        Some(result) if result.exit_code == 0 => Ok(response),
        Some(result) => Err(Failure::bad_response(format!(
            "exit code {}: {}",
            result.exit_code,
            String::from_utf8_lossy(&result.stderr_raw)
        ))),
        None => Err(Failure::bad_response("no result")),
    }
}

/// The response of a finished operation.
fn response(operation: Operation) -> Result<ExecuteResponse, Failure> {
    if !operation.done {
        return Err(Failure::bad_response("the stream ended before the operation was done"));
    }
    match operation.result {
        Some(operation::Result::Response(any)) if any.type_url.ends_with(EXECUTE_RESPONSE) => {
            let response: ExecuteResponse = decode(any.value.into())?;
            Failure::check(response.status.as_ref())?;
            Ok(response)
        }
        Some(operation::Result::Error(status)) => {
            Failure::check(Some(&status))?;
            Err(Failure::bad_response("an error with code OK"))
        }
        _ => Err(Failure::bad_response("an operation without ExecuteResponse")),
    }
}

/// The digest of the standard output of a response.
pub(super) fn stdout(target: &Target, response: &ExecuteResponse) -> Option<Digest> {
    let result = response.result.as_ref()?;
    result
        .stdout_digest
        .clone()
        .filter(|digest| digest.size_bytes > 0)
        .or_else(|| Some(target.request_settings.function.digest(&result.stdout_raw)))
}
