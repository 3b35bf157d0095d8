//! A minimal REAPI client that executes a command without input files, at a high priority and
//! without caching. `image warm` and `setup bazel --image` use it to run a command in a container
//! image.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{
    ToProto as _,
    proto::{
        longrunning::{Operation, operation},
        protobuf::StringValue,
        reapi::{
            self, batch_update_blobs_request,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient, platform::Property,
        },
    },
};
use prost::Message;

use crate::{connection::Connection, retry::error_from_status, stream_reader::StreamReader};

/// In REAPI, lower values run first.
const PRIORITY: i32 = -1000;
const MAX_STDOUT_BYTES: usize = 1 << 20;

/// A command with its platform properties.
pub(crate) struct RemoteCommand<'a> {
    pub(crate) instance: &'a InstanceName,
    pub(crate) arguments: &'a [&'a str],
    pub(crate) properties: BTreeMap<&'a str, &'a str>,
    /// Begins each line of progress on stderr.
    pub(crate) label: &'a str,
}

impl RemoteCommand<'_> {
    /// Returns the result, whatever its exit code.
    pub(crate) async fn run(&self, connection: &Connection) -> anyhow::Result<reapi::ActionResult> {
        connection.retrying(|| self.attempt(connection)).await
    }

    /// The command's stdout, inline or from the CAS.
    pub(crate) async fn stdout(
        &self,
        connection: &Connection,
        result: &reapi::ActionResult,
    ) -> anyhow::Result<String> {
        let mut bytes = result.stdout_raw.to_vec();
        if let Some(digest) = result.stdout_digest.as_ref().filter(|_| bytes.is_empty()) {
            let name = format!("{}/blobs/{}/{}", self.instance, digest.hash, digest.size_bytes);
            let mut reader =
                StreamReader::new(connection.clone(), name.trim_start_matches('/').to_owned());
            while let Some(piece) = reader.next().await? {
                bytes.extend(piece);
                anyhow::ensure!(
                    bytes.len() <= MAX_STDOUT_BYTES,
                    "the command's output is too long"
                );
            }
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn attempt(&self, connection: &Connection) -> anyhow::Result<reapi::ActionResult> {
        let request = reapi::ExecuteRequest {
            instance_name: self.instance.to_string(),
            action_digest: Some(self.upload(connection).await?),
            skip_cache_lookup: true,
            execution_policy: Some(reapi::ExecutionPolicy { priority: PRIORITY }),
            ..Default::default()
        };
        let mut client = ExecutionClient::new(connection.channel.clone());
        let mut updates = client
            .execute(connection.request(request))
            .await
            .map_err(error_from_status)?
            .into_inner();
        while let Some(update) = updates.message().await.map_err(error_from_status)? {
            connection.traffic.add_heartbeat();
            if let Some(activity) = activity(&update) {
                let _ =
                    writeln!(io::stderr(), "{}: {}", Printable(self.label), Printable(&activity));
            }
            let response = match update.result {
                None => continue,
                Some(operation::Result::Error(status)) => anyhow::bail!(status.message),
                Some(operation::Result::Response(it)) => {
                    reapi::ExecuteResponse::decode(&*it.value)?
                }
            };
            let status = response.status.unwrap_or_default();
            anyhow::ensure!(status.code == 0, "{}", status.message);
            return response.result.context("the node's response has no result");
        }
        anyhow::bail!("the node ended the call without a result")
    }

    async fn upload(&self, connection: &Connection) -> anyhow::Result<reapi::Digest> {
        let digest = |data: &[u8]| Digest::of(Function::Sha256, data).to_proto();
        let arguments = self.arguments.iter().map(|&it| it.into()).collect();
        let command = reapi::Command { arguments, ..Default::default() }.encode_to_vec();
        let property =
            |(&name, &value): (&&str, &&str)| Property { name: name.into(), value: value.into() };
        let action = reapi::Action {
            command_digest: Some(digest(&command)),
            input_root_digest: Some(digest(b"")),
            do_not_cache: true,
            platform: Some(reapi::Platform {
                properties: self.properties.iter().map(property).collect(),
            }),
            ..Default::default()
        };
        let action = action.encode_to_vec();
        let action_digest = digest(&action);
        let blob = |data: Vec<u8>| batch_update_blobs_request::Request {
            digest: Some(digest(&data)),
            data,
            ..Default::default()
        };
        let request = reapi::BatchUpdateBlobsRequest {
            instance_name: self.instance.to_string(),
            requests: [command, action].map(blob).into(),
            ..Default::default()
        };
        // The status of each blob is not checked, because `Execute` reports a missing blob anyway.
        let mut client = ContentAddressableStorageClient::new(connection.channel.clone());
        client.batch_update_blobs(connection.request(request)).await.map_err(error_from_status)?;
        Ok(action_digest)
    }
}

/// The node's progress message for an executing operation.
pub(crate) fn activity(update: &Operation) -> Option<String> {
    let metadata =
        reapi::ExecuteOperationMetadata::decode(&*update.metadata.as_ref()?.value).ok()?;
    let is_executing = metadata.stage() == reapi::execution_stage::Value::Executing;
    let note =
        metadata.partial_execution_metadata?.auxiliary_metadata.pop().filter(|_| is_executing)?;
    Some(StringValue::decode(&*note.value).ok()?.value)
}
