//! The manual's rules for pull requests, appended to the policy of `init`.

use bbb_access::DEFAULT_RULES;

use super::{super::ADMIN, PolicyFile, Running, Worker, asking_for, worker_of};
use crate::rig::Node;

fn rules_of_the_manual() -> &'static str {
    let page = include_str!("../../../../../../docs/how-to/external-workers.md");
    page.split("```").find(|block| block.contains("pool = ")).unwrap().trim_start_matches("toml")
}

#[tokio::test]
async fn pull_requests_wake_their_own_pool_and_stay_in_it() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(&[DEFAULT_RULES, rules_of_the_manual()].concat());
    let mut node = policy.node().await;
    let [fork, trusted, untrusted] =
        ["fork/1", "worker/gpu", "untrusted-worker/2"].map(|name| node.new_token(name));
    let _trusted = Worker::start(node.address(), &trusted, &["--platform=Pool=gpu"]).await;
    let waiting = Running::start(node.acting_as(&fork), "true", Default::default()).await;
    node.acting_as(ADMIN).await_text("/api/v1/scale?pool=untrusted", "\"desired_slots\":1").await;
    assert!(node.get("/api/v1/scale").await.1.contains("\"desired_slots\":0"));
    // This refusal comes after the time at which the first action would have got one.
    let escaped = node.acting_as(&fork).respond_to("true", asking_for("Pool", "gpu")).await;
    assert!(escaped.status.unwrap().message.starts_with("no worker offers"));

    let _untrusted = Worker::start(node.address(), &untrusted, &[]).await;
    assert_eq!(worker_of(&waiting.response().await), "w@untrusted-worker/2");
    assert!(!node.acting_as(ADMIN).get("/api/v1/scale").await.1.contains("untrusted"));
    let crossed = node.respond_to("true", asking_for("worker-name", "w@untrusted-worker/2")).await;
    assert!(crossed.status.unwrap().message.starts_with("no worker offers"));
    assert!(!node.get("/status.json").await.1.contains("rule_shadowed"));

    policy.write(&[DEFAULT_RULES, &rules_of_the_manual().replace("fork/", "pr/")].concat());
    node.await_text("/status", "CRITICAL: A restriction in the policy has no effect").await;
}

#[tokio::test]
async fn a_recheck_reaches_a_worker_with_a_restricted_rule() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new("rule = [{ token = 'w', rights = 'work', scopes = '' }]");
    let flags = [&policy.flags[0], &policy.flags[1], "--recheck_every=1", "--worker_slots=0"];
    let mut node = Node::start(&flags).await;
    let _worker = Worker::start(node.address(), &node.new_token("w"), &[]).await;
    node.acting_as(ADMIN).respond_to("true", Default::default()).await;
    assert!(node.respond_to("true", Default::default()).await.cached_result);
    node.await_text("/metrics", "bbb_rechecks_total{verdict=\"confirmed\"} 1").await;
}
