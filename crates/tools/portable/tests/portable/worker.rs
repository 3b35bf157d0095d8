//! `bbb worker` without a server, with a scripted `xcrun` and a folder that looks like Xcode.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

use crate::{bbb, bbb_in};

/// Its `clang` makes a script.
const XCRUN: &str = r#"#!/bin/sh
case $* in
  '--sdk macosx --show-sdk-path') echo "$DEVELOPER_DIR/MacOSX.sdk" ;;
  "clang -isysroot $DEVELOPER_DIR/MacOSX.sdk hello.c -o hello") echo 'echo hello' >hello && chmod +x hello ;;
  *) exit 1 ;;
esac
"#;

const PLIST: &str = "<plist><dict><key>CFBundleShortVersionString</key><string>15.4</string>\
                     <key>ProductBuildVersion</key><string>15F31d</string></dict></plist>";

#[test]
fn the_self_test_passes_until_the_sdk_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let at = |path| folder.path().join(path);
    let sdk = at("Xcode.app/Contents/Developer/MacOSX.sdk");
    fs::create_dir_all(&sdk).unwrap();
    fs::create_dir(at("tmp")).unwrap();
    fs::write(at("Xcode.app/Contents/version.plist"), PLIST).unwrap();
    fs::write(at("xcrun"), XCRUN).unwrap();
    fs::set_permissions(at("xcrun"), fs::Permissions::from_mode(0o755)).unwrap();
    let self_test = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bbb"));
        command.args(["worker", "--self_test", "--xcode_dir=."]).current_dir(&folder);
        let output = command.env("PATH", folder.path()).env("TMPDIR", at("tmp")).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let failed = stdout.lines().filter(|line| !line.starts_with("ok ")).map(str::to_owned);
        assert_eq!(stdout.lines().count(), 10, "{stdout}");
        assert_eq!(fs::read_dir(at("tmp")).unwrap().count(), 0);
        (output.status.code().unwrap(), failed.collect::<Vec<_>>())
    };
    assert_eq!(self_test(), (0, Vec::new()));
    fs::remove_dir(sdk).unwrap();
    let (code, failed) = self_test();
    assert_eq!((code, failed.len()), (1, 2), "{failed:?}");
    assert!(failed[0].starts_with("FAILED   Xcode 15.4.0.15F31d: "), "{failed:?}");
    assert!(failed[1].contains("cannot find the SDK MacOSX"), "{failed:?}");
}

#[test]
fn it_takes_no_work_unless_told_that_there_is_no_sandbox() {
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path().join("cache");
    let (code, _, stderr) =
        bbb_in(folder.path(), "", &format!("worker --cache_dir={}", cache.display()), "");
    assert_eq!((code, stderr.lines().count()), (1, 1), "{stderr}");
    assert!(stderr.contains("add --sandbox=none") && !cache.exists(), "{stderr}");
}

#[test]
fn a_wrong_value_is_refused_with_advice() {
    for (flag, advice) in [
        ("--sandbox=auto", "use none"),
        ("--worker_slots=0", "use a number from 1"),
        ("--cache_size=50%", "like 8GiB"),
        ("--drain_timeout=5", "like 300s"),
        ("--platform=mac", "use name=value"),
        ("--platform=network=off", "every action has the network"),
        ("--node_name=a/b", "letters, digits"),
        ("--loglevel=loud", "or target=level"),
    ] {
        let (code, _, stderr) = bbb(&format!("worker {flag}"));
        assert!(code == 2 && stderr.contains(advice), "{flag}: {stderr}");
    }
}

#[test]
fn a_variable_sets_each_flag_that_the_command_line_lacks() {
    let folder = tempfile::tempdir().unwrap();
    for (variables, line, advice) in [
        ("BBB_WORKER_SLOTS=0", "worker", "use a number from 1"),
        ("BBB_WORKER_SLOTS=0;BBB_CACHE_SIZE=", "worker --worker_slots 1", "add --sandbox=none"),
        ("BBB_PLATFORM=a=b;BBB_PLATFORM_2=mac", "worker", "use name=value"),
        ("BBB_TLS_CLIENT_KEY=key", "worker", "--tls_client_certificate"),
        ("BBB_HARD_LINK_TOOLS=True;BBB_SELF_TEST=false", "worker", "add --sandbox=none"),
        ("BBB_HARD_LINK_TOOLS=perhaps", "worker", "--hard_link_tools"),
    ] {
        let (_, _, stderr) = bbb_in(folder.path(), variables, line, "");
        assert!(stderr.contains(advice), "{variables}: {stderr}");
    }
}
