//! Action results are consistent across nodes.
//!
//! The exit code tells the versions of a result apart. `rig.blob_of(owners, len)` supplies an
//! action digest with that owner.

use bbb_digest::Digest;
use bbb_store::ActionResult;

use crate::rig::{Rig, blob};

/// Checks the result that a node serves. `None` expects a cache miss.
async fn assert_exit_code(rig: &Rig, node: &str, action: Digest, exit_code: Option<i32>) {
    let found = rig.node(node).results().get(action).await.unwrap();
    assert_eq!(found.map(|result| result.exit_code), exit_code, "on {node}");
}

fn result(exit_code: i32) -> ActionResult {
    ActionResult { exit_code, ..ActionResult::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn result_written_on_one_node_is_immediately_visible_on_all() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    for owner in ["a", "b", "c"] {
        let (action, _) = rig.blob_of(&[owner], 100);
        for name in ["a", "b", "c"] {
            assert_exit_code(&rig, name, action, None).await;
        }
        for (exit_code, writer) in (1..).zip(["a", "b", "c", "a"]) {
            rig.node(writer).results().put(action, result(exit_code)).await.unwrap();
            for name in ["c", "a", "b", "c"] {
                assert_exit_code(&rig, name, action, Some(exit_code)).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn results_need_no_owner() {
    let rig = Rig::of(&["a", "b", "c"]).await;
    let (action, _) = rig.blob_of(&["b"], 100);
    rig.node("a").results().put(action, result(1)).await.unwrap();
    rig.kill("b");
    assert_exit_code(&rig, "a", action, Some(1)).await;
    rig.node("a").results().put(action, result(2)).await.unwrap();
    assert_exit_code(&rig, "c", action, Some(2)).await;
    assert_exit_code(&rig, "a", action, Some(2)).await;
    let (unknown, _) = blob(10);
    assert_exit_code(&rig, "a", unknown, None).await;
}
