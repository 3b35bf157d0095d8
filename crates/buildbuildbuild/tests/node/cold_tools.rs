//! Rechecks compare the results of persistent workers with plain runs, and a tool that differs goes
//! cold.

use bbb_reapi::{
    ToProto as _,
    proto::reapi::{
        self, ExecuteRequest, content_addressable_storage_client::ContentAddressableStorageClient,
    },
};
use prost::Message as _;

use crate::rig::{Node, blob};

const WARM: &str = "--persistent_workers=2";

/// Reads its input once in the life of a process.
const STALE: &str = "echo ${text:=$(cat in)} >out";
const RIGHT: &str = "cat in >out";

/// An action whose tool runs the script `work` for each request, with `text` in the file `in`.
async fn action(node: &Node, work: &str, text: &str) -> ExecuteRequest {
    let tool = format!(
        "if [ $1 = @flags ]; then {work}; else while read -r _; do {work}; echo {{}}; done; fi"
    );
    let mut blobs = Vec::new();
    let mut add = |content: Vec<u8>| Some(blob(&mut blobs, content));
    let mut files = [("flags", "x"), ("in", text), ("tool", &tool)].map(|(name, content)| {
        reapi::FileNode { name: name.into(), digest: add(content.into()), ..Default::default() }
    });
    let mark = reapi::NodeProperty { name: "bazel_tool_input".into(), value: String::new() };
    files[2].node_properties.get_or_insert_default().properties.push(mark);
    let root = reapi::Directory { files: files.into(), ..Default::default() };
    let command = reapi::Command {
        arguments: ["/bin/sh", "tool", "@flags"].map(String::from).into(),
        output_paths: vec!["out".into()],
        ..Default::default()
    };
    let json =
        reapi::platform::Property { name: "persistentWorkerProtocol".into(), value: "json".into() };
    let action = reapi::Action {
        command_digest: add(command.encode_to_vec()),
        input_root_digest: add(root.encode_to_vec()),
        platform: Some(reapi::Platform { properties: vec![json] }),
        ..Default::default()
    };
    let action_digest = add(action.encode_to_vec());
    let requests =
        blobs.into_iter().map(|(digest, data)| reapi::batch_update_blobs_request::Request {
            digest: Some(digest.to_proto()),
            data,
            ..Default::default()
        });
    let batch =
        reapi::BatchUpdateBlobsRequest { requests: requests.collect(), ..Default::default() };
    ContentAddressableStorageClient::new(node.channel()).batch_update_blobs(batch).await.unwrap();
    ExecuteRequest { action_digest, ..Default::default() }
}

/// How the action was answered, and whether its output is its input.
async fn build(node: &Node, work: &str, number: u32) -> (&'static str, bool) {
    let text = format!("{number}\n");
    let response = node.response(action(node, work, &text).await).await.unwrap();
    let how = match &response.message {
        _ if response.cached_result => "cached",
        message if message.contains("persistent worker used") => "warm",
        message if message.contains("is cold") => "cold",
        message => panic!("{message}"),
    };
    let output = response.result.unwrap().output_files.remove(0).digest;
    (how, output == Some(blob(&mut Vec::new(), text.into())))
}

async fn await_verdicts(node: &Node, verdict: &str, count: u32) {
    node.await_text("/metrics", &format!("bbb_rechecks_total{{verdict=\"{verdict}\"}} {count}"))
        .await;
}

#[tokio::test]
async fn a_stale_tool_goes_cold_on_a_single_node_and_stays_so_after_a_restart() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[WARM]).await;
    assert_eq!(build(&node, RIGHT, 1).await, ("warm", true));
    assert_eq!(build(&node, STALE, 1).await, ("warm", true));
    assert_eq!(build(&node, STALE, 2).await, ("warm", false));
    node.await_text("/", "its tool has gone cold").await;
    await_verdicts(&node, "suspect_tool", 1).await;
    assert_eq!(build(&node, STALE, 2).await, ("cold", true));
    assert_eq!(build(&node, STALE, 2).await, ("cached", true));

    let node = node.restart(&[WARM]).await;
    assert_eq!(build(&node, STALE, 1).await, ("cold", true));
    assert_eq!(build(&node, RIGHT, 1).await, ("cached", true));
    assert_eq!(build(&node, RIGHT, 2).await, ("warm", true));
    node.await_text("/", "its tool has gone cold").await;
    node.await_text("/distrust", "A tool's warm results are cache misses").await;
}

#[tokio::test]
async fn a_tool_goes_cold_on_all_nodes() {
    bbb_testing::needs!(Sandbox);
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &[WARM, "--node_name=a"]).await;
    let second =
        Node::start_member(bucket.path(), &[WARM, "--node_name=b", &first.join_flag()]).await;
    first.await_text("/", "of 2 slots are busy").await;
    // At the latest the third action gets a used process.
    let mut number = 1;
    while build(&first, STALE, number).await == ("warm", true) {
        number += 1;
    }
    for node in [&first, &second] {
        node.await_text("/", "differed in the action").await;
    }
    assert_eq!(build(&first, STALE, 1).await, ("cold", true));
    assert_eq!(build(&second, STALE, number).await, ("cold", true));

    drop(second);
    std::fs::remove_dir_all(bucket.path().join("cold-tools")).unwrap();
    first.await_text("/", "was deleted, and stays cold").await;
    let later = Node::start_member(bucket.path(), &["--node_name=c"]).await;
    later.await_text("/distrust", "A tool's warm results are cache misses").await;
}

#[tokio::test]
async fn a_tool_stays_warm_if_plain_runs_differ_too() {
    bbb_testing::needs!(Sandbox);
    const RANDOM: &str = "head -c 16 /dev/urandom >out";
    let node = Node::start(&[WARM]).await;
    for number in 1..=2 {
        assert_eq!(build(&node, RANDOM, number).await, ("warm", false));
        await_verdicts(&node, "nondeterministic", number).await;
    }
}
