//! A worker on a file system that is full.
//!
//! Each test mounts a small tmpfs and runs an ignored `child_*` test on it, in a child process.
//! `Outcome::Failed` is a fault of the worker, which the scheduler retries; `Outcome::Decided` is a
//! result for the client.

use std::{fs, io, path::Path, process::Command};

use bbb_reapi::proto::reapi;
use bbb_sandbox::Mode;
use bbb_scheduler::{Outcome, Task};
use bbb_worker::{Executor as _, TaskReporter};
use prost::Message as _;

use crate::rig::{Done, Rig, Tree, command, until};

/// Tells the child of the test where its file system is.
const CHILD_DIR: &str = "BBB_WORKER_FULL_TEST_DIR";

/// Fills the file system.
pub(crate) fn fill(path: &Path) {
    let mut file = fs::File::options().create(true).append(true).open(path).unwrap();
    for piece in [1 << 16, 4096, 1] {
        while io::Write::write_all(&mut file, &vec![1; piece]).is_ok() {}
    }
}

async fn outcome(rig: &Rig, action: bbb_digest::Digest) -> Outcome {
    rig.local.execute(rig.task(action), TaskReporter::to(|_| {})).await
}

/// Runs an action again when it is given back, as the scheduler does.
async fn with_retries(rig: &Rig, action: bbb_digest::Digest) -> Done {
    for attempt in 1..4 {
        let task = Task { attempt, ..rig.task(action) };
        if let Outcome::Decided(bytes) = rig.local.execute(task, TaskReporter::to(|_| {})).await {
            return Done { response: reapi::ExecuteResponse::decode(bytes).unwrap(), action };
        }
        rig.wait_until_clean().await;
    }
    rig.execute(rig.task(action)).await
}

fn is_worker_fault(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(_))
}

/// A child process that runs on a file system of 24 MiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by a_full_disk_leaves_actions_to_other_workers"]
async fn child_on_a_small_file_system() {
    let dir = std::env::var_os(CHILD_DIR).unwrap();
    let foreign = Path::new(&dir).join("foreign");
    let rig = Rig::new(Mode::Namespaces).await;
    let action = async |script: &str, outputs: &[&str]| {
        let tree = Tree::default().file("input", &vec![7; 300_000]);
        rig.action(tree, &command(script, outputs), |_| {}).await
    };
    // The command fills the disk, cleans up and exits with 0.
    let script = "head -c 100M /dev/zero > out; sleep 0.5; rm out";
    let filling = action(script, &["out"]).await;
    let filled = outcome(&rig, filling).await;
    assert!(is_worker_fault(&filled), "{filled:?}");
    rig.wait_until_clean().await;
    // The kernel frees an unmounted layer's files later. A write before that would evict the inputs
    // below.
    until(|| rustix::fs::statvfs(Path::new(&dir)).is_ok_and(|fs| fs.f_bfree > fs.f_blocks / 2))
        .await;
    let good = action("cat input > out", &["out"]).await;
    let bad = action("exit 3", &[]).await;
    fill(&foreign);
    for action in [good, bad, filling] {
        let Outcome::Failed(reason) = outcome(&rig, action).await else { panic!("it ran") };
        for part in ["disk full: ", dir.to_str().unwrap(), " free, ", "move --cache_dir"] {
            assert!(reason.contains(part), "{reason}");
        }
    }
    assert_eq!(rig.disk.health().name(), "full");
    fs::remove_file(&foreign).unwrap();
    assert_eq!(rig.disk.health().name(), "ok");
    for (action, code) in [(good, 0), (bad, 3)] {
        let done = rig.execute(rig.task(action)).await;
        assert_eq!(done.result().exit_code, code);
    }
    println!("all went well");
}

/// A child process that runs on a file system of 64 MiB and 5000 inodes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by only_the_action_that_fills_a_small_disk_is_killed"]
async fn child_beside_those_who_fill_it() {
    assert!(std::env::var_os(CHILD_DIR).is_some());
    let rig = Rig::new(Mode::Namespaces).await;
    let beside = async |script: &str| {
        let filler = rig.action(Tree::default(), &command(script, &[]), |_| {}).await;
        let good = "for i in 1 2 3 4; do sleep 0.2; echo $i >>out; done";
        let good = rig.action(Tree::default(), &command(good, &["out"]), |_| {}).await;
        let has_filled = std::cell::Cell::new(false);
        let filling = async {
            let filled = outcome(&rig, filler).await;
            has_filled.set(true);
            filled
        };
        let beside = async { (with_retries(&rig, good).await, has_filled.get()) };
        let (filled, (good, has_ended_last)) = tokio::join!(filling, beside);
        assert_eq!((good.code(), good.result().exit_code), (0, 0), "{}", good.error());
        assert_eq!(good.result().output_files[0].digest.as_ref().unwrap().size_bytes, 8);
        // A filler that still runs makes the store evict the result.
        assert!(!has_ended_last || rig.is_cached(&good).await);
        rig.wait_until_clean().await;
        filled
    };
    // The action used at most half of the limit, so it may succeed on a larger disk.
    for to in ["out", "/tmp/out"] {
        let script = format!("while sleep 0.01; do head -c 1M /dev/zero >>{to}; done");
        match beside(&script).await {
            Outcome::Failed(message) => {
                assert!(message.contains("the action wrote "), "{message}");
                assert!(message.contains("and the worker's disk was full"), "{message}");
            }
            decided => panic!("{decided:?}"),
        }
    }
    // Using over half of all inodes is the action's own failure.
    let script = "perl -e 'for (1..1e7) { open F, qq(>/tmp/$_) or sleep 1; select undef, undef, undef, 1e-4 }'";
    match beside(script).await {
        Outcome::Decided(bytes) => {
            let response = reapi::ExecuteResponse::decode(bytes).unwrap();
            let message = &response.message;
            assert_eq!(response.result.unwrap().exit_code, 137, "{message}");
            assert!(
                message.starts_with("killed for writing too much: the action wrote "),
                "{message}"
            );
        }
        Outcome::Failed(message) => panic!("{message}"),
    }
    println!("all went well");
}

#[tokio::test]
#[ignore = "run by the_cache_is_evicted_for_actions_when_the_disk_is_full"]
async fn child_with_a_large_cache() {
    let dir = std::env::var_os(CHILD_DIR).unwrap();
    let rig = Rig::new(Mode::Namespaces).await;
    for number in 0..100 {
        rig.put(vec![number; 1 << 20]).await;
    }
    let small = rig.action(Tree::default(), &command("echo ran", &[]), |_| {}).await;
    let large = command("head -c 36M /dev/zero >file; wc -c <file", &[]);
    let large = rig.action(Tree::default(), &large, |_| {}).await;
    fill(&Path::new(&dir).join("foreign"));
    assert_eq!(rig.stdout(&rig.execute(rig.task(small)).await).await, "ran\n");
    assert!(rig.disk.stats().blobs > 60, "most of the cache stays");
    // 36 MiB.
    assert_eq!(rig.stdout(&with_retries(&rig, large).await).await, "37748736\n");
    println!("all went well");
}

#[test]
fn the_cache_is_evicted_for_actions_when_the_disk_is_full() {
    run_on_small("full::child_with_a_large_cache", "size=128m");
}

#[test]
fn a_full_disk_leaves_actions_to_other_workers() {
    run_on_small("full::child_on_a_small_file_system", "size=24m");
}

#[test]
fn only_the_action_that_fills_a_small_disk_is_killed() {
    run_on_small("full::child_beside_those_who_fill_it", "size=64m,nr_inodes=5000");
}

/// Runs a test on a file system that only it sees.
fn run_on_small(child: &str, options: &str) {
    bbb_testing::needs!(Sandbox);
    let dir = tempfile::tempdir().unwrap();
    let small = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-ec"]);
        command.arg(format!("mount -t tmpfs -o {options} tmpfs \"$0\"; {script}")).arg(dir.path());
        command
    };
    // Run as non-root: as root, the sandbox needs UIDs that this namespace does not map.
    let not_root = "exec unshare --user --map-user=1000 --map-group=1000";
    let test = format!("--exact {child} --ignored --nocapture");
    let child = small(&format!("chmod 777 \"$0\"; {not_root} \"$1\" {test}"))
        .arg(std::env::current_exe().unwrap())
        .env(CHILD_DIR, dir.path())
        .env("TMPDIR", dir.path())
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&child.stdout);
    let err = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success() && out.contains("all went well"), "{out}\n{err}");
}
