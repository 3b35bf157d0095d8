//! Each request of a client is recorded as exactly one row, which the tests read back by SQL.

use bbb_reapi::proto::{
    longrunning::{CancelOperationRequest, operations_client::OperationsClient},
    reapi::{WaitExecutionRequest, execution_client::ExecutionClient},
};
use serde_json::json;

use super::client::{BuildStep, assert_rows, finish, page_when};
use crate::rig::Node;

#[tokio::test]
async fn records_lookups_runs_conflicts_transfers_and_load() {
    let mut node = Node::start(&[]).await;
    let mut random = BuildStep::new("random");
    random.script("head -c 16 /dev/urandom >random");
    let steady = BuildStep::new("steady");
    for step in [&random, &steady] {
        step.build(&node).await;
        step.in_build("second").build(&node).await;
        finish(step.in_build("third").start(&node).await).await;
        BuildStep { skip_cache_lookup: true, ..step.in_build("again") }.build(&node).await;
    }
    BuildStep::new("anonymous").in_build("").build(&node).await;
    let mover = steady.in_build("mover");
    mover.download(&node, mover.upload(&node, vec![1; 1234]).await).await;
    node.terminate();
    let node = node.restart(&[]).await;

    // The action has two input files and an output of 16 bytes. SQL gives 1 for true and 0 for
    // false.
    let sql = "select invocation, outcome, input_files, output_bytes, attempts, exec_us > 0, max_rss_bytes > 0, \
               saved_us > 0 from actions where target = '//:random' order by ts";
    let expected = json!([
        ["first", "miss", 0, 0, 0, 0, 0, 0],
        ["first", "executed", 2, 16, 1, 1, 1, 0],
        ["second", "hit", 0, 16, 0, 0, 0, 1],
        ["third", "hit", 0, 16, 0, 0, 0, 1],
        ["again", "executed", 2, 16, 1, 1, 1, 0],
    ]);
    assert_rows(&node, sql, expected).await;
    let sql = "select outcome from actions where invocation like '%-auto' order by ts";
    assert_rows(&node, sql, json!([["miss"], ["executed"]])).await;
    let sql = "select target, paths, first_digests != second_digests from conflicts";
    assert_rows(&node, sql, json!([["//:random", "random", 1]])).await;
    let sql = "select op, requests, bytes from transfers where invocation = 'mover' order by op";
    assert_rows(&node, sql, json!([["read", 1, 1234], ["write", 1, 1234]])).await;
    assert_rows(&node, "select distinct slots, memory_bytes > 0 from nodes", json!([[1, 1]])).await;
}

#[tokio::test]
async fn records_the_message_of_a_failure_without_its_secrets() {
    let node = Node::start(&["--redact=made-up-[0-9]+"]).await;
    let mut step = BuildStep::new("out");
    step.script("mkdir out && mkfifo out/made-up-4242; exit 1");
    finish(step.start(&node).await).await;
    let expected = json!([["output out/<redacted> is a socket, FIFO or device and was left out"]]);
    assert_rows(&node, "select message from actions", expected).await;
}

#[tokio::test]
async fn a_run_conflicts_with_a_result_from_before_the_start_of_its_node() {
    let mut node = Node::start(&[]).await;
    let mut random = BuildStep::new("random");
    random.script("head -c 16 /dev/urandom >random");
    random.build(&node).await;
    node.terminate();
    // Until the blocker is cancelled, the run cannot replace the result.
    let node = node.restart(&[]).await;
    let mut blocker = BuildStep::new("blocker");
    blocker.script("sleep 1000");
    let mut blocking = blocker.start(&node).await;
    let name = blocking.message().await.unwrap().unwrap().name;
    let again =
        BuildStep { skip_cache_lookup: true, ..random.in_build("again") }.start(&node).await;
    node.await_text("/cluster", r#""result_hits": 1"#).await;
    OperationsClient::new(node.channel())
        .cancel_operation(CancelOperationRequest { name })
        .await
        .unwrap();
    finish(again).await;
    assert_rows(&node, "select invocation, paths from conflicts", json!([["again", "random"]]))
        .await;
}

#[tokio::test]
async fn a_cancelled_action_has_not_run() {
    let node = Node::start(&["--worker_slots=1"]).await;
    BuildStep::new("finished").build(&node).await;
    let mut blocker = BuildStep::new("blocker").in_build("other");
    blocker.script("sleep 1000");
    let _blocking = blocker.start(&node).await;
    page_when(&node, "/queue", "", |page| page.to_string().contains(r#""stage":"running""#)).await;
    let mut waiting = BuildStep::new("waiting").start(&node).await;
    let name = waiting.message().await.unwrap().unwrap().name;
    let mut operations = OperationsClient::new(node.channel());
    operations.cancel_operation(CancelOperationRequest { name }).await.unwrap();
    finish(waiting).await;

    let sql = "select target from actions where outcome = 'executed' order by 1";
    assert_rows(&node, sql, json!([["//:finished"], ["//:waiting"]])).await;
    let page = page_when(&node, "/i/first", "", |_| true).await;
    let totals = &page["build"]["actions"];
    assert_eq!([&totals["executed"], &totals["cancelled"]], [1, 1], "{totals}");
    let why = page_when(&node, "/why", "first", |_| true).await;
    assert!(why["findings"][0].as_str().unwrap().starts_with("1 action ran because"), "{why}");
    for (outcome, target) in [("executed", "//:finished"), ("cancelled", "//:waiting")] {
        let list = node.get(&format!("/i/first/actions.json?outcome={outcome}")).await.1;
        assert!(list.contains(target) && list.contains("leave 1 of 2 actions"), "{list}");
    }
}

#[tokio::test]
async fn the_hits_of_a_repository_rule_are_not_counted() {
    let node = Node::start(&[]).await;
    let mut question = BuildStep::new("question");
    question.metadata.action_id = "repository_rule".into();
    question.metadata.action_mnemonic.clear();
    for step in [question, BuildStep::new("action")] {
        step.build(&node).await;
        assert!(step.is_cached(&node).await);
    }
    let sql = "select target, outcome from actions where outcome <> 'miss' order by 1, 2";
    let expected =
        json!([["//:action", "executed"], ["//:action", "hit"], ["//:question", "executed"]]);
    page_when(&node, "/data", sql, |page| page.to_string().contains(r#"["//:action","hit"]"#))
        .await;
    assert_rows(&node, sql, expected).await;
    let sql = "select distinct mnemonic from actions where target = '//:question'";
    assert_rows(&node, sql, json!([["RepositoryRule"]])).await;
}

#[tokio::test]
async fn builds_that_come_after_a_client_has_left_did_not_make_it_wait() {
    let node = Node::start(&["--worker_slots=1"]).await;
    let mut blocker = BuildStep::new("blocker");
    blocker.script("sleep 1000");
    let _blocking = blocker.start(&node).await;
    page_when(&node, "/queue", "", |page| page.to_string().contains(r#""stage":"running""#)).await;
    let mut waiting = BuildStep::new("waiting").start(&node).await;
    let name = waiting.message().await.unwrap().unwrap().name;
    // A shorter wait gets no cause.
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    drop(waiting);
    page_when(&node, "/queue", "", |page| !page.to_string().contains("//:waiting")).await;
    let mut later = Vec::new();
    for name in ["a", "b", "c"] {
        let mut updates = BuildStep::new(name).in_build("later").start(&node).await;
        updates.message().await.unwrap();
        later.push(updates);
    }
    let mut operations = OperationsClient::new(node.channel());
    operations.cancel_operation(CancelOperationRequest { name }).await.unwrap();
    let sql = "select queue_cause from actions where outcome = 'executed'";
    assert_rows(&node, sql, json!([["own_actions"]])).await;
}

#[tokio::test]
async fn records_merged_and_resumed_executions_once_on_one_node() {
    let node = Node::start(&["--platform=Pool=main"]).await;
    merge_leave_and_resume(&node, &node).await;
}

#[tokio::test]
async fn records_merged_and_resumed_executions_once_in_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let worker =
        Node::start_member(folder.path(), &["--node_name=node-a", "--platform=Pool=main"]).await;
    let other =
        Node::start_member(folder.path(), &["--node_name=node-b", &worker.join_flag()]).await;
    for (node, peer) in [(&worker, "node-b"), (&other, "node-a")] {
        page_when(node, "/nodes", "", |page| page.to_string().contains(peer)).await;
    }
    merge_leave_and_resume(&other, &worker).await;
}

/// While the pool's only slot is taken, a client of `one` leaves and resumes at `other`, where a
/// second build joins it.
async fn merge_leave_and_resume(one: &Node, other: &Node) {
    let mut blocker = BuildStep::new("blocker").in_build("blocking");
    blocker.require("Pool", "main");
    blocker.script("sleep 1000");
    let mut blocking = blocker.start(other).await;
    let blocker = blocking.message().await.unwrap().unwrap().name;
    page_when(one, "/queue", "", |page| page.to_string().contains(r#""stage":"running""#)).await;

    let mut step = BuildStep::new("shared");
    step.require("Pool", "main");
    let mut leaving = step.start(one).await;
    let name = leaving.message().await.unwrap().unwrap().name;
    page_when(other, "/queue", "", |page| page.to_string().contains("//:shared")).await;
    drop(leaving);
    page_when(other, "/queue", "", |page| !page.to_string().contains("//:shared")).await;
    let mut joined = step.in_build("second").start(other).await;
    joined.message().await.unwrap();
    let resumed =
        ExecutionClient::new(other.channel()).wait_execution(WaitExecutionRequest { name }).await;
    OperationsClient::new(other.channel())
        .cancel_operation(CancelOperationRequest { name: blocker })
        .await
        .unwrap();
    for operations in [blocking, joined, resumed.unwrap().into_inner()] {
        finish(operations).await;
    }
    // The status 1 is CANCELLED.
    let expected = json!([
        ["blocking", "executed", 1, null],
        ["first", "executed", 0, 0],
        ["second", "merged", 0, 0]
    ]);
    assert_rows(
        one,
        "select invocation, outcome, status, exit_code from actions where pool = 'main' order by 1",
        expected,
    )
    .await;
}
