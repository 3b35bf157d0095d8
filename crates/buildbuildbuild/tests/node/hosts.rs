//! Workers on unusual machines. `scripts/kernel-trial` has those that need another kernel or
//! systemd.

use std::process::Command;

use crate::rig::{Files, Node};

/// Runs the node in a mount namespace of its own, after `setup`.
fn command_after(setup: &str) -> [String; 6] {
    let script = format!("{setup}; exec \"$0\" \"$@\"");
    ["unshare", "-rm", "sh", "-ec", &script, env!("CARGO_BIN_EXE_buildbuildbuild")]
        .map(str::to_owned)
}

#[tokio::test]
async fn a_worker_needs_no_programs_of_the_host() {
    bbb_testing::needs!(Sandbox);
    let programs = tempfile::tempdir().unwrap();
    let line = command_after(&format!("mount --bind {} /usr/bin", programs.path().display()));
    for (flag, staging) in [("--sandbox=namespaces", "overlays"), ("--sandbox=none", "copies")] {
        let node = Node::start_by(&line, tempfile::tempdir().unwrap(), &[flag]).await;
        node.line(&format!("inputs are {staging}"));
        let shell = programs.path().join("sh");
        std::fs::copy("/bin/sh", &shell).unwrap();
        assert_eq!(node.run(&Files::new(), "echo ran").await.stdout, "ran\n");
        std::fs::remove_file(shell).unwrap();
    }
}

#[test]
fn a_cache_dir_with_noexec_is_named_by_the_worker_and_by_doctor() {
    bbb_testing::needs!(Sandbox);
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().display();
    for word in ["--sandbox=auto", "--sandbox=none", "doctor"] {
        let output = Command::new("timeout")
            .arg("60")
            .args(command_after(&format!("mount -t tmpfs -o noexec none {folder}")))
            .args([
                word,
                "--listen=127.0.0.1",
                "--port=0",
                "--autojoin_udp=false",
                "--worker_slots=1",
            ])
            .arg(format!("--cache_dir={folder}/cache"))
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{text}");
        for part in ["cannot execute an input", "(--cache_dir)", "noexec"] {
            assert!(text.contains(part), "{word}: {text}");
        }
    }
}
