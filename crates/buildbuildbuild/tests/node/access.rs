//! Clients that may write, that may only read, and that may do neither.

use bbb_reapi::proto::reapi::{
    self, action_cache_client::ActionCacheClient, capabilities_client::CapabilitiesClient,
    content_addressable_storage_client::ContentAddressableStorageClient,
    execution_client::ExecutionClient,
};
use tonic::{Code, Request};

use crate::rig::{Node, blob};

const HEADERS: [&str; 3] = [
    "--required_header=x-key=old-value",
    "--required_header=x-key=new-value",
    "--read_only_header=x-key=only-look",
];

fn with_key<T>(key: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("x-key", key.parse().unwrap());
    request
}

/// The codes with which the node answers a write and a read of a result, and an upload of blobs.
async fn answers(node: &Node, key: &str) -> [Code; 3] {
    let action_digest = Some(blob(&mut Vec::new(), b"action".to_vec()));
    let update = reapi::UpdateActionResultRequest {
        action_digest: action_digest.clone(),
        action_result: Some(reapi::ActionResult::default()),
        ..Default::default()
    };
    let get = reapi::GetActionResultRequest { action_digest, ..Default::default() };
    let mut results = ActionCacheClient::new(node.channel());
    let mut cas = ContentAddressableStorageClient::new(node.channel());
    [
        results.update_action_result(with_key(key, update)).await.err(),
        results.get_action_result(with_key(key, get)).await.err(),
        cas.batch_update_blobs(with_key(key, reapi::BatchUpdateBlobsRequest::default()))
            .await
            .err(),
    ]
    .map(|error| error.map_or(Code::Ok, |status| status.code()))
}

async fn may_update(node: &Node, key: &str) -> bool {
    let request = with_key(key, reapi::GetCapabilitiesRequest::default());
    let answer = CapabilitiesClient::new(node.channel()).get_capabilities(request).await.unwrap();
    answer
        .into_inner()
        .cache_capabilities
        .unwrap()
        .action_cache_update_capabilities
        .unwrap()
        .update_enabled
}

#[tokio::test]
async fn each_header_has_its_role_and_refusals_are_logged_sparingly() {
    use Code::{Ok, PermissionDenied, Unauthenticated};
    let node = Node::start(&HEADERS).await;
    assert_eq!(answers(&node, "old-value").await, [Ok; 3]);
    assert_eq!(answers(&node, "new-value").await, [Ok; 3]);
    assert_eq!(answers(&node, "only-look").await, [PermissionDenied, Ok, PermissionDenied]);
    assert_eq!(answers(&node, "a-guess").await, [Unauthenticated; 3]);
    assert!(may_update(&node, "new-value").await && !may_update(&node, "only-look").await);
    let execute = with_key("only-look", reapi::ExecuteRequest::default());
    assert_eq!(
        ExecutionClient::new(node.channel()).execute(execute).await.unwrap_err().code(),
        PermissionDenied
    );

    let log = node.log();
    let audit: Vec<_> = log.lines().filter(|line| line.contains("Refused a call")).collect();
    // The log is throttled per role: one line for the reader, and one for the unknown key.
    assert_eq!(audit.len(), 2, "{log}");
    assert!(
        audit
            .iter()
            .all(|line| line.contains("client=127.0.0.1") && line.contains("/UpdateActionResult"))
    );
    assert!(!["-value", "only-look", "a-guess"].iter().any(|secret| log.contains(secret)), "{log}");
}

#[tokio::test]
async fn anonymous_readers_see_the_cache_and_change_nothing() {
    let node = Node::start(&[HEADERS[0], "--anonymous_reads"]).await;
    assert_eq!(answers(&node, "old-value").await, [Code::Ok; 3]);
    assert_eq!(
        answers(&node, "none").await,
        [Code::PermissionDenied, Code::Ok, Code::PermissionDenied]
    );
    assert_eq!(node.get("/metrics").await.0, 200);
    let forget = std::process::Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .args(["forget", "--user=someone", "--server", node.address()])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&forget.stderr).contains("may only read"), "{forget:?}");
}
