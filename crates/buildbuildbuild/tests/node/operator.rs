//! What operators and their tools learn from a node: health, status, log lines, demand, traces and
//! readiness.

use std::{fs, os::unix::net::UnixDatagram, process::Command, time::Duration};

use axum::{Router, body::Bytes, http::HeaderMap, routing::post};
use bbb_reapi::proto::reapi;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::mpsc};

use crate::rig::{Files, Node};

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");
const KEYS: [&str; 2] = [
    "--secret_key=K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei",
    "--secret_key=iE6wQu4eG1aPfH5cYdJ8sNv2TmL7qZ9WbX0Ry3K",
];

async fn json_of(node: &Node, path: &str) -> Value {
    serde_json::from_str(&node.get(path).await.1).unwrap()
}

#[tokio::test]
async fn an_idle_node_notices_that_its_bucket_is_gone_and_back() {
    let folder = tempfile::tempdir().unwrap();
    let [bucket, elsewhere] = ["bucket", "elsewhere"].map(|name| folder.path().join(name));
    let node = Node::start_member(&bucket, &[]).await;
    assert_eq!(node.get("/healthz?strict").await, (200, "ok\n".into()));
    fs::rename(&bucket, &elsewhere).unwrap();
    node.await_text("/healthz", "bucket failing").await;
    assert_eq!(node.get("/healthz").await.0, 200, "a balancer keeps the node");
    assert_eq!(node.get("/healthz?strict").await.0, 503);
    assert!(node.get("/metrics").await.1.contains("bbb_health{state=\"bucket failing\"} 1"));
    assert!(
        json_of(&node, "/cluster").await["node"]["problem"].as_str().unwrap().contains("unmounted")
    );
    fs::rename(&elsewhere, &bucket).unwrap();
    node.await_text("/healthz", "ok").await;
}

#[tokio::test]
async fn nodes_with_different_keys_both_say_so() {
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &[KEYS[0]]).await;
    let second = Node::start_member(bucket.path(), &[KEYS[1], &first.join_flag()]).await;
    for node in [&first, &second] {
        node.await_text("/healthz", "no peers").await;
        assert!(node.get("/status").await.1.contains("--secret_key"));
    }
}

#[tokio::test]
async fn members_that_left_and_members_that_died_read_differently() {
    let bucket = tempfile::tempdir().unwrap();
    let stays = Node::start_member(bucket.path(), &[]).await;
    let mut leaves =
        Node::start_member(bucket.path(), &["--node_name=leaves", &stays.join_flag()]).await;
    let dies = Node::start_member(bucket.path(), &["--node_name=dies", &stays.join_flag()]).await;
    for node in [&stays, &leaves] {
        node.await_text("/metrics", "bbb_members 3").await;
    }
    leaves.terminate();
    stays.await_text("/status", "leaves left").await;
    drop(dies);
    stays.await_text("/status", "dies was lost").await;
    let departures = json_of(&stays, "/cluster").await["departures"].take();
    assert_eq!([&departures[0]["node"], &departures[0]["how"]], ["dies", "lost"]);
    assert_eq!([&departures[1]["node"], &departures[1]["how"]], ["leaves", "left"]);
    let log = stays.log();
    let line_with = |text| log.lines().find(|line| line.contains(text)).unwrap();
    assert!(
        line_with("Member left").contains("leaves") && line_with("Member lost").contains("dies"),
        "{log}"
    );
}

#[tokio::test]
async fn each_action_gets_one_log_line_even_if_nothing_is_recorded() {
    let node = Node::start(&[
        "--log_format=json",
        "--loglevel=debug",
        "--insight_keep=0",
        "--node_name=n",
    ])
    .await;
    node.run(&Files::new(), "sleep 0.1; exit 3").await;
    let lines: Vec<Value> =
        node.log().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().all(|line| !line["target"].as_str().unwrap().starts_with("h2")));
    let ended: Vec<_> =
        lines.iter().filter(|line| line["fields"]["message"] == "Action ended").collect();
    let [line] = ended[..] else { panic!("{ended:?}") };
    let fields = &line["fields"];
    assert_eq!(
        [&line["level"], &fields["client"], &fields["outcome"], &fields["worker"]],
        ["INFO", "127.0.0.1", "failed", "n"]
    );
    assert!(fields["exit_code"] == 3 && fields["run_ms"].as_u64() >= Some(100), "{line}");
}

#[tokio::test]
async fn status_shows_health_work_speed_users_and_cache() {
    let node = Node::start(&["--node_name=n"]).await;
    let request = node.upload(&Files::new(), "sleep 0.2", reapi::Action::default()).await;
    for _ in 0..4 {
        node.execute(request.clone()).await;
    }
    node.await_text("/status", "3 of 4 actions").await;
    let files = Files::new();
    tokio::select! {
        done = node.run(&files, "sleep 1000") => panic!("{done:?}"),
        _ = node.await_text("/status", ", on n, for build ") => {}
    }
    let output =
        Command::new(BINARY).args(["status", "--server", node.address()]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    for expected in [
        "Health  n: ok\n",
        "Work    1 action on workers with 1 slot, 0 queued\n",
        "Speed   mean of 1 action in the last hour: queue ",
        "Users   an unnamed client: 1 build",
        "Cache   3 of 4 actions in the last hour were cached (75",
    ] {
        assert!(text.contains(expected), "{expected:?} in\n{text}");
    }
}

#[tokio::test]
async fn a_pool_scales_up_from_zero_and_back() {
    let bucket = tempfile::tempdir().unwrap();
    let entry = Node::start_member(bucket.path(), &[]).await;
    let property = reapi::platform::Property { name: "Pool".into(), value: "gpu".into() };
    let action = reapi::Action {
        platform: Some(reapi::Platform { properties: vec![property] }),
        do_not_cache: true,
        ..Default::default()
    };
    let request = entry.upload(&Files::new(), "echo done", action).await;
    let idle = json!({ "queued": 0, "running": 0, "slots": 0, "desired_slots": 0, "idle_workers": [], "workers": [] });
    for round in 0..2 {
        assert_eq!(json_of(&entry, "/api/v1/scale?pool=gpu").await, idle);
        let autoscaler = async {
            entry.await_text("/api/v1/scale?pool=gpu", r#""desired_slots":1"#).await;
            assert_eq!(json_of(&entry, "/api/v1/scale").await["desired_slots"], 0);
            if round == 0 {
                // Without an autoscaler the action fails after 8 s at the latest.
                entry.await_text("/metrics", "\nbuildbuildbuild_oldest_wait_seconds 9").await;
            }
            Node::start_member(bucket.path(), &["--platform=Pool=gpu", &entry.join_flag()]).await
        };
        let (done, mut worker) = tokio::join!(entry.execute(request.clone()), autoscaler);
        assert_eq!(done.stdout, "done\n");
        worker.terminate();
        entry.await_text("/api/v1/scale?pool=gpu", r#""workers":[]"#).await;
    }
}

#[tokio::test]
async fn a_stopping_node_sends_the_trace_of_its_last_action() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("--otlp_endpoint=http://{}/", listener.local_addr().unwrap());
    let (requests, mut received) = mpsc::unbounded_channel();
    let collect_request =
        async move |headers: HeaderMap, body: Bytes| requests.send((headers, body)).unwrap();
    let collector = async {
        let service =
            TowerToHyperService::new(Router::new().route("/v1/traces", post(collect_request)));
        let io = TokioIo::new(listener.accept().await.unwrap().0);
        hyper::server::conn::http1::Builder::new().serve_connection(io, service).await
    };
    let mut node = Node::start(&[&endpoint, "--otlp_header=Authorization=Bearer a"]).await;
    node.run(&Files::new(), "true").await;
    let (_, stopped) =
        tokio::join!(collector, tokio::task::spawn_blocking(move || node.terminate()));
    stopped.unwrap();
    let (headers, body) = received.try_recv().unwrap();
    assert_eq!(headers["authorization"], "Bearer a");
    let body: Value = serde_json::from_slice(&body).unwrap();
    let spans = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
    let names: Vec<_> = spans.iter().map(|span| &span["name"]).collect();
    assert_eq!(
        names,
        ["action", "queue", "fetch inputs", "run", "upload outputs", "store and return result"]
    );
}

#[tokio::test]
async fn notifies_the_service_manager_of_readiness_liveness_and_the_stop() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let next = || {
        let mut message = [0; 64];
        let len = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..len]).trim().to_owned()
    };
    let script = r#"WATCHDOG_USEC=400000 WATCHDOG_PID=$$ NOTIFY_SOCKET=$0 exec "$@""#;
    let mut node =
        Node::start_by(&["sh", "-c", script, path.to_str().unwrap(), BINARY], folder, &[]).await;
    assert_eq!([next(), next(), next()], ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]);
    std::thread::scope(|scope| {
        scope.spawn(|| node.terminate());
        assert_eq!(
            std::iter::repeat_with(next).find(|message| message != "WATCHDOG=1").unwrap(),
            "STOPPING=1"
        );
    });
}
