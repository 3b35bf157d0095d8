//! `--sandbox_cache`: who shares its folders, and when they are emptied.

use std::fs;

use bbb_reapi::proto::reapi;

use crate::{
    properties::{action, stdout},
    rig::{Files, Node, User, files, until, with_compiler},
};

pub(crate) const FLAG: &str = "--sandbox_cache=/tmp/kept";

/// Adds `word` to a file in the cache, and returns all its words.
pub(crate) async fn append(node: &Node, word: &str) -> String {
    stdout(node, "", &format!("printf {word} >>/tmp/kept/words; cat /tmp/kept/words")).await
}

fn folders(node: &Node) -> usize {
    let names = fs::read_dir(node.actions()).unwrap().map(|it| it.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("cache-")).count()
}

#[tokio::test]
async fn keeps_files_until_results_are_distrusted_or_the_node_restarts() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[FLAG]).await;
    assert_eq!([append(&node, "a").await, append(&node, "b").await], ["a", "ab"]);
    assert_eq!(node.send("PUT", "/distrust", "now").await.0, 200);
    assert_eq!([append(&node, "c").await, append(&node, "d").await], ["c", "cd"]);
    let node = node.restart(&[FLAG]).await;
    assert_eq!(append(&node, "e").await, "e");
    assert!(until(|| folders(&node) == 1).await);
}

#[tokio::test]
async fn a_program_there_runs_in_a_later_action_of_an_unprivileged_node() {
    bbb_testing::needs!(Nobody, Sandbox);
    let node = Node::start_as(User::Nobody, &[FLAG, "--sandbox_cache=/var/cache/tool"]).await;
    stdout(&node, "", "cp /bin/echo /var/cache/tool; touch /tmp/other").await;
    assert_eq!(
        stdout(&node, "execroot-path=/src", "/var/cache/tool/echo ran; find /tmp").await,
        "ran\n/tmp\n/tmp/kept\n"
    );
    let response = node.response(action(&node, "execroot-path=/tmp/kept/a", "true").await).await;
    assert!(response.unwrap().status.unwrap().message.contains("mounts a folder at /tmp/kept"));
}

#[tokio::test]
async fn is_evicted_whole_for_newer_blobs() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[FLAG, "--cache_size=16MiB"]).await;
    stdout(&node, "", "head -c 6M /dev/zero >/tmp/kept/large; printf a >/tmp/kept/words").await;
    let evicting = async {
        for number in (0..).take_while(|_| folders(&node) > 0) {
            let content = format!("{number:8}").repeat(1 << 17);
            node.upload(&files([("new", &content)]), "true", reapi::Action::default()).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_mins(1), evicting).await.unwrap();
    assert_eq!(append(&node, "b").await, "b");
}

#[tokio::test]
async fn cannot_outgrow_the_store() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[FLAG, "--cache_size=16MiB"]).await;
    stdout(&node, "", "head -c 9M /dev/zero >/tmp/kept/large").await;
    assert!(until(|| folders(&node) == 0).await, "it has over half of the store");
    let script = "for name in a b c; do head -c 9M /dev/zero >/tmp/kept/$name; done; sleep 600";
    let request = node.upload(&Files::new(), script, reapi::Action::default()).await;
    let status = node.response(request).await.unwrap().status.unwrap();
    assert!(status.message.contains("--sandbox_cache have outgrown"), "{status:?}");
    assert!(until(|| folders(&node) == 0).await);
}

#[tokio::test]
async fn a_result_that_could_depend_on_it_is_not_reused() {
    bbb_testing::needs!(Sandbox, Fuse);
    let node = Node::start(&[FLAG, "--reuse=on"]).await;
    let script = "cat read >>/tmp/kept/words; cat /tmp/kept/words";
    for (unread, expected) in [("1", "a"), ("2", "aa")] {
        assert_eq!(
            node.run(&files([("read", "a"), ("unread", unread)]), script).await.stdout,
            expected
        );
    }
}

#[tokio::test]
async fn a_recheck_has_an_empty_folder_and_its_failure_is_reported() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[FLAG, "--recheck_every=1", "--loglevel=bbb_worker=debug"]).await;
    append(&node, "a").await;
    for script in ["cp /tmp/kept/words rig.out", "ls /tmp/kept >rig.out"] {
        let request = action(&node, "", script).await;
        node.execute(request.clone()).await;
        assert!(node.execute(request).await.is_cached);
        assert!(
            until(|| node.log().matches("Task finished").count() > 2).await,
            "the first recheck has run"
        );
    }
    // Rechecks run one at a time, and one that has failed lists no paths.
    let rows = node
        .await_text("/data.json?q=SELECT+verdict,paths+FROM+rechecks+ORDER+BY+ts", "rig.out")
        .await;
    let rows: serde_json::Value = serde_json::from_str(&rows).unwrap();
    assert_eq!(
        rows["answer"]["rows"],
        serde_json::json!([["inconclusive", ""], ["suspect_writer", "rig.out"]])
    );
    node.await_text("/", "fails without its files").await;
}

#[tokio::test]
async fn an_edit_of_equal_length_changes_the_second_wherever_files_outlive_an_action() {
    bbb_testing::needs!(Sandbox);
    for flag in [FLAG, "--sandbox=none"] {
        let node = Node::start(&[flag]).await;
        for (is_compiler, others) in [(false, 0), (false, 50), (true, 0), (true, 50)] {
            let mut seconds = Vec::new();
            for limit in ["10", "99", "10"] {
                let mut tree = with_compiler(files([("data/limit", limit)]), is_compiler);
                tree.extend((0..others).map(|it| (format!("sdk/{it}"), Default::default())));
                // A failure is not cached.
                seconds.push(node.run(&tree, "stat -c %Y data/limit data; false").await.stdout);
            }
            let changed = seconds[0].lines().zip(seconds[1].lines()).filter(|(a, b)| a != b);
            assert_eq!(
                (changed.count(), &seconds[0]),
                (2, &seconds[2]),
                "{flag} {is_compiler} {others}"
            );
        }
    }
}

#[tokio::test]
async fn make_regenerates_no_input() {
    bbb_testing::needs!(Sandbox, Program("make"));
    let node = Node::start(&[FLAG]).await;
    for rule in ["a: b\n\tfalse", "b: a\n\tfalse"] {
        let done = node.run(&files([("Makefile", rule), ("a", "1"), ("b", "2")]), "make").await;
        assert_eq!((done.code, &*done.stderr), (0, ""));
    }
}

#[tokio::test]
async fn times_follow_the_command_unless_it_names_a_precompiled_header() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[FLAG]).await;
    let time = async |words| {
        node.run(&files([("a.h", "")]), &format!("stat -c %Y a.h # {words}")).await.stdout
    };
    assert_ne!(time("-O1").await, time("-O2").await);
    assert_eq!(time("-o a.pch").await, time("-include-pch a.pch").await);
}
