//! The startup summary's lines about actions, for each kind of sandbox.

use crate::rig::{Node, User, files};

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// The four summary lines about actions.
fn action_lines(node: &Node) -> [&str; 4] {
    ["actions run ", "limits ", "inputs are ", "actions work in "].map(|begin| node.line(begin))
}

#[tokio::test]
async fn reports_detected_namespaces() {
    bbb_testing::needs!(Sandbox);
    for flag in ["--sandbox=auto", "--sandbox=namespaces"] {
        let node = Node::start(&[flag]).await;
        let [sandbox_line, limits, inputs, folders] = action_lines(&node);
        // A node that is root runs actions under a fixed host UID. Inside the sandbox their UID is
        // always 1000.
        let actor = match user() {
            0 => "as an unprivileged user (1879049192)".to_owned(),
            user => format!("as the node's own user ({user})"),
        };
        let line = "actions run in namespaces with a system call filter, ";
        assert_eq!(sandbox_line, format!("{line}{actor}"));
        assert!(
            limits.contains("cgroup v") || limits.contains("(cgroups are unavailable)"),
            "{limits}"
        );
        assert!(limits.ends_with("; no network unless an action sets network=on"), "{limits}");
        assert!(inputs.starts_with("inputs are overlays") && !inputs.contains("; no "), "{inputs}");
        assert_eq!(folders, format!("actions work in {}", node.actions().display()));
        let done = node
            .run(&files([("in", "input\n")]), "cat in; id -u; cat /proc/net/dev | grep -c :")
            .await;
        // The only network interface is loopback.
        assert_eq!((done.code, &*done.stdout), (0, "input\n1000\n1\n"), "{done:?}");
    }
}

#[tokio::test]
async fn reports_the_consequences_of_no_sandbox() {
    let node = Node::start(&["--sandbox=none"]).await;
    let [sandbox_line, limits, inputs, _] = action_lines(&node);
    let actor = match user() {
        0 => "root".to_owned(),
        user => format!("the node's own user ({user})"),
    };
    let line = format!(
        "actions run without a sandbox (--sandbox=none), as {actor}, with the same access as the node"
    );
    assert_eq!(sandbox_line, line);
    assert!(limits.ends_with("; all actions can use the host network"), "{limits}");
    assert!(inputs.starts_with("inputs are copies"), "{inputs}");
    assert!(inputs.contains("; no overlays: mounting them requires namespaces"), "{inputs}");
    let done = node.run(&files([("in", "input\n")]), "cat in; id -u").await;
    assert_eq!(done.stdout, format!("input\n{}\n", user()));
}

#[tokio::test]
async fn a_user_without_privileges_is_named() {
    bbb_testing::needs!(Nobody, Sandbox);
    let node = Node::start_as(User::Nobody, &[]).await;
    let [sandbox_line, limits, inputs, _] = action_lines(&node);
    assert!(
        sandbox_line.ends_with("system call filter, as the node's own user (65534)"),
        "{sandbox_line}"
    );
    let without_groups = "limits processes per action, memory and processors not at all (";
    assert!(limits.starts_with(without_groups), "{limits}");
    assert!(inputs.starts_with("inputs are overlays"), "{inputs}");
    let done = node.run(&files([("in", "input\n")]), "cat in; id -u").await;
    assert_eq!(done.stdout, "input\n1000\n");
}

#[tokio::test]
async fn where_namespaces_are_forbidden_auto_says_why_there_are_none() {
    bbb_testing::needs!(Root, Sandbox);
    // A user namespace that forbids nested ones.
    let forbid = "echo 0 >/proc/sys/user/max_user_namespaces && exec \"$0\" \"$@\"";
    let line = [
        "unshare",
        "--user",
        "--map-root-user",
        "sh",
        "-ec",
        forbid,
        env!("CARGO_BIN_EXE_buildbuildbuild"),
    ];
    let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &["--sandbox=auto"]).await;
    let [sandbox_line, _, inputs, _] = action_lines(&node);
    let begin = "actions run without a sandbox, as root, with the same access as the node; namespaces do not work here: ";
    assert!(sandbox_line.starts_with(begin), "{sandbox_line}");
    assert!(sandbox_line.len() > begin.len() + 10, "{sandbox_line}");
    assert!(inputs.starts_with("inputs are copies; no overlays: "), "{inputs}");
    let done = node.run(&files([("in", "input\n")]), "cat in").await;
    assert_eq!(done.stdout, "input\n");
}

#[tokio::test]
async fn on_a_file_system_without_overlays_as_in_a_container_inputs_are_copies() {
    bbb_testing::needs!(Root, Sandbox);
    let node =
        start_on("mkdir a b c; mount -t overlay -o lowerdir=a,upperdir=b,workdir=c overlay store")
            .await;
    let [_, _, inputs, _] = action_lines(&node);
    assert!(inputs.starts_with("inputs are copies"), "{inputs}");
    assert!(
        inputs.contains("; no overlays: cannot mount the overlay of the exec root: "),
        "{inputs}"
    );
    let inputs = files([("in", "input\n"), ("dir/a", "a\n"), ("dir/b", "b\n")]);
    let harm = "chmod -R u+w .; echo harm >>in; mv dir d; ln in link; echo harm >>link; exec 4<>d/a; rm d/a; echo harm >&4; cat in d/b";
    let done = node.run(&inputs, harm).await;
    assert_eq!((&*done.stdout, &*done.stderr), ("input\nharm\nharm\nb\n", ""), "{done:?}");
    let done = node.run(&inputs, "cat in dir/a dir/b; stat -c %a in").await;
    assert_eq!((done.code, &*done.stdout), (0, "input\na\nb\n644\n"), "{done:?}");
}

/// ramfs can be an overlay's upper layer, but lacks extended attributes, whiteouts on rename, and
/// id-mapped mounts.
#[tokio::test]
async fn overlays_that_mount_but_cannot_change_inputs_are_not_used() {
    bbb_testing::needs!(Root, Sandbox);
    let node = start_on("mount -t ramfs ramfs store").await;
    let [sandbox_line, _, inputs, _] = action_lines(&node);
    assert!(
        sandbox_line.contains(", as root without capabilities; actions run as the host's root"),
        "{sandbox_line}"
    );
    assert!(inputs.starts_with("inputs are copies; no overlays: "), "{inputs}");
}

/// Starts a node in a mount namespace in which the shell command `mount` has mounted `store`.
async fn start_on(mount: &str) -> Node {
    let script = format!("cd \"$STORE\"; mkdir store; {mount}; exec \"$0\" \"$@\"");
    let folder = tempfile::tempdir().unwrap();
    let store = format!("STORE={}", folder.path().display());
    let binary = env!("CARGO_BIN_EXE_buildbuildbuild");
    let line = ["env", &store, "unshare", "--mount", "sh", "-ec", &script, binary];
    Node::start_by(&line, folder, &["--sandbox=namespaces"]).await
}

#[tokio::test]
async fn reflects_the_sandbox_flags() {
    bbb_testing::needs!(Sandbox);
    let node = Node::start(&[
        "--sandbox_network",
        "--sandbox_folder=/var/log",
        "--no_cleanup_execroot=fail",
    ])
    .await;
    let [_, limits, _, folders] = action_lines(&node);
    assert!(
        limits.ends_with("; all actions can use the host network (--sandbox_network)"),
        "{limits}"
    );
    let at = node.actions().display().to_string();
    let line = format!(
        "actions work in {at}; exec roots of failed actions are kept in {at}/kept; they see /var/log too"
    );
    assert_eq!(folders, line);
}
