//! Each cause of a cache miss, made on a real node and named by `why`.

use std::process::Command;

use bbb_reapi::proto::protobuf;
use serde_json::{Value, json};

use super::client::{BuildStep, assert_rows, command, page_when};
use crate::rig::Node;

type Edit = fn(&mut BuildStep);

/// Each case: the target's name, an edit before the first build, an edit before the second, the
/// reason that `why` must give for the second build's miss, and a part of its answer.
const CASES: [(&str, Edit, Edit, &str, &str); 15] = [
    (
        "header",
        |_| (),
        |step| step.file("a/b/c/d/deep.h", "one\n2\n"),
        "input",
        "a/b/c/d/deep.h changed\n  @ line 1\n    one\n  - two\n  + 2\n",
    ),
    ("added", |_| (), |step| step.file("x/y/new.h", ""), "input", "The input x/y/new.h was added."),
    (
        "removed",
        |_| (),
        |step| drop(step.files.remove("main.c")),
        "input",
        "The input main.c was removed.",
    ),
    (
        "mode",
        |_| (),
        |step| step.files.get_mut("main.c").unwrap().1 = true,
        "input",
        "main.c became executable",
    ),
    ("flag", |_| (), |step| step.command.arguments.push("-O2".into()), "command", "  + -O2\n"),
    (
        "timeout",
        |_| (),
        |step| step.action.timeout = Some(protobuf::Duration { seconds: 600, nanos: 0 }),
        "command",
        "+ timeout=600s",
    ),
    ("salt", |_| (), |step| step.action.salt = vec![1], "command", "Only the salt"),
    ("secret", |_| (), |step| step.env("TOKEN", "planted-secret"), "env", "+ TOKEN=<redacted>"),
    (
        "platform",
        |_| (),
        |step| step.require("OSFamily", "Linux"),
        "platform",
        "The platform property OSFamily was added.",
    ),
    (
        "config",
        |step| configure(step, "dbg"),
        |step| configure(step, "opt"),
        "config",
        "wrote bazel-out/dbg/bin/out.",
    ),
    (
        "new",
        |_| (),
        |step| *step = BuildStep::new("other"),
        "new",
        "No earlier action with this target",
    ),
    ("failed", |step| step.script("exit 1"), |_| (), "failed_before", "Earlier build:  first"),
    (
        "uncacheable",
        |step| step.action.do_not_cache = true,
        |_| (),
        "not_cacheable",
        "do_not_cache",
    ),
    ("skipped", |_| (), |step| step.skip_cache_lookup = true, "skipped", "asked to skip"),
    (
        "buck2",
        |step| step.metadata = Default::default(),
        |step| step.file("main.c", "\x1b[2J"),
        "input",
        "+ \\u{1b}[2J",
    ),
];

fn configure(step: &mut BuildStep, configuration: &str) {
    let output = format!("bazel-out/{configuration}/bin/out");
    step.script(&format!("echo >{output}"));
    step.command.output_paths = vec![output];
}

/// Checks the page's reason and the command's answer for the one run of the step's build.
async fn assert_why(node: &Node, step: &BuildStep, reason: &str, proof: &str) {
    let build = &step.metadata.tool_invocation_id;
    let report =
        page_when(node, "/why", build, |report| report["explained"][0]["run"]["shape"].is_number())
            .await;
    assert_eq!(report["explained"][0]["run"]["miss_reason"], reason, "{report}");
    assert!(!report.to_string().contains("planted-secret"));
    let answer = String::from_utf8(command(node, &["why", &step.id()]).stdout).unwrap();
    assert!(
        answer.contains(&format!("({reason}: 1)")) && answer.contains(proof),
        "{build}: {answer}"
    );
}

#[tokio::test]
async fn names_each_change_between_two_builds() {
    let node = Node::start(&[]).await;
    let mut steps = Vec::new();
    for (name, prepare, change, ..) in CASES {
        let mut step = BuildStep::new(name);
        prepare(&mut step);
        step.build(&node).await;
        change(&mut step);
        let step = step.in_build(&format!("build-{name}"));
        step.build(&node).await;
        steps.push(step);
    }
    for (step, (.., reason, proof)) in steps.iter().zip(CASES) {
        assert_why(&node, step, reason, proof).await;
    }
    let against = format!("--against={}", BuildStep::new("header").id());
    let digest = steps[0].id().to_uppercase();
    for arguments in [
        &["//:header"][..],
        &["build-header"],
        &["BUILD-head"],
        &["http://node/i/build-header/actions"],
        &[&digest],
        &[&digest, &against],
    ] {
        let answer = command(&node, &[&["why"], arguments].concat());
        assert!(
            String::from_utf8_lossy(&answer.stdout).contains("deep.h changed."),
            "{arguments:?}: {answer:?}"
        );
    }
    let link = format!("http://{}/i/build-header/log", node.address());
    let mut report = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
    let report = report.args(["report", &link, "--wait=0s"]).output().unwrap();
    let report = String::from_utf8(report.stdout).unwrap();
    assert!(report.contains("- 1 action ran because `a/b/c/d/deep.h` changed."), "{report}");
    for (cause, total) in [("a/b/c/d/deep.h", 1), ("main.c", 0)] {
        let (_, list) =
            node.get(&format!("/i/build-header/actions.json?cause=file+changed+{cause}")).await;
        assert!(list.contains(&format!(r#""total":{total},"items""#)), "{list}");
    }
    let unknown = command(&node, &["why", "//:unknown"]);
    assert!(
        String::from_utf8_lossy(&unknown.stderr).contains("No actions are recorded for //:unknown")
    );
}

#[tokio::test]
async fn compares_with_actions_from_before_a_restart() {
    let mut node = Node::start(&[]).await;
    let mut steps = ["hit", "unseen", "local"].map(BuildStep::new);
    for step in &steps {
        step.build(&node).await;
    }
    node.terminate();
    let node = node.restart(&[]).await;
    assert!(steps[0].is_cached(&node).await && steps[2].is_cached(&node).await);
    for (number, step) in steps.iter_mut().enumerate() {
        *step = step.in_build(&format!("build-{number}"));
        step.env("TZ", "UTC");
    }
    steps[0].build(&node).await;
    steps[1].build(&node).await;
    steps[2].build_locally(&node, b"output").await;
    for step in &steps {
        assert_why(&node, step, "env", "+ TZ=UTC").await;
    }
    // The node's first guess for the action that it had not seen is corrected in the stored rows
    // too.
    let sql = "select first_reason, reason, causes from misses where invocation = 'build-1'";
    assert_rows(&node, sql, json!([["new", "env", "variable added TZ"]])).await;
    let page =
        node.await_text("/cache.json", "Differences in the variable TZ cost 3 cache hits").await;
    let page: Value = serde_json::from_str(&page).unwrap();
    let (_, builds) = node
        .get(&page["conclusions"][1]["url"].as_str().unwrap().replace("/data", "/data.json"))
        .await;
    assert_eq!(builds.matches("\"build-").count(), 3, "{builds}");
}

#[tokio::test]
async fn every_node_compares_with_what_another_node_has_built() {
    let bucket = tempfile::tempdir().unwrap();
    let first = Node::start_member(bucket.path(), &[]).await;
    let step = BuildStep::new("shared");
    step.build_locally(&first, b"output").await;
    page_when(&first, "/why", "first", |report| report["misses"] == 1).await;
    let second = Node::start_member(bucket.path(), &[&first.join_flag()]).await;
    let mut step = step.in_build("second");
    step.env("TZ", "UTC");
    step.build_locally(&second, b"output").await;
    for node in [&second, &first] {
        assert_why(node, &step, "env", "Earlier build:  first").await;
    }
}

#[tokio::test]
async fn names_a_lost_output_and_an_evicted_result() {
    const MIB: usize = 1 << 20;
    let mut node = Node::start(&["--cache_size=16MiB"]).await;
    let step = BuildStep::new("out");
    let output = vec![b'o'; 100_000];
    step.build_locally(&node, &output).await;
    let lost = step.upload(&node, output.clone()).await;
    // Deletes the output's file behind the node's back. The download then makes the node notice the
    // loss.
    let name = format!("*{}*", &lost.hash[8..]);
    Command::new("find")
        .arg(node.actions().parent().unwrap())
        .args(["-name", &name, "-delete"])
        .status()
        .unwrap();
    assert!(step.download(&node, lost).await.is_empty());
    let step = step.in_build("second");
    step.build_locally(&node, &output).await;
    assert_why(&node, &step, "incomplete", "outputs is gone").await;

    let read = step.upload(&node, vec![b'r'; 3 * MIB]).await;
    step.download(&node, read.clone()).await;
    let unread = step.upload(&node, vec![b'u'; 3 * MIB]).await;
    // 18 MiB of further blobs evict all older entries from the cache of 16 MiB.
    for byte in 0..9 {
        step.upload(&node, vec![byte; 2 * MIB]).await;
    }
    let step = step.in_build("third");
    step.build_locally(&node, &output).await;
    assert_why(&node, &step, "evicted", "Earlier build:  second").await;

    node.terminate();
    let node = node.restart(&[]).await;
    let sql = format!(
        "select digest, never_read from evictions where digest != '' and bytes = {} order by 2",
        3 * MIB
    );
    assert_rows(&node, &sql, json!([[read.hash[..16], 0], [unread.hash[..16], 1]])).await;
}
