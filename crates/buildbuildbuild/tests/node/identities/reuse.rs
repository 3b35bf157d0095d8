//! Reuse gives a client only results that it could have got as cache hits, and only those that a
//! worker has recorded.

use tonic::Code;

use super::{ADMIN, POLICY, PolicyFile};
use crate::{
    reuse::{ON, tree},
    rig::Node,
};

async fn node(policy: &PolicyFile) -> Node {
    Node::start(&[&policy.flags[0], &policy.flags[1], ON[0], ON[1]]).await
}

#[tokio::test]
async fn a_scope_reuses_shared_results_and_keeps_its_own_to_itself() {
    bbb_testing::needs!(Sandbox, Fuse);
    let policy = PolicyFile::new(POLICY);
    let mut node = node(&policy).await;
    let [ci, fork, colleague] = ["ci", "fork", "colleague"].map(|name| node.new_token(name));
    for (number, (token, read, how)) in [
        (&fork, "1", "ran"),
        (&fork, "1", "reused"),
        (&ci, "1", "ran"),
        (&ci, "2", "ran"),
        (&fork, "2", "reused"),
        (&colleague, "3", "ran"),
        (&ci, "3", "reused"),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(
            node.acting_as(token).build(&tree(read, &number.to_string())).await,
            how,
            "{number}"
        );
    }
    // What the scope has reused is not cached for others.
    assert_eq!(node.acting_as(&ci).build(&tree("1", "1")).await, "reused");
}

#[tokio::test]
async fn distrust_of_a_writer_covers_the_reuses_of_its_results() {
    bbb_testing::needs!(Sandbox, Fuse);
    let policy = PolicyFile::new(POLICY);
    let mut node = node(&policy).await;
    let [ci, developer] = ["ci", "dev/a"].map(|name| node.new_token(name));
    assert_eq!(node.acting_as(&developer).build(&tree("1", "1")).await, "ran");
    assert_eq!(node.acting_as(&ci).build(&tree("1", "2")).await, "reused");
    node.administer(&["distrust", "--identity=dev/a", "now"]);
    assert_eq!(node.build(&tree("1", "2")).await, "ran");
}

#[tokio::test]
async fn an_upload_in_the_place_of_a_recorded_result_is_not_reused() {
    bbb_testing::needs!(Sandbox, Fuse);
    let policy = PolicyFile::new(POLICY);
    let mut node = node(&policy).await;
    let upload = async |node: &Node, unread| {
        node.upload(&tree("1", unread), "true", Default::default()).await
    };
    let original = upload(node.acting_as(ADMIN), "1").await;
    node.execute(original.clone()).await;
    assert!(node.execute(upload(&node, "2").await).await.is_cached);
    assert_eq!(node.write_result(original.action_digest.unwrap()).await, Code::Ok);
    assert!(!node.execute(upload(&node, "3").await).await.is_cached);
}
