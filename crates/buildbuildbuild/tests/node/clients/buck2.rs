//! The calls that Buck2 makes in the suite `buck2`.

use std::time::Duration;

use bbb_reapi::to_duration;
use tonic::Code;

use super::{
    action::{ShellAction, content, digest},
    client::{Client, response},
};
use crate::rig::{Files, Node};

#[tokio::test]
async fn batches_count_only_the_data_of_tiny_files() {
    let node = Node::start(&[]).await;
    let mut buck2 = Client::new(&node, "buck2", "0.1.0");
    let batch_bytes = buck2.capabilities().await.max_batch_total_size_bytes as usize;
    buck2.max_reply_bytes = 2 * batch_bytes;
    // Buck2 fills a batch by its data alone, so the digests of small files take the message beyond
    // the announced size.
    let files: Vec<_> = (0..batch_bytes / 430).map(|seed| content(seed, 430)).collect();
    buck2.upload_batch(&files).await;
    assert!(buck2.read_batch(files.iter().map(|file| digest(file)).collect()).await == files);
}

/// `remote_output_paths = "compatibility"`
#[tokio::test]
async fn outputs_may_be_declared_as_both_file_and_directory() {
    let node = Node::start(&[]).await;
    let buck2 = Client::new(&node, "buck2", "0.1.0");
    let mut action = ShellAction::new("cp in out/file; mkdir out/dir", &[]).with_input("in", b"x");
    action.command.output_files = vec!["out/dir".into(), "out/file".into()];
    action.command.output_directories = action.command.output_files.clone();
    let result = buck2.build(&action).await;
    assert_eq!(buck2.outputs(&result).await, [b"x"]);
    assert_eq!(result.output_directories[0].path, "out/dir");
    assert!(result.execution_metadata.is_some(), "Buck2 requires it");
}

/// Buck2 repeats a call only if it fails before its response has begun.
#[tokio::test]
async fn a_node_that_stops_has_not_begun_its_response() {
    let node = Node::start(&["--drain_timeout=1s"]).await;
    let buck2 = Client::new(&node, "buck2", "0.1.0");
    let output = "buck-out/v2/art/root/lib/__table__/output_artifacts/out";
    let action = ShellAction::new("echo began $((6 * 7)); sleep 1000", &[output]);
    buck2.upload_batch(&action.blobs()).await;
    let page = format!("/a/sha256/{}/{}", action.digest().hash, action.digest().size_bytes);
    let (call, ()) = tokio::join!(buck2.try_execute(&action), async {
        assert!(node.await_text(&page, "began 42").await.contains("root//lib:table"));
        node.begin_drain();
    });
    assert_eq!(call.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn a_test_has_a_timeout_and_no_outputs() {
    let node = Node::start(&[]).await;
    let buck2 = Client::new(&node, "buck2", "0.1.0");
    let test = ShellAction::new("[ a -nt b ] || [ b -nt a ]", &[]);
    let mut test = test.with_input("a", b"1").with_input("b", b"2");
    test.command.environment_variables.clear();
    test.action.timeout = Some(to_duration(Duration::from_secs(600)));
    let refusal = response(buck2.execute(&test).await).await.status.unwrap();
    assert!(refusal.message.ends_with("run `buck2 kill`"), "{refusal:?}");
    buck2.build(&test).await;
}

/// Buck2 never calls `WaitExecution`, and without a load balancer it has no other node to call.
#[tokio::test]
async fn a_draining_node_waits_for_a_long_action_on_another_node() {
    let bucket = tempfile::tempdir().unwrap();
    let flags = ["--worker_slots=0", "--drain_timeout=5m"];
    let front = Node::start_member(bucket.path(), &flags).await;
    let _worker = Node::start_member(bucket.path(), &[&front.join_flag()]).await;
    // Longer than a node waits while an action has no worker.
    let script = "echo began $((6 * 7)); sleep 25";
    let request = front.upload(&Files::new(), script, Default::default()).await;
    let action = request.action_digest.as_ref().unwrap();
    let page = format!("/a/sha256/{}/{}", action.hash, action.size_bytes);
    let (response, ()) = tokio::join!(front.response(request), async {
        front.await_text(&page, "began 42").await;
        front.begin_drain();
    });
    assert_eq!(response.unwrap().result.unwrap().exit_code, 0);
}
