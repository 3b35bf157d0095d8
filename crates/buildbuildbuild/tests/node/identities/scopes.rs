//! What a scope reads and writes, what it shares, and the withdrawal of one writer's work.

use bbb_reapi::proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    reapi,
};
use tonic::Code;

use super::{POLICY, PolicyFile, action};
use crate::{
    rig::{Files, Node},
    sandbox_cache::{self, append},
};

#[tokio::test]
async fn a_scope_reads_main_and_main_never_reads_the_scope() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let [ci, fork, colleague] = ["ci", "fork", "colleague"].map(|name| node.new_token(name));
    for number in 0..bbb_testing::short_or_long(50, 1000) {
        let (pull, trunk) = (action(&format!("pull {number}")), action(&format!("trunk {number}")));
        assert_eq!(node.acting_as(&ci).write_result(trunk.clone()).await, Code::Ok);
        let writer = if number % 2 == 0 { &fork } else { &colleague };
        assert_eq!(node.acting_as(writer).write_result(pull.clone()).await, Code::Ok);
        assert_eq!(node.read_result("", trunk).await, Code::Ok);
        assert_eq!(node.read_result("", pull.clone()).await, Code::Ok);
        assert_eq!(node.acting_as(&ci).read_result("", pull).await, Code::NotFound);
    }
    assert_eq!(node.acting_as(&fork).read_result("", action("pull 1")).await, Code::NotFound);

    node.administer(&["distrust", "--identity=token:ci", "now"]);
    node.await_read("trunk 0", Code::NotFound).await;
    assert_eq!(node.read_result("", action("pull 0")).await, Code::Ok);
    node.administer(&["distrust", "--scope=for*", "now"]);
    node.await_read("pull 0", Code::NotFound).await;
    node.administer(&["distrust", "--identity=token:ci", "none"]);
    node.await_read("trunk 0", Code::Ok).await;
}

#[tokio::test]
async fn each_scope_has_its_own_sandbox_cache_and_shares_no_result() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = Node::start(&[&policy.flags[0], &policy.flags[1], sandbox_cache::FLAG]).await;
    let [ci, fork, colleague] = ["ci", "fork", "colleague"].map(|name| node.new_token(name));
    assert_eq!(append(node.acting_as(&fork), "f").await, "f");
    assert_eq!(append(node.acting_as(&colleague), "c").await, "c");
    assert_eq!(append(&node, "x").await, "cx");
    assert_eq!(append(node.acting_as(&ci), "x").await, "x");
    node.administer(&["distrust", "--scope=fork", "now"]);
    assert_eq!(append(node.acting_as(&fork), "g").await, "g");
}

#[tokio::test]
async fn only_hermetic_runs_of_a_trusted_scope_reach_main() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let [ci, fork, colleague] = ["ci", "fork", "colleague"].map(|name| node.new_token(name));
    let with_network = |value: &str| {
        let property = reapi::platform::Property { name: "network".into(), value: value.into() };
        reapi::Action {
            platform: Some(reapi::Platform { properties: vec![property] }),
            ..Default::default()
        }
    };
    for (token, network, on_main) in [
        (&fork, "off", Code::NotFound),
        (&colleague, "on", Code::NotFound),
        (&colleague, "off", Code::Ok),
    ] {
        let request =
            node.acting_as(token).upload(&Files::new(), "true", with_network(network)).await;
        assert!(!node.response(request.clone()).await.unwrap().cached_result);
        assert!(node.response(request.clone()).await.unwrap().cached_result);
        assert_eq!(
            node.acting_as(&ci).read_result("", request.action_digest.unwrap()).await,
            on_main,
            "{network}"
        );
    }
    let request = node.acting_as(&fork).upload(&Files::new(), "true", with_network("on")).await;
    let refusal = node.response(request).await.unwrap_err();
    assert!(refusal.message().starts_with("token:fork lacks the permission network"), "{refusal}");
}

#[tokio::test]
async fn assets_stay_in_their_scope_and_leave_with_their_writer() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    let [ci, colleague] = ["ci", "colleague"].map(|name| node.new_token(name));
    for (token, uri) in [(&ci, "urn:main"), (&colleague, "urn:pull")] {
        let push = PushBlobRequest {
            uris: vec![uri.into()],
            blob_digest: Some(action("")),
            ..Default::default()
        };
        PushClient::new(node.channel())
            .push_blob(node.acting_as(token).signed(push))
            .await
            .unwrap();
    }
    let found = async |node: &Node| {
        let mut found = Vec::new();
        for uri in ["urn:main", "urn:pull"] {
            let fetch = FetchBlobRequest { uris: vec![uri.into()], ..Default::default() };
            let answer = FetchClient::new(node.channel()).fetch_blob(node.signed(fetch)).await;
            found.extend(answer.ok().filter(|it| it.get_ref().blob_digest.is_some()).map(|_| uri));
        }
        found
    };
    assert_eq!(found(node.acting_as(&ci)).await, ["urn:main"]);
    assert_eq!(found(node.acting_as(&colleague)).await, ["urn:main", "urn:pull"]);
    node.administer(&["distrust", "--identity=token:ci", "now"]);
    assert_eq!(found(&node).await, ["urn:pull"]);
}

#[tokio::test]
async fn a_run_that_was_denied_the_network_is_a_hit_only_for_those_without_the_right() {
    bbb_testing::needs!(Sandbox);
    let sharing =
        "[[rule]]\ntoken = 'sharing'\nrights = ['execute']\nscope = 'colleagues'\nshare = true";
    let policy = PolicyFile::new(&format!("{POLICY}{sharing}"));
    let mut node = Node::start(&[&policy.flags[0], &policy.flags[1], "--sandbox_network"]).await;
    let online = node.new_token("colleague");
    for name in ["dev/one", "fork", "sharing"] {
        let offline = node.new_token(name);
        let script = format!("echo {name}");
        let request =
            node.acting_as(&offline).upload(&Files::new(), &script, Default::default()).await;
        let first = node.response(request.clone()).await.unwrap();
        assert!(first.message.contains("lacks the permission network"), "{first:?}");
        assert_eq!(node.read_result("", request.action_digest.clone().unwrap()).await, Code::Ok);
        let second = node.acting_as(&online).response(request).await.unwrap();
        assert_eq!((second.cached_result, &*second.message), (false, ""), "{name}");
    }
}
