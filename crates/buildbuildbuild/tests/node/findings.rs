//! A *finding* is a problem that a node has detected. It appears in `/healthz`, `status`, the first
//! page, the metrics and `doctor`. Only a fault of the node's own disk takes the node out of
//! service (503 from `/healthz`).

use std::{
    fs,
    io::Write as _,
    net::{TcpListener, TcpStream},
    process::Command,
};

use bbb_reapi::proto::reapi;
use serde_json::Value;

use crate::{
    isolation::command_after,
    rig::{Files, Node},
    servers::http_server,
};

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");

/// The exit code and the output of `status --check`.
pub(crate) fn check(node: &Node, flags: &[&str]) -> (Option<i32>, String) {
    let line = ["status", "--check", "--server", node.address()];
    let output = Command::new(BINARY).args(line).args(flags).output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

fn doctor(node: &Node) -> String {
    let folder = tempfile::tempdir().unwrap();
    let port = format!("--port={}", node.address().rsplit(':').next().unwrap());
    let line = ["doctor", "--listen=127.0.0.1", &port];
    let output = Command::new(BINARY).args(line).env_clear().env("HOME", folder.path()).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

/// Waits for a critical finding, and checks that every view has it with its remedy.
async fn expect_everywhere(node: &Node, kind: &str, healthz_code: u16, remedy: &str) {
    let state = kind.replace('_', " ");
    node.await_text("/healthz", &state).await;
    assert_eq!(node.get("/healthz").await.0, healthz_code);
    assert_eq!(node.get("/healthz?strict").await.0, 503);
    let (code, text) = check(node, &[]);
    assert!(code == Some(1) && text.contains("CRITICAL: ") && text.contains(remedy), "{text}");
    let (code, json) = check(node, &["--json"]);
    let json: Value = serde_json::from_str(&json).unwrap();
    assert!(
        code == Some(1) && json["ok"] == false && json["findings"][0]["kind"] == kind,
        "{json}"
    );
    let page: Value = serde_json::from_str(&node.get("/index.json").await.1).unwrap();
    assert_eq!(page["attention"][0]["kind"], kind);
    assert!(node.get("/").await.1.contains(remedy));
    let metrics = node.get("/metrics").await.1;
    for line in [
        format!("bbb_finding{{kind=\"{kind}\",severity=\"critical\"}} 1"),
        format!("bbb_health{{state=\"{state}\"}} 1"),
    ] {
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
    let report = doctor(node);
    assert!(report.contains("ERROR   health ") && report.contains(remedy), "{report}");
    assert!(node.log().lines().any(|line| line.contains("WARN") && line.contains(kind)));
}

#[tokio::test]
async fn a_missing_sandbox_is_a_finding_unless_it_was_asked_for() {
    bbb_testing::needs!(Sandbox);
    // The mount also masks a part of /proc, for which the kernel refuses the sandbox.
    let like_ubuntu = "mount -t tmpfs none /proc/sys/kernel
        echo 1 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
    let used_up = "echo 1 >/proc/sys/user/max_user_namespaces";
    for (setup, remedy, other_remedy) in [
        (used_up, "user.max_user_namespaces", "AppArmor"),
        ("mount --bind /dev/null /proc/uptime", "systempaths=unconfined", "max_user_namespaces"),
        (like_ubuntu, "/buildbuildbuild\" flags=(unconfined)", "max_user_namespaces"),
    ] {
        let node = Node::start_by(&command_after(setup), tempfile::tempdir().unwrap(), &[]).await;
        let (code, status) = check(&node, &[]);
        assert_eq!(code, Some(1), "{status}");
        for text in [&status, &doctor(&node), node.line("actions run ")] {
            assert!(text.contains("without a sandbox") && text.contains(remedy), "{text}");
            assert!(!text.contains(other_remedy), "{text}");
        }
        let (code, health) = node.get("/healthz").await;
        assert!(code == 200 && health.starts_with("no sandbox"), "{code} {health}");
        assert!(
            node.log().lines().any(|line| line.contains("WARN") && line.contains("no_sandbox"))
        );
    }
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start_by(&command_after(used_up), folder, &["--sandbox=none"]).await;
    assert_eq!(check(&node, &[]).0, Some(0), "{}", node.log());
}

/// Starts a member without slots. The rig's `--worker_slots` is dropped from its command line.
async fn start_cache(bucket: &std::path::Path, flags: &[&str]) -> Node {
    let script = r#"for word; do shift; [ "$word" = --worker_slots=1 ] || set -- "$@" "$word"; done; exec "$0" "$@""#;
    let bucket = format!("--bucket={}", bucket.display());
    let common = [&bucket, "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    let line = ["sh", "-c", script, BINARY];
    Node::start_by(&line, tempfile::tempdir().unwrap(), &[&common, flags].concat()).await
}

#[tokio::test]
async fn a_cluster_without_workers_is_ok_until_an_action_fails_and_all_nodes_stay_in_service() {
    let bucket = tempfile::tempdir().unwrap();
    let accepting = start_cache(bucket.path(), &[]).await;
    let other = start_cache(bucket.path(), &[&accepting.join_flag()]).await;
    accepting.await_text("/metrics", "bbb_members 2").await;
    assert_eq!(check(&accepting, &[]).0, Some(0));
    assert_eq!(check(&accepting, &["--json"]).0, Some(0));

    let request = accepting.upload(&Files::new(), "true", reapi::Action::default()).await;
    // FAILED_PRECONDITION
    assert_eq!(accepting.response(request).await.unwrap().status.unwrap().code, 9);
    expect_everywhere(&other, "no_worker", 200, "--worker_slots above 0").await;
    assert_eq!(accepting.get("/healthz").await, (200, "no worker\n".into()));

    let _worker = Node::start_member(bucket.path(), &[&accepting.join_flag()]).await;
    for node in [&accepting, &other] {
        node.await_text("/healthz", "ok").await;
    }
}

#[tokio::test]
async fn an_idle_node_notices_that_its_disk_is_full_and_free_again() {
    bbb_testing::needs!(Namespaces);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap().to_owned();
    // The file system exists only in the node's own mount namespace, which the test reaches through
    // /proc.
    let script = r#"echo $$ >"$0/pid"; mkdir "$0/store"; mount -t tmpfs -o size=64m tmpfs "$0/store"; exec "$@""#;
    let line = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script, &path, BINARY];
    let node = Node::start_by(&line, folder, &["--sandbox=none", "--insight_keep=0"]).await;
    assert_eq!(check(&node, &[]).0, Some(0));
    let pid = fs::read_to_string(format!("{path}/pid")).unwrap();
    let filler = format!("/proc/{}/root{path}/store/filler", pid.trim());
    fs::write(&filler, vec![1; 64 << 20]).unwrap_err();
    expect_everywhere(&node, "disk_full", 503, "Free some space").await;
    fs::remove_file(filler).unwrap();
    node.await_text("/healthz", "ok").await;
}

#[tokio::test]
async fn a_cache_that_evicts_new_blobs_is_too_small_unless_a_bucket_keeps_them() {
    let bucket = tempfile::tempdir().unwrap();
    let member = Node::start_member(bucket.path(), &["--cache_size=4MiB"]).await;
    let alone = Node::start(&["--cache_size=4MiB"]).await;
    // The node compares samples of its size, so the load goes on until it has some.
    for byte in 0_u8.. {
        let files = Files::from([("big".to_owned(), (vec![byte; 500_000], false))]);
        for node in [&member, &alone] {
            node.upload(&files, "true", reapi::Action::default()).await;
        }
        if alone.get("/healthz").await.1 != "ok\n" {
            break;
        }
        assert!(byte < u8::MAX, "{}", alone.log());
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    expect_everywhere(&alone, "cache_too_small", 200, "Raise --cache_size").await;
    assert_eq!(check(&member, &[]).0, Some(0));
}

#[tokio::test]
async fn the_first_status_of_an_idle_node_knows_that_its_bucket_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let [bucket, elsewhere] = ["bucket", "elsewhere"].map(|name| folder.path().join(name));
    let node = Node::start_member(&bucket, &[]).await;
    fs::rename(&bucket, elsewhere).unwrap();
    // For 4 s, the node's requests at its start count as proof that the bucket works. The test
    // sleeps instead of polling, because any status request would start the health checks early.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let (code, text) = check(&node, &[]);
    assert!(code == Some(1) && text.contains("The bucket fails"), "{text}");
}

#[tokio::test]
async fn actions_see_all_their_inputs_after_a_cleaner_has_deleted_from_the_cache() {
    bbb_testing::needs!(Sandbox);
    let files: Files =
        (0..500).map(|n| (format!("d{}/f{n}", n % 5), (format!("{n}\n").into(), false))).collect();
    let cleaners: [&[&str]; 4] =
        [&["-name", "f7"], &["-type", "d", "-empty"], &["-type", "f"], &[]];
    for chosen in cleaners {
        let node = Node::start(&[]).await;
        let count = async || node.run(&files, "touch leftover; cat d*/* | wc -l").await.stdout;
        // Inputs that recur become a shared tree.
        for _ in 0..4 {
            assert_eq!(count().await, "500\n");
        }
        let find = || {
            let mut find = Command::new("find");
            find.arg(node.actions().parent().unwrap()).args(["-mindepth", "1"]);
            find
        };
        // The pool watches a used folder again before it deletes the command's own files. It moves
        // the folder twice, so two searches can miss them.
        let finds_none = |_| find().args(["-name", "leftover"]).output().unwrap().stdout.is_empty();
        bbb_testing::until(|| (0..3).all(finds_none)).await;
        find().args(chosen).arg("-delete").status().unwrap();
        node.await_text("/healthz", "files deleted").await;
        assert_eq!(count().await, "500\n", "{chosen:?}");
    }
}

#[tokio::test]
async fn a_segment_that_is_never_compacted_is_a_finding_until_it_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let journal = folder.path().join("store/insight/v1/journal");
    let line = ["env", "BBB_TEST_COMPACTION_SPEEDUP=9000", BINARY];
    let node = Node::start_by(&line, folder, &["--insight_keep=3650d"]).await;
    let damaged = journal.join("1798675201000000_0000000000000001_0_2026-12-31_8_1.jsonl.zst");
    fs::create_dir_all(&journal).unwrap();
    fs::write(&damaged, "not zstd").unwrap();
    node.await_text("/healthz", "compaction behind").await;
    assert!(node.log().contains("damaged segment"), "{}", node.log());
    fs::remove_file(damaged).unwrap();
    node.await_text("/healthz", "ok").await;
}

#[tokio::test]
async fn a_node_near_its_limit_of_connections_says_so_and_stays_ready() {
    // Half as many connections are served.
    let line = ["sh", "-c", r#"ulimit -n 400 && exec "$0" "$@""#, BINARY];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &["--memory=1GiB"]).await;
    let begin_upload = |number| {
        let mut socket = TcpStream::connect(node.address().rsplit('/').next().unwrap()).unwrap();
        write!(
            socket,
            "PUT /cas/{number:064} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\nx"
        )
        .unwrap();
        socket
    };
    let mut uploads = Vec::new();
    for number in 0..170 {
        uploads.push(begin_upload(number));
        assert_eq!(node.get("/healthz").await.0, 200);
    }
    node.await_text("/index.json", "busy connections, and the limit is 200").await;
    assert_eq!(node.get("/healthz").await.0, 200);
}

#[tokio::test]
async fn a_test_of_the_webhook_gives_its_answer_and_never_its_url() {
    let hook = http_server(|head| {
        let path = head.split(' ').nth(1).unwrap();
        let status = if path == "/hunter2" { "200 OK" } else { "302 Found\r\nlocation: /hunter2" };
        (status.to_owned(), path.into())
    });
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (url, code, expected) in [
        (format!("http://{hook}/hunter2"), 0, "has accepted"),
        (format!("http://{hook}/hunter3"), 1, "has answered 302"),
        (format!("http://{closed}/hunter2"), 1, "Connection refused"),
    ] {
        let node = Node::start(&[&format!("--webhook={url}")]).await;
        let line = ["status", "--test_webhook", "--server", node.address()];
        let output = Command::new(BINARY).args(line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(expected) && !text.contains("hunter"), "{text}");
    }
    let line = ["--listen=127.0.0.1", "--print_config", "--webhook=hooks/hunter2"];
    let text = String::from_utf8(Command::new(BINARY).args(line).output().unwrap().stderr).unwrap();
    assert!(text.contains("--webhook=...: use the URL") && !text.contains("hunter"), "{text}");
}
