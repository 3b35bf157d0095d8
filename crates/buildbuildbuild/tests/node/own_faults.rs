//! An action that is itself the cause of its end gets an answer that Bazel does not retry, and no
//! other action does.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use bbb_reapi::{proto::reapi, to_duration};
use tonic::Code;

use self::Machine::{Ordinary, SmallDisk, SmallMemory, WithoutSandbox};
use crate::rig::{Files, Node, TEST, until};

/// The codes of Bazel's `RemoteRetrier` for executions. Its `ExecuteRetrier` adds statuses with
/// certain details, and DEADLINE_EXCEEDED within a response is a timeout.
const RETRIED: [Code; 8] = [
    Code::Aborted,
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::Internal,
    Code::NotFound,
    Code::ResourceExhausted,
    Code::Unavailable,
    Code::Unknown,
];
const RETRIED_DETAILS: [&str; 2] = ["RetryInfo", "PreconditionFailure"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Machine {
    Ordinary,
    WithoutSandbox,
    /// Its disk is smaller than its `--cache_size`.
    SmallDisk,
    SmallMemory,
}

const LEAK: &str = "exec dd if=/dev/zero of=/dev/null bs=900M count=1";
const IGNORED_LEAK: &str = "dd if=/dev/zero of=/dev/null bs=900M count=1; true";

/// The machine, the script of a test, its platform property, and words of the cause and the remedy.
#[rustfmt::skip]
const FAULTS: &[(Machine, &str, &str, &str, &str)] = &[
    (Ordinary, "sleep 1000", "", "longer than its timeout", "raise its timeout"),
    (Ordinary, "yes", "", "printed more than", "print less"),
    (Ordinary, "head -c 40M /dev/zero >rig.out", "", "writing too much", "raise --cache_size"),
    (Ordinary, "head -c 80M /dev/zero >/tmp/kept/a; tail -f /dev/null", "", "--sandbox_cache", "raise it"),
    (Ordinary, r"mkdir -p rig.out/$(printf '\377')", "", "not UTF-8", "rename it"),
    (Ordinary, "mkdir -p rig.out/$(seq -s / 600)", "", "nested deeper", "archive"),
    (Ordinary, ": repeated inputs", "", "repeat files", "--cache_size; raise it"),
    (Ordinary, ": many inputs", "", "tree needs more", "raise --memory"),
    (Ordinary, "true", "memory=much", "is not accepted", "2GiB"),
    (Ordinary, "true", "InputRootAbsolutePath=/usr/new", "cannot be at /usr/new", "read-only"),
    (WithoutSandbox, "true", "network=off", "network", "--sandbox=namespaces"),
    (WithoutSandbox, "true", "InputRootAbsolutePath=/a", "InputRoot", "--sandbox=namespaces"),
    // At full speed from the start, they could be stopped before they have half of so small a disk.
    (SmallDisk, "for n in $(seq 24); do fallocate -l 5M $n; sleep 0.05; done; cat /dev/zero >file; true", "", "disk was full", "larger disks"),
    (SmallDisk, "for n in $(seq 30); do fallocate -l 5M $n; sleep 0.05; done; yes", "", "disk was full", "larger disks"),
    (SmallMemory, "true", "memory=1024", "limit of 1024 bytes", "1024MiB"),
    (SmallMemory, "true", "max-mem=4096", "limit of 4096 bytes", "max-mem"),
    (SmallMemory, LEAK, "memory=16MiB", "memory limit killed", "property memory"),
    (SmallMemory, LEAK, "", "ran out of memory", "property memory"),
    (SmallMemory, LEAK, "network=on", "ran out of memory", "property memory"),
    (SmallMemory, IGNORED_LEAK, "", "ran out of memory", "property memory"),
    (SmallMemory, IGNORED_LEAK, "network=on", "ran out of memory", "property memory"),
];

fn inputs(script: &str) -> Files {
    let (count, content) = match script {
        ": repeated inputs" => (16, vec![0; 5 << 20]),
        ": many inputs" => (24_000, Vec::new()),
        _ => (0, Vec::new()),
    };
    (0..count).map(|number| (format!("{number:0200}"), (content.clone(), false))).collect()
}

async fn upload(node: &Node, script: &str, property: &str) -> reapi::ExecuteRequest {
    let property = (property.split_once('='))
        .map(|(name, value)| reapi::platform::Property { name: name.into(), value: value.into() });
    let action = reapi::Action {
        platform: Some(reapi::Platform { properties: property.into_iter().collect() }),
        timeout: script.starts_with("sleep").then(|| to_duration(Duration::from_millis(100))),
        ..reapi::Action::default()
    };
    node.upload(&inputs(script), &format!("{TEST}{script}"), action).await
}

async fn assert_uncached(node: &Node, request: reapi::ExecuteRequest) {
    let lookup = reapi::GetActionResultRequest {
        action_digest: request.action_digest,
        ..Default::default()
    };
    let mut cache = reapi::action_cache_client::ActionCacheClient::new(node.channel());
    assert_eq!(cache.get_action_result(lookup).await.unwrap_err().code(), Code::NotFound);
}

/// Returns all that the client is told.
async fn final_failure(node: &Node, script: &str, property: &str) -> String {
    let request = upload(node, script, property).await;
    let (code, answer) = match node.response(request.clone()).await {
        Err(status) => (status.code(), format!("{status:?}")),
        Ok(reapi::ExecuteResponse { status, result, message, .. }) => {
            let status = status.unwrap_or_default();
            assert!(status.code != 0 || result.unwrap().exit_code != 0, "{script}: {message}");
            let code = Some(Code::from(status.code)).filter(|it| *it != Code::DeadlineExceeded);
            (code.unwrap_or(Code::Ok), format!("{status:?} {message}"))
        }
    };
    assert!(!RETRIED.contains(&code), "{script}: {answer}");
    assert!(!RETRIED_DETAILS.iter().any(|it| answer.contains(it)), "{script}: {answer}");
    assert_uncached(node, request).await;
    answer
}

async fn check(machine: Machine, mut node: Node) {
    for (_, script, property, cause, remedy) in FAULTS.iter().filter(|row| row.0 == machine) {
        let answer = final_failure(&node, script, property).await;
        assert!(answer.contains(cause) && answer.contains(remedy), "{script} {property}: {answer}");
        // Until the action's files are deleted, the full disk would lose the next upload.
        let disk = format!("/proc/{}/root{}", node.id(), node.actions().display());
        let has_room =
            || rustix::fs::statvfs(&disk).is_ok_and(|it| it.f_bfree > it.f_blocks / 10 * 9);
        assert!(machine != SmallDisk || until(has_room).await);
    }
    let passed = node.run(&Files::new(), TEST).await;
    assert_eq!((passed.code, &*passed.message), (0, ""));
    // The worker logs this for exactly the outcomes after which it backs off.
    assert!(!node.log().contains("fault on this worker"), "{}", node.log());
    node.terminate();
}

/// Starts a node after `script`, whose `$0` is the node's folder.
async fn start_after(script: &str) -> Node {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap().to_owned();
    let script = format!(r#"{script}; exec "$@""#);
    let binary = env!("CARGO_BIN_EXE_buildbuildbuild");
    let line = ["unshare", "--mount", "sh", "-ec", &script, &path, binary];
    Node::start_by(&line, folder, &["--memory=128MiB", "--cache_size=1GiB"]).await
}

#[tokio::test]
async fn on_an_ordinary_worker() {
    bbb_testing::needs!(Sandbox);
    let flags = ["--cache_size=64MiB", "--memory=64MiB", "--sandbox_cache=/tmp/kept"];
    check(Ordinary, Node::start(&flags).await).await;
}

#[tokio::test]
async fn a_circumstance_is_recorded_but_given_as_no_cause() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[]).await;
    let answer = final_failure(&node, "exit 42", "recycle-runner=true").await;
    assert!(!answer.contains("network") && !answer.contains("recycle"), "{answer}");
    let rows = "/data.json?q=SELECT+exit_code,message,circumstances+FROM+actions";
    let rows = node.await_text(rows, "[42,").await;
    let row = r#"[42,"","ran without the network\nignored platform properties: recycle-runner"]"#;
    assert!(rows.contains(row), "{rows}");
}

#[tokio::test]
async fn without_a_sandbox() {
    check(WithoutSandbox, Node::start(&["--sandbox=none"]).await).await;
}

#[tokio::test]
async fn on_a_small_disk() {
    bbb_testing::needs!(Root, Sandbox);
    let mount = r#"mkdir "$0/store"; mount -t tmpfs -o size=200m tmpfs "$0/store""#;
    check(SmallDisk, start_after(mount).await).await;
}

#[tokio::test]
async fn actions_that_fill_the_only_store_together_all_pass() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&["--cache_size=200MiB", "--worker_slots=3"]).await;
    let mut requests = Vec::new();
    for number in 0..3 {
        let script = format!(
            "for n in $(seq 16); do head -c 5M /dev/zero >>big; sleep 0.1; done; sleep 2; wc -c <big # {number}"
        );
        requests.push(upload(&node, &script, "network=on").await);
    }
    let all = futures::future::join_all(requests.into_iter().map(|it| node.execute(it))).await;
    assert!(all.iter().all(|it| (it.code, &*it.stdout) == (0, "83886080\n")), "{all:?}");
    assert!(all.iter().any(|it| it.message.contains("no more space")), "{all:?}");
}

#[tokio::test]
async fn with_little_memory() {
    bbb_testing::needs!(Root, Sandbox);
    let Some((cgroup, enter)) = small_machine("300M") else {
        return bbb_testing::skip(bbb_testing::NO_CGROUP_V1);
    };
    check(SmallMemory, start_after(&enter).await).await;
    assert!(until(|| fs::remove_dir(&cgroup).is_ok()).await);
}

#[tokio::test]
async fn another_program_that_takes_the_memory_fails_no_command() {
    bbb_testing::needs!(Root, Sandbox);
    let Some((cgroup, enter)) = small_machine("1G") else {
        return bbb_testing::skip(bbb_testing::NO_CGROUP_V1);
    };
    let mut node = start_after(&enter).await;
    // Each holds its buffer until its output is read. The kernel prefers actions as victims.
    let mut others = [(); 4].map(|()| {
        let hold = format!("{enter}; exec dd if=/dev/zero bs=180M count=1");
        let mut other =
            Command::new("sh").args(["-c", &hold]).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(other.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        other
    });
    let sound = "dd if=/dev/zero of=/dev/null bs=350M count=1";

    let request = upload(&node, &format!("{sound}; true"), "network=on").await;
    let passed = node.execute(request.clone()).await;
    assert!(passed.code == 0 && passed.message.starts_with("not cached"), "{passed:?}");
    assert_uncached(&node, request).await;

    let request = upload(&node, &format!("{sound} || exit 1"), "network=on").await;
    let status = node.response(request).await.unwrap().status.unwrap();
    assert!(RETRIED.contains(&Code::from(status.code)), "{status:?}");
    assert_eq!(status.message.matches("ran out of memory").count(), 4, "{status:?}");
    node.await_text("/status.json", "worker_failing").await;

    for other in &mut others {
        other.kill().and_then(|()| other.wait()).unwrap();
    }
    node.terminate();
    assert!(until(|| fs::remove_dir(&cgroup).is_ok()).await);
}

/// A cgroup with this much memory, and a line by which a shell enters it.
fn small_machine(limit: &str) -> Option<(PathBuf, String)> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    let (_, own) = membership.lines().find_map(|line| line.split_once(":memory:"))?;
    let cgroup = tempfile::tempdir_in(format!("/sys/fs/cgroup/memory{own}")).ok()?.keep();
    fs::write(cgroup.join("memory.limit_in_bytes"), limit).unwrap();
    fs::write(cgroup.join("memory.swappiness"), "0").unwrap();
    let enter = format!("echo $$ >'{}/cgroup.procs'", cgroup.display());
    Some((cgroup, enter))
}
