//! What the cluster says about an operator's mistakes, and what stays protected despite them.

use std::{fs, process::Command};

use tonic::Code;

use super::{ADMIN, POLICY, PolicyFile, action};
use crate::rig::Node;

#[tokio::test]
async fn a_member_without_a_policy_obeys_a_distrust_and_is_a_finding_like_a_refused_file() {
    let policy = PolicyFile::new(&format!("{POLICY}[[rule]]\ntoken = 'dev/ann'\nrights = []"));
    let bucket = tempfile::tempdir().unwrap();
    let mut node = Node::start_member(bucket.path(), &[&policy.flags[0], &policy.flags[1]]).await;
    assert!(node.log().contains("line 21: this rule never applies"), "{}", node.log());
    let mut bare =
        Node::start_member(bucket.path(), &[&node.join_flag(), "--node_name=bare"]).await;
    let token = node.new_token("ci");
    assert_eq!(node.acting_as(&token).write_result(action("a")).await, Code::Ok);
    bare.await_read("a", Code::Ok).await;

    node.administer(&["token", "revoke", "ci"]);
    let (status, text) =
        node.acting_as(ADMIN).send("PUT", "/distrust/writer?identity=cj", "now").await;
    assert!(status == 400 && text.contains("Nothing was changed"), "{text}");
    for typo in ["--identity=token:cj", "--scope=frks", "--node=absent"] {
        let text = node.administer(&["distrust", typo]);
        assert!(text.contains("Warning: the name matches nothing"), "{text}");
    }
    let text = node.administer(&["distrust", "--identity=ci", "now"]);
    assert!(text.contains(r#""token:ci" wrote before"#) && !text.contains("Warning"), "{text}");
    policy.write("rights");
    bare.await_read("a", Code::NotFound).await;

    node.await_text("/status", "no --policy on bare").await;
    node.await_text("/status", "policy.toml, line 1").await;
    bare.await_text("/status.json", "policy_refused").await;
    policy.write(POLICY);
    bare.terminate();
    node.await_text("/healthz", "ok").await;
}

#[tokio::test]
async fn a_token_stays_revoked_when_a_backup_replaces_the_tokens_in_the_bucket() {
    let policy = PolicyFile::new(POLICY);
    let [bucket, backup] = ["bucket", "backup"].map(|name| policy.folder.path().join(name));
    let location = format!("--bucket={}", bucket.display());
    let flags = [
        &*policy.flags[0],
        &policy.flags[1],
        &location,
        "--bind_host=127.0.0.1",
        "--advertise_host=127.0.0.1",
        "--bind_port=0",
    ];
    let mut node = Node::start(&flags).await;
    let [kept, leaked] = ["dev/kept", "dev/leaked"].map(|name| node.new_token(name));
    let tokens = bucket.join("access");
    assert!(Command::new("cp").arg("-r").args([&tokens, &backup]).status().unwrap().success());
    node.administer(&["token", "revoke", "dev/leaked"]);
    node.terminate();
    fs::remove_dir_all(&tokens).unwrap();
    fs::rename(backup, tokens).unwrap();

    let mut node = node.restart(&flags).await;
    for (token, expected) in [(kept, Code::NotFound), (leaked, Code::Unauthenticated)] {
        assert_eq!(node.acting_as(&token).read_result("", action("a")).await, expected);
    }
}

#[tokio::test]
async fn whoami_shows_a_header_that_is_left_in_the_workspace_beside_the_login() {
    let policy = PolicyFile::new(POLICY);
    let node = policy.node().await;
    let home = policy.folder.path();
    fs::create_dir_all(home.join("app/package")).unwrap();
    fs::write(home.join("app/MODULE.bazel"), "").unwrap();
    fs::write(home.join("token"), node.new_token("fork")).unwrap();
    let server = format!("grpc://{}", node.address());
    let header = format!("x-build-key={}", node.new_token("ci"));
    let bazelrc = format!("build --remote_cache={server} --remote_header={header}");
    fs::write(home.join("app/.bazelrc"), bazelrc).unwrap();
    let run = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
        command.env_clear().env("HOME", home).current_dir(home.join("app/package"));
        let output = command.args(arguments).args(["--server", &server]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let text = run(&["whoami"]);
    assert!(text.starts_with("You are anonymous") && text.contains("  You are token:ci"), "{text}");

    run(&["login", "--token_file=../../token"]);
    let unused = "token:ci in the header x-build-key, which does not count";
    for (arguments, own) in [(&["whoami"][..], "fork"), (&["whoami", "--header", &header], "ci")] {
        let text = run(arguments);
        assert!(text.starts_with(&format!("You are token:{own}.")), "{text}");
        assert!(text.contains("  You are token:fork.") && text.contains(unused), "{text}");
    }
}

#[tokio::test]
async fn the_audit_says_that_a_cutoff_could_not_be_stored() {
    let policy = PolicyFile::new(POLICY);
    let mut node = policy.node().await;
    // A file cannot replace a folder.
    fs::create_dir(node.actions().with_file_name("distrust-results-before")).unwrap();
    assert_eq!(node.acting_as(ADMIN).send("PUT", "/distrust", "2026-03-01").await.0, 503);
    let change = "all results before 2026-03-01T00:00:00Z";
    let rows = node.await_text("/data.json?q=SELECT+detail+FROM+audit", change).await;
    assert!(rows.contains(&format!("{change} (the store did not confirm this)")), "{rows}");
}
