//! The single REAPI calls that the scripted clients are made of.

use std::{collections::HashSet, io::Read as _, time::Duration};

use axum::{body, http};
use bbb_reapi::{
    REQUEST_METADATA_HEADER,
    proto::{
        bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
        longrunning::{Operation, operation},
        reapi::{
            self, ActionResult, Digest, ExecuteResponse, action_cache_client::ActionCacheClient,
            capabilities_client::CapabilitiesClient,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient,
        },
    },
};
use flate2::{Compression, bufread::GzEncoder};
use futures::{TryStreamExt as _, stream};
use prost::Message as _;
use tokio::time::timeout;
use tonic::{
    Code, Request, Status, Streaming,
    body::Body,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};
use tower::util::MapRequest;

use super::action::{ShellAction, digest};
use crate::rig::Node;

/// Ends a test whose call hangs.
pub(super) const DEADLINE: Duration = Duration::from_secs(120);

type Encode = fn(http::Request<Body>) -> http::Request<Body>;
type Transport = MapRequest<Channel, Encode>;

/// One connection of a build tool.
pub(super) struct Client {
    channel: Channel,
    encode: Encode,
    metadata: Vec<u8>,
    /// The largest CAS reply that the tool accepts.
    pub(super) max_reply_bytes: usize,
}

impl Client {
    pub(super) fn new(node: &Node, tool: &str, version: &str) -> Self {
        let address = node.line("listens on").split([' ', ';']).nth(2).unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let tool_details =
            Some(reapi::ToolDetails { tool_name: tool.into(), tool_version: version.into() });
        Self {
            channel: endpoint.timeout(DEADLINE).connect_lazy(),
            encode: |request| request,
            metadata: reapi::RequestMetadata { tool_details, ..Default::default() }.encode_to_vec(),
            max_reply_bytes: 4 << 20,
        }
    }

    /// Compresses every request message.
    pub(super) fn with_gzip(self) -> Self {
        Self { encode: gzip, ..self }
    }

    pub(super) fn transport(&self) -> Transport {
        MapRequest::new(self.channel.clone(), self.encode)
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = MetadataValue::from_bytes(&self.metadata);
        request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, metadata);
        request
    }

    pub(super) fn cas(&self) -> ContentAddressableStorageClient<Transport> {
        ContentAddressableStorageClient::new(self.transport())
            .max_decoding_message_size(self.max_reply_bytes)
    }

    pub(super) fn bytestream(&self) -> ByteStreamClient<Transport> {
        ByteStreamClient::new(self.transport())
    }

    pub(super) async fn capabilities(&self) -> reapi::CacheCapabilities {
        let request = self.request(reapi::GetCapabilitiesRequest::default());
        let reply = CapabilitiesClient::new(self.transport()).get_capabilities(request).await;
        let reply = reply.unwrap().into_inner();
        assert!(reply.execution_capabilities.unwrap().exec_enabled);
        reply.cache_capabilities.unwrap()
    }

    /// The blobs that `FindMissingBlobs` names.
    pub(super) async fn missing(&self, blobs: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let blob_digests = blobs.iter().map(|blob| digest(blob)).collect();
        let request = reapi::FindMissingBlobsRequest { blob_digests, ..Default::default() };
        let reply = self.cas().find_missing_blobs(self.request(request)).await.unwrap();
        let missing: HashSet<_> = reply.into_inner().missing_blob_digests.into_iter().collect();
        blobs.iter().filter(|blob| missing.contains(&digest(blob))).cloned().collect()
    }

    /// `FindMissingBlobs`, then one `BatchUpdateBlobs`.
    pub(super) async fn upload_batch(&self, blobs: &[Vec<u8>]) {
        let entry = |data: Vec<u8>| reapi::batch_update_blobs_request::Request {
            digest: Some(digest(&data)),
            data,
            ..Default::default()
        };
        let requests = self.missing(blobs).await.into_iter().map(entry).collect();
        let request = reapi::BatchUpdateBlobsRequest { requests, ..Default::default() };
        let reply = self.cas().batch_update_blobs(self.request(request)).await.unwrap();
        for response in reply.into_inner().responses {
            assert_eq!(response.status, Some(Default::default()));
        }
    }

    pub(super) async fn read_batch(&self, digests: Vec<Digest>) -> Vec<Vec<u8>> {
        let request = reapi::BatchReadBlobsRequest { digests, ..Default::default() };
        let reply = self.cas().batch_read_blobs(self.request(request)).await.unwrap();
        reply.into_inner().responses.into_iter().map(|response| response.data).collect()
    }

    /// The output files of a result, by one `BatchReadBlobs`.
    pub(super) async fn outputs(&self, result: &ActionResult) -> Vec<Vec<u8>> {
        let digests = result.output_files.iter().map(|file| file.digest.clone().unwrap());
        self.read_batch(digests.collect()).await
    }

    pub(super) async fn write(&self, messages: Vec<WriteRequest>) -> Result<i64, Status> {
        let reply = self.bytestream().write(self.request(stream::iter(messages))).await?;
        Ok(reply.into_inner().committed_size)
    }

    /// Uploads a blob by one uncompressed `Write`.
    pub(super) async fn upload_stream(&self, blob: &[u8]) {
        let messages = write_requests(&upload_name("blobs", blob), 0, blob);
        assert_eq!(self.write(messages).await.unwrap(), blob.len() as i64);
    }

    pub(super) async fn read(&self, blob: &Digest) -> Vec<u8> {
        let resource_name = format!("blobs/{}/{}", blob.hash, blob.size_bytes);
        let request = self.request(ReadRequest { resource_name, ..Default::default() });
        let replies = self.bytestream().read(request).await.unwrap().into_inner();
        timeout(DEADLINE, replies.map_ok(|reply| reply.data).try_concat()).await.unwrap().unwrap()
    }

    pub(super) async fn cached(&self, action: &ShellAction) -> Option<ActionResult> {
        let action_digest = Some(action.digest());
        let request =
            self.request(reapi::GetActionResultRequest { action_digest, ..Default::default() });
        match ActionCacheClient::new(self.transport()).get_action_result(request).await {
            Err(status) if status.code() == Code::NotFound => None,
            reply => Some(reply.unwrap().into_inner()),
        }
    }

    pub(super) async fn cache(&self, action: &ShellAction, result: ActionResult) {
        let request = self.request(reapi::UpdateActionResultRequest {
            action_digest: Some(action.digest()),
            action_result: Some(result),
            ..Default::default()
        });
        ActionCacheClient::new(self.transport()).update_action_result(request).await.unwrap();
    }

    pub(super) async fn execute(&self, action: &ShellAction) -> Streaming<Operation> {
        self.try_execute(action).await.unwrap()
    }

    pub(super) async fn try_execute(
        &self,
        action: &ShellAction,
    ) -> Result<Streaming<Operation>, Status> {
        let action_digest = Some(action.digest());
        let request = self.request(reapi::ExecuteRequest { action_digest, ..Default::default() });
        Ok(ExecutionClient::new(self.transport()).execute(request).await?.into_inner())
    }

    /// What clients that upload in batches do for an action: a cache miss, the upload, a successful
    /// `Execute`.
    pub(super) async fn build(&self, action: &ShellAction) -> ActionResult {
        assert_eq!(self.cached(action).await, None);
        self.upload_batch(&action.blobs()).await;
        success(self.execute(action).await).await
    }
}

/// The response with which an operation ends.
pub(super) async fn response(operations: Streaming<Operation>) -> ExecuteResponse {
    let mut all: Vec<_> = timeout(DEADLINE, operations.try_collect()).await.unwrap().unwrap();
    match all.pop().and_then(|last| last.result) {
        Some(operation::Result::Response(any)) => ExecuteResponse::decode(&*any.value).unwrap(),
        other => panic!("the operation ended with {other:?}"),
    }
}

/// The result of an operation that must succeed.
pub(super) async fn success(operations: Streaming<Operation>) -> ActionResult {
    let response = response(operations).await;
    assert_eq!(response.status.unwrap_or_default(), Default::default());
    let result = response.result.unwrap();
    assert_eq!(result.exit_code, 0, "{result:?}");
    result
}

/// `kind` is `blobs` or `compressed-blobs/zstd`.
pub(super) fn upload_name(kind: &str, blob: &[u8]) -> String {
    format!("uploads/{}/{kind}/{}/{}", uuid::Uuid::new_v4(), digest(blob).hash, blob.len())
}

/// The messages of a `Write` that starts at `offset`, of 16 KiB each as Bazel sends them.
pub(super) fn write_requests(name: &str, offset: usize, data: &[u8]) -> Vec<WriteRequest> {
    const MESSAGE_BYTES: usize = 16 << 10;
    let message = |(index, chunk): (usize, &[u8])| WriteRequest {
        resource_name: if index == 0 { name.into() } else { String::new() },
        write_offset: (offset + index * MESSAGE_BYTES) as i64,
        finish_write: (index + 1) * MESSAGE_BYTES >= data.len(),
        data: chunk.into(),
    };
    data.chunks(MESSAGE_BYTES).enumerate().map(message).collect()
}

/// Compresses each message of a request, as `grpc-encoding: gzip` specifies.
fn gzip(mut request: http::Request<Body>) -> http::Request<Body> {
    request.headers_mut().insert("grpc-encoding", "gzip".parse().unwrap());
    request.map(|plain| {
        let pieces = body::Body::new(plain).into_data_stream();
        Body::new(body::Body::from_stream(pieces.map_ok(|piece| gzip_messages(&piece))))
    })
}

/// tonic puts whole messages into each piece of a body. Each has a prefix of five bytes: 1 if it is
/// compressed, and its length.
fn gzip_messages(mut piece: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    while let Some(([_, len @ ..], rest)) = piece.split_first_chunk::<5>() {
        let (message, rest) = rest.split_at(u32::from_be_bytes(*len) as usize);
        let mut member = Vec::new();
        GzEncoder::new(message, Compression::fast()).read_to_end(&mut member).unwrap();
        compressed.extend([&[1][..], &(member.len() as u32).to_be_bytes(), &member].concat());
        piece = rest;
    }
    compressed
}
