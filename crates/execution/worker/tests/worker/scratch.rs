//! Actions that exceed the disk limit, alongside well-behaved ones.

use bbb_digest::Digest;
use bbb_reapi::ToProto as _;
use bbb_sandbox::Mode;
use bbb_worker::{KeepExecRoots, Settings};

use crate::rig::{Done, FUNCTION, Rig, Tier, Tree, command, until};

/// The store's size limit.
const LIMIT_BYTES: u64 = 32 << 20;

/// Commands that write too much.
const FILLERS: &[(&str, &str)] = &[
    ("files", "i=0; while :; do head -c 8M /dev/zero >f$i; i=$((i+1)); done"),
    ("stdout", "while :; do head -c 8M /dev/zero; done"),
    ("stderr", "while :; do head -c 8M /dev/zero >&2; done"),
    ("unlinked", "exec 3>f; rm f; head -c 20M /dev/zero >&3; sleep 600"),
    ("a sparse output", "truncate -s 100G f0"),
    // Last: some file systems find new files slowly after many were removed.
    ("small files", "perl -e 'for (1..1e7) { open F, qq(>f$_) or sleep 1 }'"),
];

/// One rig for each sandbox.
async fn rigs() -> [Rig; 3] {
    let keep = |settings: &mut Settings| settings.keep = KeepExecRoots::Failed;
    [
        Rig::within(LIMIT_BYTES, Mode::Namespaces, keep).await,
        Rig::within(LIMIT_BYTES, Mode::None, keep).await,
        Rig::of_processes(LIMIT_BYTES, Tier::Disk, keep).await,
    ]
}

async fn action(rig: &Rig, script: &str, outputs: &[&str]) -> Digest {
    let tree = Tree::default().file("input", b"input");
    rig.action(tree, &command(script, outputs), |action| action.do_not_cache = true).await
}

/// Runs `script` alongside a well-behaved action, and checks that action and the cleanup.
async fn fills(rig: &Rig, what: &str, script: &str) -> Done {
    let before = rig.disk.stats().taken_bytes;
    let filler = action(rig, script, &["f0"]).await;
    let neighbour =
        action(rig, "for i in 1 2 3 4; do sleep 0.2; cat input; done >out", &["out"]).await;
    let (filled, beside) =
        tokio::join!(rig.execute(rig.task(filler)), rig.execute(rig.task(neighbour)));
    assert_eq!((beside.code(), beside.result().exit_code), (0, 0), "{what}: {}", beside.error());
    // Compare digests, because the blob may have been evicted.
    let expected = Digest::of(FUNCTION, b"inputinputinputinput").to_proto();
    assert_eq!(beside.result().output_files[0].digest.as_ref(), Some(&expected), "{what}");
    rig.wait_until_clean().await;
    // Allow for the actions' own blobs, stdout and stderr.
    until(|| rig.disk.stats().taken_bytes <= before + (3 << 20)).await;
    assert_eq!(rig.stdout_of(Tree::default(), "echo fine").await, "fine\n", "{what}");
    filled
}

fn assert_killed_for_writing(done: &Done, what: &str) {
    let (code, limit) = if what.starts_with("std") {
        (153, "printed more than 8 MiB")
    } else {
        (137, "its --cache_size is 32 MiB")
    };
    assert_eq!((done.code(), done.result().exit_code), (0, code), "{what}: {}", done.error());
    let message = &done.response.message;
    assert!(
        message.starts_with("killed for writing too much: ") && message.contains(limit),
        "{what}: {message}"
    );
    assert!(!message.contains("kept"), "{what}: {message}");
    assert!(done.result().output_files.is_empty(), "{what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_only_the_action_that_fills_the_disk() {
    bbb_testing::needs!(Sandbox);
    for rig in rigs().await {
        for (what, script) in FILLERS {
            let done = fills(&rig, what, script).await;
            assert_killed_for_writing(&done, what);
            assert!(!rig.is_cached(&done).await);
            let reported_bytes = done.result().stdout_digest.as_ref().unwrap().size_bytes;
            // The streams of an action that wrote too much are truncated to 1 MiB.
            assert_eq!(reported_bytes, if *what == "stdout" { 1 << 20 } else { 0 }, "{what}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_exec_roots_are_evicted_for_space() {
    bbb_testing::needs!(Sandbox);
    for rig in rigs().await {
        let fails = async |script: &str| {
            let done = rig.execute(rig.task(action(&rig, script, &[]).await)).await;
            assert_eq!(done.result().exit_code, 1, "{}", done.response.message);
            let path = done.response.message.split_once("exec root kept at ").unwrap().1;
            let path = std::path::PathBuf::from(path);
            until(|| path.exists()).await;
            path
        };
        let first = fails("head -c 12M /dev/zero >f; exit 1").await;
        assert!(rig.disk.stats().external_bytes >= 12 << 20, "it is counted");
        assert_eq!(std::fs::metadata(first.join("root/f")).unwrap().len(), 12 << 20);
        let second = fails("head -c 10M /dev/zero >f; cat input; exit 1").await;
        assert!(first.exists() && second.exists());
        // 12 + 10 + 11 MiB exceed the limit, so the oldest root is evicted.
        let third = fails("head -c 11M /dev/zero >f; exit 1").await;
        until(|| !first.exists()).await;
        assert!(second.exists() && third.exists());
        rig.wait_until_clean().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_runaway_action_leaves_the_rest_of_the_cache() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::within(LIMIT_BYTES, Mode::Namespaces, |_| {}).await;
    let cached = rig.put(vec![1; 8 << 20]).await;
    for (what, script) in [("stdout", "yes"), ("file", "head -c 30M /dev/zero >f; sleep 600")] {
        assert_killed_for_writing(&fills(&rig, what, script).await, what);
        assert_eq!(rig.stores.cas.find_missing(&[cached]).await.unwrap(), [], "{what}");
    }
    assert_eq!(
        rig.stdout_of(Tree::default(), "truncate -s 100G /tmp/disk; ulimit -f").await,
        "unlimited\n"
    );
}
