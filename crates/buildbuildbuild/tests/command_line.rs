//! Tests of the real binary that need no client: refusals, help, `sockaddr` and a first start.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
    process::{Command, Output, Stdio},
};

use bbb_flags::whole_command;

fn run(line: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_buildbuildbuild")).args(line).output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn a_wrong_command_line_is_refused_in_one_line() {
    for line in [
        &["--prot=1"][..],
        &["--port=x"],
        &["--region=eu-west-1"],
        &["--port"],
        &["nope"],
        &["sockaddr"],
        &["sockaddr", "a", "b"],
        &["sockaddr", "{{ nope }}"],
    ] {
        let output = run(line);
        assert_eq!(output.status.code(), Some(2), "{line:?}");
        let stderr = text(&output.stderr);
        assert!(
            stderr.starts_with("buildbuildbuild: ") && stderr.lines().count() == 1,
            "{line:?}: {stderr}"
        );
        assert!(output.stdout.is_empty());
    }
}

#[test]
fn sockaddr_prints_what_a_template_gives() {
    let output = run(&[
        "sockaddr",
        r#"{{ GetAllInterfaces | include "address" "^127.0.0.1/" | attr "mask_bits" }}-x"#,
    ]);
    assert_eq!(text(&output.stdout), "8-x\n");
    assert!(output.status.success());
}

#[test]
fn help_is_no_error() {
    let output = run(&["--help"]);
    assert!(output.status.success() && output.stderr.is_empty());
    assert!(text(&output.stdout).contains("--worker_slots"));
}

#[test]
fn short_help_is_one_screen_with_all_commands_and_only_real_flags() {
    let output = run(&["-h"]);
    let help = text(&output.stdout);
    assert!(help.lines().count() <= 40 && help.lines().all(|line| line.len() <= 100), "{help}");
    let command = whole_command();
    let groups = help.split("\n\n").find(|it| it.starts_with("Commands:")).unwrap();
    let listed = groups.lines().skip(1).flat_map(|it| it.rsplit("   ").next().unwrap().split(", "));
    let names = command.get_subcommands().map(clap::Command::get_name);
    assert_eq!(BTreeSet::from_iter(listed.map(str::trim)), BTreeSet::from_iter(names));
    for (flag, _) in help.lines().filter_map(|line| line.strip_prefix("  --")?.split_once('=')) {
        assert!(command.get_arguments().any(|it| it.get_long() == Some(flag)), "{flag}");
    }
}

#[test]
fn bash_completes_with_the_file_of_the_package() {
    let binary = Path::new(env!("CARGO_BIN_EXE_buildbuildbuild"));
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/completions/bash");
    // Calls the function that `complete` has registered, as bash does for the Tab key.
    let script = r#". "$0"; COMP_WORDS=(buildbuildbuild $1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        [[ $(complete -p buildbuildbuild) =~ -F\ ([^ ]+) ]]
        ${BASH_REMATCH[1]} buildbuildbuild "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
    for (typed, expected) in [
        ("doc", "doctor\n"),
        ("--worker_s", "--worker_slots\n"),
        ("doctor --conf", "--config\n"),
        ("cache restore --fall", "--fallback\n"),
    ] {
        let mut bash = Command::new("bash");
        bash.env("PATH", format!("{}:/usr/bin:/bin", binary.parent().unwrap().display()));
        let output = bash.args(["-c", script, file, typed]).output().unwrap();
        assert_eq!(text(&output.stdout), expected, "{output:?}");
    }
}

#[test]
fn the_sandbox_works_in_a_fresh_folder() {
    let folder = tempfile::tempdir().unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_buildbuildbuild"))
        .args(["--listen=127.0.0.1", "--port=0", "--autojoin_udp=false", "--worker_slots=1"])
        .arg(format!("--cache_dir={}", folder.path().join("new").display()))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(node.stdout.take().unwrap()).lines().map_while(Result::ok);
    let summary: Vec<_> =
        lines.by_ref().take_while(|line| !line.starts_with("listens on")).collect();
    node.kill().unwrap();
    let mut log = String::new();
    node.stderr.take().unwrap().read_to_string(&mut log).unwrap();
    node.wait().unwrap();
    let sandbox_line = summary.iter().find(|line| line.starts_with("actions run"));
    assert!(sandbox_line.is_some_and(|line| !line.contains("No such file")), "{summary:?} {log}");
    assert!(!log.contains("No such file"), "{log}");
}
