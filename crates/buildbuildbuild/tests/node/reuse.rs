//! `--reuse` on real nodes: when an action is answered with the result of another, and what the
//! cluster says about it.

mod lazy;
mod released;
mod soundness;

use std::sync::Arc;

use bbb_digest::InstanceName;
use bbb_disk::Disk;
use bbb_reapi::proto::reapi::{self, ExecuteRequest, action_cache_client::ActionCacheClient};
use bbb_store::{Stores, TreeCache, Trees};
use serde_json::Value;

use crate::rig::{Files, Node, files};

pub(crate) const ON: [&str; 2] = ["--reuse=on", "--recheck_every=0"];
const COPY: &str = "cat src/read >rig.out; ls listed; cat src/read";

pub(crate) fn tree(read: &str, unread: &str) -> Files {
    files([("src/read", read), ("src/unread", unread), ("listed/a", unread)])
}

/// The default instance on `disk`, for tests without a node.
fn stores_on(disk: &Arc<Disk>) -> Stores {
    let name = InstanceName::default();
    let trees = Trees::new(name.clone(), disk.cas(&name), Arc::new(TreeCache::new(64 << 20)));
    Stores {
        cas: disk.cas(&name),
        action_cache: disk.action_cache(&name),
        records: disk.records(&name),
        trees: Arc::new(trees),
    }
}

impl Node {
    /// Whether the action ran, was reused or was cached; and what it printed.
    async fn how(&self, request: ExecuteRequest) -> (&'static str, String) {
        let outcome = self.execute(request).await;
        assert_eq!(outcome.code, 0, "{outcome:?}");
        let how = match (outcome.is_cached, outcome.message.contains("was reused")) {
            (true, true) => "reused",
            (true, false) => "cached",
            (false, _) => "ran",
        };
        (how, outcome.stdout)
    }

    pub(crate) async fn build(&self, files: &Files) -> &'static str {
        let (how, stdout) = self.how(self.upload(files, COPY, Default::default()).await).await;
        assert!(stdout.as_bytes().ends_with(&files["src/read"].0), "{how}: {stdout}");
        how
    }

    async fn is_cached(&self, request: &ExecuteRequest) -> bool {
        let action_digest = request.action_digest.clone();
        let get = reapi::GetActionResultRequest { action_digest, ..Default::default() };
        ActionCacheClient::new(self.channel()).get_action_result(get).await.is_ok()
    }
}

fn digest_of(request: &ExecuteRequest) -> String {
    let digest = request.action_digest.as_ref().unwrap();
    format!("{}/{}", digest.hash, digest.size_bytes)
}

#[tokio::test]
async fn an_action_runs_again_only_if_something_that_it_read_has_changed() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    assert_eq!(node.build(&tree("1", "1")).await, "ran");
    assert_eq!(node.build(&tree("1", "2")).await, "reused");
    assert_eq!(node.build(&tree("1", "2")).await, "cached");
    assert_eq!(node.build(&tree("2", "2")).await, "ran");
    assert_eq!(node.build(&tree("1", "3")).await, "reused");
    for (added, how) in [("src/new", "reused"), ("listed/new", "ran"), ("rig.out", "ran")] {
        let mut more = tree("1", "1");
        more.extend(files([(added, "")]));
        assert_eq!(node.build(&more).await, how, "{added}");
    }
    node.await_text("/cache", "in 3 actions.").await;
}

#[tokio::test]
async fn the_client_and_the_pages_name_the_original_and_the_unread_changes() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    let original = node.upload(&tree("1", "1"), COPY, Default::default()).await;
    node.execute(original.clone()).await;
    let request = node.upload(&tree("1", "2"), COPY, Default::default()).await;
    assert!(!node.is_cached(&request).await);
    let sentence = format!(
        "The result of the action {} was reused. That run read none of the changed inputs: listed/a, src/unread.",
        digest_of(&original)
    );
    assert_eq!(node.execute(request.clone()).await.message, sentence);
    let digest = digest_of(&request);
    let why = node.await_text(&format!("/why?q={digest}"), &sentence).await;
    assert!(why.contains("1 cached, 0 not cached"), "{why}");
    let page = node.await_text(&format!("/a/sha256/{digest}"), "an earlier run was reused").await;
    assert!(page.contains(&digest_of(&original)) && page.contains("src/unread"), "{page}");
    let cache: Value =
        serde_json::from_str(&node.await_text("/cache.json", "reuse_saved").await).unwrap();
    assert_eq!([&cache["total"]["hits"], &cache["total"]["misses"]], [1, 1], "{cache}");
    assert!(node.is_cached(&request).await);
}

#[tokio::test]
async fn an_action_that_must_run_is_not_reused() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    let with = |name: &str, value: &str| {
        let properties = vec![reapi::platform::Property { name: name.into(), value: value.into() }];
        reapi::Action { platform: Some(reapi::Platform { properties }), ..Default::default() }
    };
    let uncached = reapi::Action { do_not_cache: true, ..Default::default() };
    for (action, how) in [
        (with("reuse", "auto"), "reused"),
        (with("reuse", "off"), "ran"),
        (with("staging", "plain"), "ran"),
        (with("network", "on"), "ran"),
        (uncached, "ran"),
    ] {
        node.execute(node.upload(&tree("1", "1"), COPY, action.clone()).await).await;
        let request = node.upload(&tree("1", "2"), COPY, action.clone()).await;
        assert_eq!(node.how(request).await.0, how, "{action:?}");
    }
    assert_eq!(node.build(&tree("1", "1")).await, "ran");
    let request = node.upload(&tree("1", "2"), COPY, Default::default()).await;
    assert_eq!(node.how(ExecuteRequest { skip_cache_lookup: true, ..request }).await.0, "ran");
    for unread in ["1", "2"] {
        let failed =
            node.execute(node.upload(&tree("1", unread), "false", Default::default()).await);
        assert!(!failed.await.is_cached);
    }
}

#[tokio::test]
async fn a_cutoff_covers_the_reuses_of_an_older_result() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    assert_eq!(node.build(&tree("1", "1")).await, "ran");
    let cutoff = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
    assert!(
        crate::rig::until(|| std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() >= cutoff).await
    );
    assert_eq!(node.build(&tree("1", "2")).await, "reused");
    let time = chrono::DateTime::from_timestamp_secs(cutoff as i64).unwrap().to_rfc3339();
    assert_eq!(node.send("PUT", "/distrust", &time).await.0, 200);
    assert_eq!(node.build(&tree("1", "2")).await, "ran");
}

#[tokio::test]
async fn a_node_without_the_flag_serves_no_reused_result() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    assert_eq!(
        [node.build(&tree("1", "1")).await, node.build(&tree("1", "2")).await],
        ["ran", "reused"]
    );
    let node = node.restart(&ON).await;
    assert_eq!(
        [node.build(&tree("1", "2")).await, node.build(&tree("1", "3")).await],
        ["cached", "reused"]
    );
    let node = node.restart(&[]).await;
    assert_eq!(
        [node.build(&tree("1", "1")).await, node.build(&tree("1", "2")).await],
        ["cached", "ran"]
    );
}

#[tokio::test]
async fn compare_runs_everything_and_excuses_only_what_plain_runs_show_too() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&["--reuse=compare"]).await;
    assert_eq!([node.build(&tree("1", "1")).await, node.build(&tree("1", "2")).await], ["ran"; 2]);
    node.await_text("/cache", "in 1 action, and no answer would have differed.").await;
    for unread in ["1", "2"] {
        let random = "head -c 16 /dev/urandom >rig.out";
        node.execute(node.upload(&tree("1", unread), random, Default::default()).await).await;
    }
    node.await_text(
        "/cache",
        "in 2 actions, and no answer would have differed, apart from 1 action",
    )
    .await;
}

#[tokio::test]
async fn a_listing_excuses_no_other_look_at_a_file() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    let edited = ("22", false);
    for (script, (content, is_executable), how) in [
        ("ls listed; ls listed; find listed", edited, "reused"),
        ("ls listed; cat listed/a", edited, "ran"),
        ("ls listed; stat --cached=always -c %s listed/a", edited, "ran"),
        // `rmdir` lists the directory without looking its entries up.
        ("rmdir listed; stat -c %s listed/a", edited, "ran"),
        ("rmdir listed; read line <listed/a; echo $line", edited, "ran"),
        ("rmdir listed; test -x listed/a; echo $?", ("", true), "ran"),
    ] {
        let mut inputs = tree("", "");
        node.how(node.upload(&inputs, script, Default::default()).await).await;
        inputs.insert("listed/a".into(), (content.into(), is_executable));
        assert_eq!(
            node.how(node.upload(&inputs, script, Default::default()).await).await.0,
            how,
            "{script}"
        );
    }
}

#[tokio::test]
async fn a_command_that_looks_at_all_its_sources_stops_getting_the_layer() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&ON).await;
    let mut recorded = 0;
    let mut last = String::new();
    for edit in 0..8 {
        let inputs = files([("a", &edit.to_string()), ("b", ""), ("external/jdk/unread", "")]);
        let request = node.upload(&inputs, "cat a b", Default::default()).await;
        last = digest_of(&request);
        let is_resampled = &last[1..2] == "0";
        recorded += usize::from(edit < 3 || is_resampled);
        node.execute(request).await;
    }
    assert!(recorded < 8);
    node.await_text("/metrics", &format!("{{inputs=\"whole\"}} {recorded}\n")).await;
    node.await_text(&format!("/a/sha256/{last}"), "The command looks at all its sources").await;
}

#[tokio::test]
async fn a_result_that_the_layer_has_changed_is_a_wrong_reuse_in_both_modes() {
    bbb_testing::needs!(Sandbox, Fuse);
    let check = async |mode: &str, words: &str| {
        let node = Node::start(&[mode]).await;
        for unread in ["1", "2"] {
            let script = "stat -f -c %T . >rig.out";
            node.execute(node.upload(&tree("1", unread), script, Default::default()).await).await;
        }
        node.await_text("/cache", words).await;
    };
    tokio::join!(
        check("--reuse=compare", "1 answer would have been wrong"),
        check(ON[0], "found 1 wrong result")
    );
}

/// A plain run of a small tree has no overlay, and this command tells of that without looking at an
/// input.
#[tokio::test]
async fn a_wrong_reuse_is_withdrawn_and_its_command_stopped_on_all_nodes() {
    bbb_testing::needs!(Sandbox, Fuse);
    const SCRIPT: &str = "grep -c ' /bbb-exec-root overlay ' /proc/mounts >rig.out; true";
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &["--reuse=on", "--node_name=a"]).await;
    let flags = ["--reuse=on", "--node_name=b", "--worker_slots=0", &first.join_flag()];
    let second = Node::start_member(bucket.path(), &flags).await;
    second.await_text("/", "0 of 1 slot").await;
    let how = async |node: &Node, count: usize| {
        let inputs = (0..count).map(|number| (number.to_string(), (Vec::new(), false))).collect();
        node.how(node.upload(&inputs, SCRIPT, Default::default()).await).await.0
    };
    assert_eq!([how(&first, 20).await, how(&second, 1).await], ["ran", "reused"]);
    for node in [&second, &first] {
        let page = node.await_text("/", "differed in the action").await;
        assert!(page.contains("its command is not reused any more"), "{page}");
    }
    assert_eq!([how(&first, 1).await, how(&second, 21).await], ["ran"; 2]);
    assert_eq!(how(&first, 20).await, "cached");
    first.await_text("/distrust", "A command's reused results are cache misses").await;
    second.await_text("/cache", "rechecks found 1 wrong result").await;
}

#[tokio::test]
async fn a_node_without_fuse_says_so_and_runs_its_actions() {
    bbb_testing::needs!(Sandbox, Root);
    let hide = r#"test ! -e /dev/fuse || mount --bind /dev/null /dev/fuse; exec "$0" "$@""#;
    let line = ["unshare", "--mount", "sh", "-c", hide, env!("CARGO_BIN_EXE_buildbuildbuild")];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &ON).await;
    node.line("actions run without the FUSE layer of --reuse: cannot ");
    assert_eq!([node.build(&tree("1", "1")).await, node.build(&tree("1", "2")).await], ["ran"; 2]);
    let mut doctor = std::process::Command::new(line[0]);
    let doctor = doctor.args(&line[1..]).args([
        "doctor",
        "--listen=127.0.0.1",
        "--port=0",
        "--worker_slots=1",
        ON[0],
    ]);
    let said =
        doctor.arg(format!("--cache_dir={}", node.actions().display())).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&said).contains("modprobe fuse"), "{}", said.escape_ascii());
}

#[tokio::test]
async fn recording_needs_no_privileges() {
    bbb_testing::needs!(Sandbox, Fuse, Nobody);
    // Most systems let every user open the device. This gives the node such a one.
    let open = r#"mount -t tmpfs x /dev/shm && cp -a /dev/fuse /dev/shm && chmod 666 /dev/shm/fuse &&
        mount --bind /dev/shm/fuse /dev/fuse && exec setpriv --reuid=65534 --regid=65534 --clear-groups "$0" "$@""#;
    let line = ["unshare", "--mount", "sh", "-c", open, env!("CARGO_BIN_EXE_buildbuildbuild")];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &ON).await;
    assert_eq!(
        [node.build(&tree("1", "1")).await, node.build(&tree("1", "2")).await],
        ["ran", "reused"]
    );
}
