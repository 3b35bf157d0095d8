//! Buck2 (`remote_execution/oss/re_grpc/src/client.rs`).

use super::{
    action::{ShellAction, content, digest},
    client::Client,
};
use crate::rig::{Files, Node};

#[tokio::test]
async fn batches_count_only_the_data_of_tiny_files() {
    let node = Node::start(&[]).await;
    let mut buck2 = Client::new(&node, "buck2", "");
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
    let buck2 = Client::new(&node, "buck2", "");
    let mut action = ShellAction::new("cp in out/file; mkdir out/dir", &[]).with_input("in", b"x");
    action.command.output_files = vec!["out/dir".into(), "out/file".into()];
    action.command.output_directories = action.command.output_files.clone();
    let result = buck2.build(&action).await;
    assert_eq!(buck2.outputs(&result).await, [b"x"]);
    assert_eq!(result.output_directories[0].path, "out/dir");
    assert!(result.execution_metadata.is_some(), "Buck2 requires it");
}

/// Buck2 never calls `WaitExecution`, so the result must come on the first call.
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
