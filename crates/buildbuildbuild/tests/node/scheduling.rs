//! What the scheduler learns from real workers, and what the pages say of it.

use bbb_reapi::proto::reapi::{self, execution_client::ExecutionClient};
use futures::future::join_all;

use crate::{
    properties::action,
    rig::{Files, Node, files, until},
};

/// Commands inherit this limit, and so know that they are on the bad worker.
const MARK: &str = "98765";

async fn bad_worker(bucket: &std::path::Path, member: &Node) -> Node {
    let line = ["prlimit", &format!("--cpu={MARK}"), env!("CARGO_BIN_EXE_buildbuildbuild")];
    let flags = [
        &format!("--bucket=file://{}", bucket.display()),
        "--bind_host=127.0.0.1",
        "--advertise_host=127.0.0.1",
        "--bind_port=0",
        "--node_name=bad",
        "--drain_timeout=1s",
        &member.join_flag(),
    ];
    Node::start_by(&line, tempfile::tempdir().unwrap(), &flags).await
}

#[tokio::test]
async fn the_next_scheduling_node_knows_what_an_action_took() {
    // A stopping node waits only briefly for the bucket, and a busy disk can take longer to sync.
    let bucket = tempfile::tempdir_in("/dev/shm").unwrap();
    let script = "echo >rig.out";
    let mut first = Node::start_member(bucket.path(), &[]).await;
    first.run(&Files::new(), script).await;
    first.terminate();
    assert!(bucket.path().join("scheduler/v1/estimates.pb").exists(), "{}", first.log());

    let second = Node::start_member(bucket.path(), &[]).await;
    // It reads the estimates while it already serves. A run that fails teaches it nothing.
    let failing =
        second.upload(&Files::new(), &format!("{script}; false"), Default::default()).await;
    let digest = failing.action_digest.as_ref().unwrap();
    let page = format!("/a/sha256/{}/{}", digest.hash, digest.size_bytes);
    let is_estimated = async {
        while !second.get(&page).await.1.contains("from its earlier runs") {
            second.execute(failing.clone()).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_mins(1), is_estimated).await.unwrap();
}

#[tokio::test]
async fn a_worker_that_fails_everything_is_taken_out_and_named() {
    bbb_testing::needs!(Sandbox);
    // A probe has about 2 s to store its result, and a busy disk can take longer to sync.
    let bucket = tempfile::tempdir_in("/dev/shm").unwrap();
    let good = Node::start_member(bucket.path(), &[]).await;
    let run = async |number| {
        good.run(&Files::new(), &format!("test $(ulimit -t) != {MARK} # {number}")).await.code
    };
    assert_eq!(run(0).await, 0);
    let _bad = bad_worker(bucket.path(), &good).await;
    good.await_text("/api/v1/scale", r#""slots":2"#).await;
    // A worker's first action may wait for the watch of its tools, while the other takes them all.
    let properties =
        vec![reapi::platform::Property { name: "worker-name".into(), value: "bad".into() }];
    let first =
        reapi::Action { platform: Some(reapi::Platform { properties }), ..Default::default() };
    good.execute(good.upload(&Files::new(), "true", first).await).await;

    let codes = join_all((1..40).map(run)).await;
    assert_eq!(codes.iter().filter(|code| **code != 0).count(), 2);
    let cause = "actions that failed on it passed on other workers";
    good.await_text("/", &format!("The worker bad is taken out: {cause}")).await;
    good.await_text("/healthz", "worker out").await;
}

#[tokio::test]
async fn a_run_that_a_drain_stopped_is_named_to_the_client_and_shown_with_its_output() {
    let bucket = tempfile::tempdir().unwrap();
    let front = Node::start_member(bucket.path(), &["--worker_slots=0"]).await;
    let mut bad = bad_worker(bucket.path(), &front).await;
    let script =
        format!("test $(ulimit -t) != {MARK} || {{ echo stuck at $((6 * 7)); sleep 600; }}");
    let request = front.upload(&Files::new(), &script, Default::default()).await;
    let digest = request.action_digest.as_ref().unwrap();
    let page = format!("/a/sha256/{}/{}", digest.hash, digest.size_bytes);
    let (response, _good) = tokio::join!(front.response(request), async {
        front.await_text(&page, "stuck at 42").await;
        bad.terminate();
        Node::start_member(bucket.path(), &[&front.join_flag()]).await
    });
    let response = response.unwrap();
    assert_eq!(response.result.unwrap().exit_code, 0);
    assert_eq!(
        response.message,
        "a run on bad had not ended, and was discarded: its worker was drained"
    );
    let runs = front.await_text(&format!("{page}/runs"), "Discarded run on bad").await;
    assert!(runs.contains("stuck at 42"), "{runs}");
    front.await_text(&page, "1 discarded run").await;
}

#[tokio::test]
async fn a_new_worker_loads_what_its_pool_uses_and_its_zone_counts_the_bytes() {
    bbb_testing::needs!(Sandbox);
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &["--zone=a"]).await;
    let tool = "x".repeat(3 << 20);
    for source in ["one", "two"] {
        let inputs = files([("tools/compiler", &tool), ("source", source)]);
        assert_eq!(first.run(&inputs, "true").await.code, 0);
    }
    let flags = ["--zone=b", "--node_name=new", &first.join_flag()];
    let mut new = Node::start_member(bucket.path(), &flags).await;
    let loaded = || new.log().lines().find(|it| it.contains("Loaded inputs")).map(str::to_owned);
    assert!(until(|| loaded().is_some()).await, "{}", new.log());
    assert!(loaded().unwrap().contains("bytes=314"), "{:?}", loaded());

    let page: serde_json::Value = serde_json::from_str(&new.get("/cluster").await.1).unwrap();
    let crossed = page["peers"]["other_zone_bytes"].as_u64().unwrap();
    assert!((1..1 << 20).contains(&crossed), "the tool comes from the bucket: {crossed}");

    // A node records its last period when it stops.
    new.terminate();
    first.await_text("/cost", "Between zones").await;
    let cost: serde_json::Value = serde_json::from_str(&first.get("/cost.json").await.1).unwrap();
    assert!((crossed..1 << 20).contains(&cost["other_zone_bytes"].as_u64().unwrap()), "{cost}");
}

#[tokio::test]
async fn actions_that_wait_for_an_image_count_as_queued_and_delay_no_other() {
    // It accepts connections, and never answers.
    let registry = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let host = registry.local_addr().unwrap();
    let allowed = format!("--allowed_images={host}");
    let bucket = tempfile::tempdir().unwrap();
    let scheduler = Node::start_member(bucket.path(), &["--worker_slots=0", &allowed]).await;
    let worker = Node::start_member(bucket.path(), &[&scheduler.join_flag(), &allowed]).await;
    scheduler.await_text("/api/v1/scale", "\"slots\":1").await;
    let mut streams = Vec::new();
    for number in 0..5 {
        let image = format!("container-image=docker://{host}/tools");
        let request = action(&scheduler, &image, &format!("echo {number}")).await;
        streams.push(ExecutionClient::new(scheduler.channel()).execute(request).await.unwrap());
    }
    assert_eq!(scheduler.run(&Files::new(), "echo other").await.stdout, "other\n");
    worker.await_text("/api/v1/scale", "\"queued\":5,\"running\":0").await;
    scheduler.await_text("/metrics", "bbb_queue_actions{pool=\"\"} 5\n").await;
    let page = worker.await_text("/metrics", "bbb_slots{pool=\"\",state=\"busy\"} 0\n").await;
    assert!(page.contains("bbb_image_uses_total{result=\"failed\"} 0\n"), "{page}");
}
