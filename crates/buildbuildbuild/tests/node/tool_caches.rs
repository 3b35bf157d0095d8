//! The HTTP caches in a cluster with `--write_back`.

use bbb_digest::{Digest, Function};

use crate::rig::Node;

#[tokio::test]
async fn every_node_serves_what_waits_for_write_back() {
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &["--write_back", "--node_name=a"]).await;
    let join = first.join_flag();
    // The second node holds the copies. The third has to ask.
    let mut nodes = vec![first];
    for name in ["--node_name=b", "--node_name=c"] {
        nodes.push(Node::start_member(bucket.path(), &["--write_back", name, &join]).await);
    }
    for node in &nodes {
        node.await_text("/status", "3 members").await;
    }
    for number in 0..5 {
        let (blob, entry) = (format!("blob {number}"), format!("entry {number}"));
        let hash = Digest::of(Function::Sha256, blob.as_bytes()).hex();
        for (path, body) in [(format!("/cas/{hash}"), blob), (format!("/gradle/{number}"), entry)] {
            assert_eq!(nodes[2].get(&path).await.0, 404);
            assert_eq!(nodes[0].send("PUT", &path, &body).await.0, 200);
            assert_eq!(nodes[2].get(&path).await, (200, body));
        }
    }
}
