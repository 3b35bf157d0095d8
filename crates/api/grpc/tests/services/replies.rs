//! Large replies hold their memory until the client has taken them.

use axum::{Router, body::Body};
use bbb_digest::Digest;
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::ActionCache;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use prost::Message;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::support::{FUNCTION, in_process, noise};

/// Replies get a quarter of this, 1.5 MiB: enough for one of the replies below, and too little for
/// two.
const REQUEST_BYTES: u64 = 6 << 20;

/// Makes a call and returns the server's own buffers, as a connection holds them for a slow client.
async fn call(router: &Router, method: &str, request: &impl Message) -> Result<Vec<Bytes>, Status> {
    let message = request.encode_to_vec();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let request = http::Request::post(format!("/build.bazel.remote.execution.v2.{method}"))
        .header("content-type", "application/grpc")
        .body(Body::from(frame));
    let (head, mut body) = router.clone().oneshot(request.unwrap()).await.unwrap().into_parts();
    let mut trailers = head.headers;
    let mut buffers = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame.unwrap().into_data() {
            Ok(data) => buffers.push(data),
            Err(frame) => trailers = frame.into_trailers().unwrap(),
        }
    }
    let status = Status::from_header_map(&trailers).unwrap();
    if status.code() == Code::Ok { Ok(buffers) } else { Err(status) }
}

/// Asserts that one unsent reply makes a second call fail for lack of memory, and that a third call
/// succeeds once that reply is dropped.
async fn assert_counted(router: &Router, method: &str, request: impl Message) {
    let unsent = call(router, method, &request).await.unwrap();
    let refused = call(router, method, &request).await.map(drop).expect_err(method);
    assert_eq!(refused.code(), Code::ResourceExhausted, "{method}");
    assert!(refused.message().contains("--memory"), "{refused}");
    let (waited, ()) = tokio::join!(biased; call(router, method, &request), async { drop(unsent) });
    waited.unwrap();
}

#[tokio::test(start_paused = true)]
async fn cas_replies_count_against_memory() {
    let (router, memory) = in_process(REQUEST_BYTES);
    let digests = vec![memory.add(noise(900 << 10)).to_proto()];
    let request = reapi::BatchReadBlobsRequest { digests, ..Default::default() };
    assert_counted(&router, "ContentAddressableStorage/BatchReadBlobs", request).await;

    let absent = |number: u32| Digest::of(FUNCTION, &number.to_be_bytes()).to_proto();
    let blob_digests = (0..12_000).map(absent).collect();
    let request = reapi::FindMissingBlobsRequest { blob_digests, ..Default::default() };
    assert_counted(&router, "ContentAddressableStorage/FindMissingBlobs", request).await;
}

#[tokio::test(start_paused = true)]
async fn tree_pages_count_against_memory() {
    // Replies have 100 KiB.
    let (router, memory) = in_process(400 << 10);
    let link = |number| reapi::SymlinkNode {
        name: format!("{number:03}"),
        target: "x".repeat(1000),
        ..Default::default()
    };
    let root = reapi::Directory { symlinks: (0..70).map(link).collect(), ..Default::default() };
    let root_digest = Some(memory.add(root.encode_to_vec()).to_proto());
    let request = reapi::GetTreeRequest { root_digest, ..Default::default() };
    assert_counted(&router, "ContentAddressableStorage/GetTree", request).await;
}

#[tokio::test(start_paused = true)]
async fn action_results_and_inlined_blobs_count_against_memory() {
    let (router, memory) = in_process(REQUEST_BYTES);
    let action = Digest::of(FUNCTION, b"action");
    let action_digest = Some(action.to_proto());
    let stdout_digest = Some(memory.add(noise(900 << 10)).to_proto());
    let result = reapi::ActionResult { stdout_digest, ..Default::default() };
    ActionCache::put(&*memory, action, result).await.unwrap();
    let get = reapi::GetActionResultRequest {
        action_digest: action_digest.clone(),
        inline_stdout: true,
        ..Default::default()
    };
    assert_counted(&router, "ActionCache/GetActionResult", get.clone()).await;

    let action_result =
        Some(reapi::ActionResult { stdout_raw: noise(900 << 10), ..Default::default() });
    let update =
        reapi::UpdateActionResultRequest { action_digest, action_result, ..Default::default() };
    assert_counted(&router, "ActionCache/UpdateActionResult", update).await;
    assert_counted(&router, "ActionCache/GetActionResult", get).await;
}

#[tokio::test(start_paused = true)]
async fn operations_count_against_memory() {
    let (router, memory) = in_process(REQUEST_BYTES);
    let empty = Some(Digest::empty(FUNCTION).to_proto());
    let action = reapi::Action {
        command_digest: empty.clone(),
        input_root_digest: empty,
        ..Default::default()
    };
    let action = memory.add(action.encode_to_vec());
    let result = reapi::ActionResult { stdout_raw: noise(900 << 10), ..Default::default() };
    ActionCache::put(&*memory, action, result).await.unwrap();
    let request =
        reapi::ExecuteRequest { action_digest: Some(action.to_proto()), ..Default::default() };
    assert_counted(&router, "Execution/Execute", request).await;
}
