//! Tools that compare the times of inputs give the answers of a local build, however a node stages
//! them.

use bbb_reapi::proto::reapi;

use crate::rig::{Files, Node, TEST, files, with_compiler};

const COMPARE: &str =
    r#"python3 -c 'import filecmp; print(filecmp.cmp("src/api", "bazel-out/bin/api"))'"#;
const SYNC: &str = "rsync -a src/ merged; rsync -a bazel-out/bin/ merged; cat merged/api";
const COUNT_TIMES: &str =
    "for it in src bazel-out; do find $it -printf '%T@\\n' | uniq | wc -l; done
    test bazel-out/bin/api -nt src/api";
const LIST: &str = "find . -printf '%p %T@\\n' | sort";

/// Has a package in `folder` that is large enough to move from one action to the next.
fn tree(generated: &str, folder: &str) -> Files {
    let mut tree =
        files([("src/api", "1.4.2"), ("src/link -> api", ""), ("bazel-out/bin/api", generated)]);
    for number in 0..50 {
        tree.extend(files([(&format!("{folder}/package/{number}"), &number.to_string())]));
    }
    tree
}

async fn stdout(node: &Node, tree: &Files, script: &str) -> String {
    let mut request = node.upload(tree, script, Default::default()).await;
    request.skip_cache_lookup = true;
    let seen = node.execute(request).await;
    assert_eq!(seen.code, 0, "{script}: {seen:?}");
    seen.stdout
}

/// Returns all times that tests and scripts have seen.
async fn check(flags: &[&str]) -> String {
    let node = Node::start(flags).await;
    let mut times = String::new();
    for (generated, folder, is_equal) in [
        ("1.4.3", "src", "False\n"),
        ("1.4.2", "bazel-out", "True\n"),
        ("1.4.4", "src/a", "False\n"),
    ] {
        let tree = &tree(generated, folder);
        assert_eq!(stdout(&node, tree, COUNT_TIMES).await, "1\n1\n", "{flags:?}");
        for kind in [TEST, ""] {
            times += &stdout(&node, tree, &format!("{kind}{LIST}")).await;
            assert_eq!(
                stdout(&node, tree, &format!("{kind}{COMPARE}")).await,
                is_equal,
                "{flags:?}"
            );
            assert_eq!(stdout(&node, tree, &format!("{kind}{SYNC}")).await, generated, "{flags:?}");
        }
    }
    times
}

#[tokio::test]
async fn a_stale_file_of_equal_length_is_noticed() {
    bbb_testing::needs!(Sandbox, Program("rsync"));
    check(&[]).await;
    assert_eq!(check(&["--sandbox=none"]).await, check(&["--sandbox_cache=/tmp/kept"]).await);
}

#[tokio::test]
async fn recording_changes_no_time() {
    bbb_testing::needs!(Sandbox, Fuse, Program("rsync"));
    assert_eq!(check(&["--reuse=on"]).await, check(&[]).await);
}

#[tokio::test]
async fn a_test_can_ask_for_the_times_of_a_script() {
    bbb_testing::needs!(Sandbox);
    let tree = tree("1.4.3", "src");
    for flags in [&[][..], &["--sandbox_cache=/tmp/kept"]] {
        let node = Node::start(flags).await;
        for (value, is_uniform) in [("uniform", true), ("auto", false)] {
            let property =
                reapi::platform::Property { name: "input-times".into(), value: value.into() };
            let platform = Some(reapi::Platform { properties: vec![property] });
            let action = reapi::Action { platform, ..Default::default() };
            let request = node.upload(&tree, &format!("{TEST}{COUNT_TIMES}"), action).await;
            let seen = node.execute(request).await;
            assert_eq!((seen.code, &*seen.stdout) == (0, "1\n1\n"), is_uniform, "{seen:?}");
        }
    }
}

#[tokio::test]
async fn a_script_that_compiles_sees_the_times_of_a_compiler() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[]).await;
    let time = async |line: &str, is_compiler| {
        let tree = with_compiler(tree("1.4.3", "src"), is_compiler);
        stdout(&node, &tree, &format!("stat -c %Y bazel-out/bin/api # {line}")).await
    };
    assert_eq!(time("", true).await, "946684800\n");
    assert_eq!(time("/usr/bin/clang-19 -include-pch api.pch", false).await, "946684800\n");
    assert_eq!(time("./wrapper -Ibazel-out/bin/_virtual_includes/a", false).await, "946684800\n");
    assert_eq!(time("rsync sound.pcm", false).await, "946771200\n");
}
