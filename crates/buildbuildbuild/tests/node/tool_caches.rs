//! The HTTP caches in a cluster with `--write_back`.

use bbb_access::TokenHash;
use bbb_digest::{Digest, Function};
use bbb_reapi::{
    ToProto as _,
    proto::reapi::{GetActionResultRequest, action_cache_client::ActionCacheClient},
};
use tempfile::TempDir;
use tonic::Code;

use crate::rig::Node;

/// Three nodes, whose requests carry the token `bbb_main`. It may do everything, and `bbb_pull`
/// uploads in a scope.
async fn cluster() -> (TempDir, Vec<Node>) {
    let folder = tempfile::tempdir().unwrap();
    let [bucket, policy] = ["bucket", "policy.toml"].map(|name| folder.path().join(name));
    let [main, pull] = ["bbb_main", "bbb_pull"].map(TokenHash::of);
    let rules = format!(
        "[tokens]\nmain = '{main}'\npull = '{pull}'
        [[rule]]\ntoken = 'main'\nrights = ['upload', 'pages', 'admin']
        [[rule]]\ntoken = 'pull'\nrights = ['upload']\nscope = 'pull'"
    );
    std::fs::create_dir(&bucket).unwrap();
    std::fs::write(&policy, rules).unwrap();
    let policy = format!("--policy={}", policy.display());
    let first = Node::start_member(&bucket, &["--write_back", &policy, "--node_name=a"]).await;
    let join = first.join_flag();
    // The second node holds the copies. The third has to ask.
    let mut nodes = vec![first];
    for name in ["--node_name=b", "--node_name=c"] {
        nodes.push(Node::start_member(&bucket, &["--write_back", &policy, name, &join]).await);
    }
    for node in &mut nodes {
        node.token = Some("bbb_main".into());
        node.await_text("/status", "3 members").await;
    }
    (folder, nodes)
}

#[tokio::test]
async fn a_removed_result_is_a_miss_by_grpc_on_all_nodes_and_in_all_scopes() {
    let (_folder, mut nodes) = cluster().await;
    let action = Digest::of(Function::Sha256, b"action");
    let path = format!("/ac/{}", action.hex());
    assert_eq!(nodes[0].send("PUT", &format!("/cas/{}", action.hex()), "action").await.0, 200);
    for token in ["bbb_pull", "bbb_main"] {
        nodes[0].token = Some(token.into());
        assert_eq!(nodes[0].send("PUT", &path, "").await.0, 200);
    }
    let codes = async |nodes: &mut [Node]| {
        let mut codes = Vec::new();
        for node in nodes {
            for token in ["bbb_pull", "bbb_main"] {
                node.token = Some(token.into());
                let action_digest = Some(action.to_proto());
                let get =
                    node.signed(GetActionResultRequest { action_digest, ..Default::default() });
                let found = ActionCacheClient::new(node.channel()).get_action_result(get).await;
                codes.push(found.map_or_else(|status| status.code(), |_| Code::Ok));
            }
        }
        codes
    };
    assert_eq!(codes(&mut nodes).await, [Code::Ok; 6]);
    assert_eq!(nodes[1].request("DELETE", &path).await.0, 200);
    assert_eq!(codes(&mut nodes).await, [Code::NotFound; 6]);
    // The removal does not depend on the trust in its administrator.
    assert_eq!(nodes[1].send("PUT", "/distrust/writer?identity=token:main", "now").await.0, 200);
    assert_eq!(codes(&mut nodes[1..2]).await, [Code::NotFound; 2]);
}

#[tokio::test]
async fn every_node_serves_what_waits_for_write_back() {
    let (_folder, nodes) = cluster().await;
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
