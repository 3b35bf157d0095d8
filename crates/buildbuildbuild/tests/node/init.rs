//! The files of `init` start a cluster, and `--config` supplies what libraries read from the environment.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use crate::rig::Node;

const BINARY: &str = env!("CARGO_BIN_EXE_buildbuildbuild");

fn run(folder: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(BINARY)
        .current_dir(folder)
        .env_clear()
        .env("HOME", folder)
        .args(arguments)
        .output();
    let output = output.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test]
async fn two_machines_with_the_written_files_form_a_closed_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let bucket = format!("--bucket={}/bucket", folder.path().display());
    let line = [
        "init",
        "--dir",
        "made",
        &bucket,
        "--listen=127.0.0.1",
        "--node_name=first",
        "--platform=a=1 2",
        "--platform=b=$",
    ];
    let (code, instructions) = run(folder.path(), &line);
    assert_eq!(code, Some(0));
    let status = r#"status --server=grpc://127.0.0.1:1234 --header="$BBB_REQUIRED_HEADER""#;
    assert!(instructions.contains(status), "{instructions}");
    let path = |name: &str| folder.path().join("made").join(name);
    let read = |name| fs::read_to_string(path(name)).unwrap();
    assert_eq!(fs::metadata(path("this-machine.env")).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(read("buildbuildbuild.service").contains(&format!("ExecStart={BINARY}\n")));

    let mut nodes = Vec::new();
    for name in ["this-machine.env", "other-machines.env"] {
        let config = format!("--config={}", path(name).display());
        nodes.push(Node::start(&[&config, "--bind_port=0", "--anonymous_reads"]).await);
    }
    let page = nodes[1].await_text("/cluster", r#""name": "first""#).await;
    for expected in [r#""sealed": true"#, r#""a": "1 2""#, r#""b": "$""#] {
        assert!(page.contains(expected), "{expected} in {page}");
    }
    assert!(!nodes[1].summary[0].contains("first"), "{:?}", nodes[1].summary);

    let (_, report) =
        run(folder.path(), &["doctor", "--config=made/this-machine.env", "--bazelrc=made/bazelrc"]);
    let findings: Vec<_> = report.lines().filter(|line| line.contains(" bazelrc ")).collect();
    assert_eq!(findings, ["ok      bazelrc  Bazel uses grpc://127.0.0.1:1234"]);

    let key = read("this-machine.env");
    let (code, refusal) = run(folder.path(), &line);
    assert!(code == Some(1) && refusal.contains("choose another --dir"), "{refusal}");
    assert_eq!(read("this-machine.env"), key);
}

#[test]
fn variables_for_libraries_in_the_file_reach_the_process() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("settings"), "XDG_CACHE_HOME=/srv/elsewhere\n").unwrap();
    let (code, text) = run(folder.path(), &["--config=settings", "--print_config"]);
    assert!(
        code == Some(0) && text.contains("# cache_dir: /srv/elsewhere/buildbuildbuild\n"),
        "{text}"
    );
}
