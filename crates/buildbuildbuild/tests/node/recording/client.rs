//! A client that sends request metadata, and ways to read back what was recorded.

use std::{
    process::{Command, Output},
    time::{Duration, Instant},
};

use bbb_reapi::{
    REQUEST_METADATA_HEADER,
    proto::{
        longrunning::Operation,
        reapi::{
            self, action_cache_client::ActionCacheClient,
            content_addressable_storage_client::ContentAddressableStorageClient,
            execution_client::ExecutionClient,
        },
    },
};
use prost::Message as _;
use serde_json::Value;
use tonic::{Request, Streaming, metadata::MetadataValue};

use crate::rig::{Files, Node, blob, directory, files};

const DEADLINE: Duration = Duration::from_secs(150);

/// An action, and the metadata that is sent with it.
#[derive(Clone, Default)]
pub(super) struct BuildStep {
    pub(super) metadata: reapi::RequestMetadata,
    pub(super) action: reapi::Action,
    pub(super) command: reapi::Command,
    pub(super) files: Files,
    pub(super) skip_cache_lookup: bool,
}

impl BuildStep {
    /// The target `//:NAME` in the build `first`. It has two input files, and writes its name to
    /// the output `NAME`.
    pub(super) fn new(name: &str) -> Self {
        let mut step = Self::default();
        step.metadata.target_id = format!("//:{name}");
        step.metadata.action_mnemonic = "Genrule".into();
        step.metadata.tool_invocation_id = "first".into();
        step.command.output_paths = vec![name.into()];
        step.files = files([("main.c", "int main;\n"), ("a/b/c/d/deep.h", "one\ntwo\n")]);
        step.script(&format!("echo {name} >{name}"));
        step.env("PATH", "/usr/bin:/bin");
        step
    }

    pub(super) fn script(&mut self, script: &str) {
        self.command.arguments = ["/bin/sh", "-c", script].map(String::from).into();
    }

    pub(super) fn env(&mut self, name: &str, value: &str) {
        let variable =
            reapi::command::EnvironmentVariable { name: name.into(), value: value.into() };
        self.command.environment_variables.push(variable);
    }

    pub(super) fn require(&mut self, name: &str, value: &str) {
        let property = reapi::platform::Property { name: name.into(), value: value.into() };
        self.action.platform.get_or_insert_default().properties.push(property);
    }

    pub(super) fn file(&mut self, path: &str, content: &str) {
        self.files.extend(files([(path, content)]));
    }

    pub(super) fn in_build(&self, id: &str) -> Self {
        let mut step = self.clone();
        step.metadata.tool_invocation_id = id.into();
        step
    }

    /// The action's digest as `hash/size`.
    pub(super) fn id(&self) -> String {
        let digest = self.encode(&mut Vec::new());
        format!("{}/{}", digest.hash, digest.size_bytes)
    }

    /// Looks the action up, and executes it after a miss.
    pub(super) async fn build(&self, node: &Node) {
        if self.skip_cache_lookup || !self.is_cached(node).await {
            finish(self.start(node).await).await;
        }
    }

    /// Acts as a client that runs the action itself: gets a cache miss, and uploads a result with
    /// this output.
    pub(super) async fn build_locally(&self, node: &Node, output: &[u8]) {
        assert!(self.skip_cache_lookup || !self.is_cached(node).await);
        self.upload_inputs(node).await;
        let digest = Some(self.upload(node, output.into()).await);
        let file = reapi::OutputFile {
            path: self.command.output_paths[0].clone(),
            digest,
            ..Default::default()
        };
        let request = self.request(reapi::UpdateActionResultRequest {
            action_digest: Some(self.encode(&mut Vec::new())),
            action_result: Some(reapi::ActionResult {
                output_files: vec![file],
                ..Default::default()
            }),
            ..Default::default()
        });
        ActionCacheClient::new(node.channel()).update_action_result(request).await.unwrap();
    }

    pub(super) async fn is_cached(&self, node: &Node) -> bool {
        let action_digest = Some(self.encode(&mut Vec::new()));
        let request =
            self.request(reapi::GetActionResultRequest { action_digest, ..Default::default() });
        ActionCacheClient::new(node.channel()).get_action_result(request).await.is_ok()
    }

    pub(super) async fn start(&self, node: &Node) -> Streaming<Operation> {
        self.upload_inputs(node).await;
        let action_digest = Some(self.encode(&mut Vec::new()));
        let request = self.request(reapi::ExecuteRequest {
            action_digest,
            skip_cache_lookup: self.skip_cache_lookup,
            ..Default::default()
        });
        ExecutionClient::new(node.channel()).execute(request).await.unwrap().into_inner()
    }

    pub(super) async fn upload_inputs(&self, node: &Node) {
        let mut blobs = Vec::new();
        self.encode(&mut blobs);
        futures::future::join_all(blobs.into_iter().map(|(_, data)| self.upload(node, data))).await;
    }

    pub(super) async fn upload(&self, node: &Node, data: Vec<u8>) -> reapi::Digest {
        let digest = blob(&mut Vec::new(), data.clone());
        let requests = vec![reapi::batch_update_blobs_request::Request {
            digest: Some(digest.clone()),
            data,
            ..Default::default()
        }];
        let request =
            self.request(reapi::BatchUpdateBlobsRequest { requests, ..Default::default() });
        let reply =
            ContentAddressableStorageClient::new(node.channel()).batch_update_blobs(request).await;
        assert_eq!(reply.unwrap().into_inner().responses[0].status, Some(Default::default()));
        digest
    }

    pub(super) async fn download(&self, node: &Node, digest: reapi::Digest) -> Vec<u8> {
        let request = self
            .request(reapi::BatchReadBlobsRequest { digests: vec![digest], ..Default::default() });
        let reply =
            ContentAddressableStorageClient::new(node.channel()).batch_read_blobs(request).await;
        reply.unwrap().into_inner().responses.remove(0).data
    }

    fn encode(&self, blobs: &mut Vec<(bbb_digest::Digest, Vec<u8>)>) -> reapi::Digest {
        let mut action = self.action.clone();
        action.command_digest = Some(blob(blobs, self.command.encode_to_vec()));
        action.input_root_digest.get_or_insert_with(|| directory(blobs, &self.files, ""));
        blob(blobs, action.encode_to_vec())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert_bin(
            REQUEST_METADATA_HEADER,
            MetadataValue::from_bytes(&self.metadata.encode_to_vec()),
        );
        request
    }
}

pub(super) async fn finish(mut operations: Streaming<Operation>) {
    while !operations.message().await.unwrap().unwrap().done {}
}

/// Runs a subcommand against the node.
pub(super) fn command(node: &Node, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
    command.args(arguments).arg(format!("--server=grpc://{}", node.address())).output().unwrap()
}

/// Polls the JSON form of a page, with the query parameter `q`, until it meets a condition.
pub(super) async fn page_when(
    node: &Node,
    path: &str,
    q: &str,
    is_ready: impl Fn(&Value) -> bool,
) -> Value {
    bbb_outbound::crypto::install();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
    let url = format!(
        "http://{}{path}.json?{}",
        node.address(),
        serde_urlencoded::to_string([("q", q)]).unwrap()
    );
    let started = Instant::now();
    loop {
        let text = client.get(&url).send().await.unwrap().text().await.unwrap();
        let page = serde_json::from_str(&text).unwrap();
        if is_ready(&page) {
            return page;
        }
        assert!(started.elapsed() < DEADLINE, "{path} {q}: {page}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Waits until a query gives as many rows as `expected`, and compares them.
pub(super) async fn assert_rows(node: &Node, sql: &str, expected: Value) {
    let count = |rows: &Value| rows.as_array().map(Vec::len);
    let page =
        page_when(node, "/data", sql, |page| count(&page["answer"]["rows"]) >= count(&expected))
            .await;
    assert_eq!(page["answer"]["rows"], expected, "{sql}");
}
