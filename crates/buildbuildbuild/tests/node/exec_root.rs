//! The path at which the actions of a cache see their inputs.

use std::process::Command;

use crate::{
    properties::{action, stdout},
    rig::Node,
};

const MOVE: &str = "--exec_root=/bbb-exec-root";

/// The working directory of an action, and whether it came from the cache.
async fn pwd(node: &Node) -> (String, bool) {
    let done = node.execute(action(node, "", "pwd").await).await;
    (done.stdout.trim().to_owned(), done.is_cached)
}

fn output(line: &[&str]) -> String {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
    command.args(line).args(["--listen=127.0.0.1", "--port=0", "--autojoin_udp=false"]);
    let output = command.env_clear().env("HOME", home.path()).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test]
async fn a_new_cache_has_a_unique_path_whose_files_are_at_build_too() {
    bbb_testing::needs!(Sandbox);
    assert_eq!(bbb_platform::UNIQUE_EXEC_ROOT.1, bbb_sandbox::UNIQUE_MOUNT_POINT);
    let bucket = tempfile::tempdir().unwrap();
    for node in
        [Node::start(&[]).await.restart(&[]).await, Node::start_member(bucket.path(), &[]).await]
    {
        let script = "touch /build/a; mv /build/a b; find /build; tar -cP /build | tar -tP; pwd -P";
        let listed = "/build\n/build/b\n/build/\n/build/b\n";
        assert_eq!(stdout(&node, "", script).await, format!("{listed}/bbb-exec-root\n"));
        assert_eq!(
            stdout(&node, "InputRootAbsolutePath=/build", script).await,
            format!("{listed}/build\n")
        );
    }
}

#[tokio::test]
async fn a_cache_on_disk_keeps_build_until_it_is_moved_and_then_serves_no_old_result() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&["--exec_root=/build"]).await;
    let cache_dir = format!("--cache_dir={}", node.actions().parent().unwrap().display());
    assert_eq!(pwd(&node).await, ("/build".into(), false));
    let node = node.restart(&[]).await;
    assert_eq!(pwd(&node).await, ("/build".into(), true));
    assert!(output(&["doctor", &cache_dir]).contains(MOVE));

    let node = node.restart(&[MOVE]).await;
    assert_eq!(pwd(&node).await, ("/bbb-exec-root".into(), false));
    let mut node = node.restart(&[]).await;
    assert_eq!(pwd(&node).await, ("/bbb-exec-root".into(), true));
    assert!(!output(&["doctor", &cache_dir]).contains(MOVE));
    node.terminate();
    assert!(output(&[&cache_dir, "--exec_root=/build"]).contains("leave the flag out"));
}

#[tokio::test]
async fn running_nodes_follow_the_one_that_moves_their_bucket() {
    bbb_testing::needs!(Sandbox);
    let bucket = tempfile::tempdir().unwrap();
    let flag = format!("--bucket={}", bucket.path().display());
    let doctor =
        ["doctor", &flag, "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    drop(Node::start_member(bucket.path(), &["--exec_root=/build"]).await);
    let node = Node::start_member(bucket.path(), &[]).await;
    assert_eq!(pwd(&node).await, ("/build".into(), false));
    assert!(output(&doctor).contains(MOVE));

    let mover =
        Node::start_member(bucket.path(), &[&node.join_flag(), MOVE, "--worker_slots=0"]).await;
    assert!(!output(&doctor).contains(MOVE));
    let following = async {
        while pwd(&node).await.0 != "/bbb-exec-root" {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_mins(1), following).await.unwrap();
    assert_eq!(pwd(&mover).await.0, "/bbb-exec-root");
}
