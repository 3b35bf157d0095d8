//! Every node names an external worker that has a problem. The suite `bad_workers` has Bazel and a
//! full disk.

use std::{fs, process::Command};

use futures::future::join_all;

use super::{super::ADMIN, POLICY, PolicyFile, Running, WAITING, Worker, asking_for, worker_of};
use crate::rig::until;

#[tokio::test]
async fn bad_workers_fail_no_action_and_any_node_names_them() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let [_scheduler, dialled, mut node] = policy.cluster("--worker_slots=0").await;
    node.acting_as(ADMIN).await_text("/status.json", "\"members\": 3").await;
    let [good, new] = ["worker/good", "worker/new"].map(|name| node.new_token(name));
    let _good = Worker::start(dialled.address(), &good, &[]).await;
    let twin = Worker::spawn(dialled.address(), &good, &[]);
    let image = "--default_image=docker://registry.invalid/new";
    let _new = Worker::start(dialled.address(), &new, &[image]).await;

    let run = async |number| node.respond_to(&format!("echo {number}"), Default::default()).await;
    for response in join_all((0..12).map(run)).await {
        assert_eq!((worker_of(&response), &*response.message), ("w@worker/good", ""));
    }
    // Without a PATH, the worker finds no slirp4netns.
    node.respond_to("true", asking_for("dockerNetwork", "bridge")).await;
    for text in [
        "a bridge network are refused on w@worker/good",
        "w@worker/new: --default_image is docker://registry.invalid/new, but its node has none",
        "More than one worker is called w@worker/good",
    ] {
        node.await_text("/status", text).await;
    }
    assert!(twin.log().contains("another worker is attached as w@worker/good"), "{}", twin.log());
    node.await_text("/nodes", "Default image differs").await;
    node.await_text("/metrics", "bbb_worker_findings{kind=\"duplicate_worker\"} 1").await;
    assert_eq!(node.get("/healthz").await.1.trim(), "ok");
}

#[tokio::test]
async fn an_expiring_token_is_announced_and_its_renewal_interrupts_no_action() {
    bbb_testing::needs!(Sandbox);
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node_without_slots().await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    fs::write(&file, node.administer(&["token", "create", "worker/one", "--expires_in=5m"]))
        .unwrap();
    let login = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .env_clear()
        .env("XDG_CONFIG_HOME", folder.path())
        .args(["login", &format!("--server=grpc://{}", node.address())])
        .arg(format!("--token_file={}", file.display()))
        .output();
    assert!(login.as_ref().unwrap().status.success(), "{login:?}");
    let worker = Worker::spawn_in(folder, node.address(), "", &[]);
    assert!(until(|| worker.log().contains("its token expires within")).await, "{}", worker.log());
    let mut running = Running::start(node.acting_as(ADMIN), WAITING, Default::default()).await;
    assert_eq!(running.stdout(&node).await.line().await, "begun\n");
    node.await_text("/status", "will soon expire on w@worker/one").await;

    fs::write(&file, node.administer(&["token", "create", "worker/one", "--expires_in=1d"]))
        .unwrap();
    node.await_text("/status.json", "\"ok\": true").await;
    worker.signal_action("go");
    assert_eq!(running.response().await.message, "");
    assert_eq!(worker.log().matches("Attached to the cluster").count(), 1);
}
