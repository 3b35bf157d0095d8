//! The conformance test of an action's view of its inputs: `view.sh` must print the same on a node
//! as in a plain folder, however the node stages them and whatever else it does or has done.
//!
//! `BBB_BINARY` names another node to test, as `scripts/kernel-trial` does.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::Command,
};

use bbb_reapi::proto::reapi::{self, ExecuteRequest};
use tempfile::TempDir;

use crate::rig::{Files, Node, TEST, User, files, with_compiler};

const VIEW: &str = include_str!("private_copy/view.sh");

/// Lets the node open `/dev/fuse`, as most systems do, and runs it without privileges.
const AS_NOBODY: &str = r#"test ! -e /dev/fuse || {
        mount -t tmpfs x /dev/shm && cp -a /dev/fuse /dev/shm && chmod 666 /dev/shm/fuse &&
        mount --bind /dev/shm/fuse /dev/fuse; } &&
    exec setpriv --reuid=65534 --regid=65534 --clear-groups --inh-caps=-all "$0" "$@""#;

fn small() -> Files {
    let mut tree = files([
        ("rig.out/", ""),
        ("src/deep/er/file", "deep"),
        ("src/empty", ""),
        ("src/hollow/", ""),
        ("src/link -> text", ""),
        ("src/text", "equal"),
        ("src/twin", "equal"),
    ]);
    tree.insert("src/run".into(), (b"#!/bin/sh\n".into(), true));
    tree
}

/// Too large to be copied or fetched whole, and with a directory of several blocks.
fn large(toolchain: &str, numbers: std::ops::Range<u32>) -> Files {
    let mut tree = small();
    tree.insert(format!("{toolchain}/compiler"), (vec![1; 5 << 20], true));
    let name = |number| format!("src/wide/{number:0120}");
    tree.extend(numbers.map(|number| (name(number), (number.to_string().into(), false))));
    tree
}

/// Each tree meets what those before it have left on the worker.
fn trees() -> Vec<(&'static str, Files)> {
    let mut edited = large("tools", 0..60);
    edited.extend(files([(&format!("src/wide/{:0120}", 7), "edited")]));
    let mut renamed = large("tools", 50..70);
    renamed.extend(files([("added", ""), ("src/added/file", "")]));
    vec![
        ("small", small()),
        ("large, cold", large("tools", 0..60)),
        ("large, warm", large("tools", 0..60)),
        ("with an edit", edited),
        ("with other names", renamed),
        ("at another path", large("test.runfiles/tools", 0..60)),
    ]
}

/// Creates the entries in the order of their messages, which some file systems list them in.
fn write_plainly(tree: &Files, folder: &Path, prefix: &str) {
    let inside = || tree.iter().filter_map(|(path, file)| Some((path.strip_prefix(prefix)?, file)));
    let leaves = || inside().filter(|(name, _)| !name.is_empty() && !name.contains('/'));
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    set_mode(folder, 0o755).unwrap();
    for (name, (content, is_executable)) in leaves().filter(|(name, _)| !name.contains(" -> ")) {
        fs::write(folder.join(name), content).unwrap();
        set_mode(&folder.join(name), if *is_executable { 0o755 } else { 0o644 }).unwrap();
    }
    for (name, target) in leaves().filter_map(|(name, _)| name.split_once(" -> ")) {
        symlink(target, folder.join(name)).unwrap();
    }
    for (name, _) in inside().filter_map(|(path, _)| path.split_once('/')) {
        if fs::create_dir(folder.join(name)).is_ok() {
            write_plainly(tree, &folder.join(name), &format!("{prefix}{name}/"));
        }
    }
}

fn view_in_plain_folder(tree: &Files) -> String {
    let folder = tempfile::tempdir().unwrap();
    write_plainly(tree, folder.path(), "");
    let script = format!("find . -exec touch -h -d @946684800 {{}} +\n{VIEW}");
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("PATH", "/usr/bin:/bin").env("TMPDIR", env::temp_dir());
    let output = shell.args(["-c", &script]).current_dir(&folder).output().unwrap();
    assert!(output.status.success(), "{}", output.stderr.escape_ascii());
    String::from_utf8(output.stdout).unwrap()
}

async fn start(user: User, flags: &[&str]) -> Node {
    let binary = env::var("BBB_BINARY").unwrap_or(env!("CARGO_BIN_EXE_buildbuildbuild").into());
    let line = match user {
        User::Same => vec![&*binary],
        User::Nobody => vec!["unshare", "--mount", "sh", "-c", AS_NOBODY, &binary],
    };
    let hosts = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
    Node::start_by(&line, tempfile::tempdir().unwrap(), &[flags, &hosts].concat()).await
}

fn open_folder(parent: &Path) -> TempDir {
    let folder = tempfile::tempdir_in(parent).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    folder
}

/// Runs `requests` for ever, and counts the rounds in the file `rounds`.
async fn keep_busy(node: &Node, requests: &[ExecuteRequest], rounds: &Path) {
    for round in 0.. {
        let next = rounds.with_extension("next");
        fs::write(&next, round.to_string()).unwrap();
        fs::set_permissions(&next, fs::Permissions::from_mode(0o644)).unwrap();
        fs::rename(next, rounds).unwrap();
        for request in requests {
            assert_eq!(node.execute(request.clone()).await.code, 0);
        }
    }
}

/// `proof` is in the node's summary or metrics only if it has staged in the intended way.
async fn check(user: User, flags: &[&str], is_compiler: bool, proof: &str) {
    bbb_testing::needs!(Sandbox, Program("git"), Program("perl"), Program("rsync"), Program("zip"));
    let shared = open_folder("/var/tmp".as_ref());
    let rounds = shared.path().join("rounds");
    let bucket = open_folder(&env::temp_dir());
    let bucket_flag = format!("--bucket=file://{}", bucket.path().display());

    // Another node takes the uploads, so that the worker begins with an empty disk.
    let mut front = start(user, &[&bucket_flag, "--worker_slots=0"]).await;
    let upload = async |tree: &Files, script: &str| {
        let request = front
            .upload(&with_compiler(tree.clone(), is_compiler), script, reapi::Action::default())
            .await;
        ExecuteRequest { skip_cache_lookup: true, ..request }
    };
    let mut cases = Vec::new();
    for (name, tree) in trees() {
        let request = upload(&tree, &format!("set -- {}\n{VIEW}", rounds.display())).await;
        cases.push((name, request, view_in_plain_folder(&with_compiler(tree, is_compiler))));
    }
    let vandal = "echo >>src/text; chmod 700 src; ln src/twin linked; rm -r src/twin src/deep";
    let neighbours = [
        upload(&large("tools", 0..60), vandal).await,
        upload(&large("other.runfiles/tools", 0..60), vandal).await,
    ];
    front.terminate();

    let folder_flag = format!("--sandbox_folder={}", shared.path().display());
    let node =
        start(user, &[flags, &[&bucket_flag, &folder_flag, "--worker_slots=2"]].concat()).await;
    let views = async {
        for (name, request, expected) in cases {
            let seen = node.execute(request).await;
            let difference = seen.stdout.lines().zip(expected.lines()).find(|(a, b)| a != b);
            assert_eq!(difference, None, "{name}: {}", seen.stdout);
            assert_eq!((seen.code, &*seen.stderr, seen.stdout), (0, "", expected), "{name}");
        }
    };
    tokio::select! {
        () = views => {}
        () = keep_busy(&node, &neighbours, &rounds) => {}
    }
    let (_, metrics) = node.get("/metrics").await;
    let mut lines = metrics.lines().chain(node.summary.iter().map(String::as_str));
    assert!(lines.any(|line| line.contains(proof) && !line.ends_with(" 0")), "{:?}", node.summary);
    assert!(!node.log().contains("Task failed"), "a second attempt has no layer: {}", node.log());
}

/// Commands that an overlay would break, and what they print in a plain folder.
const LINKS_AND_RENAMES: [(&str, &str); 4] = [
    ("git clone -q fixture.git work && git -C work log --format=%s", "first\n"),
    ("cp -al src/wide copy; tar -c src/wide copy | tar -tv | grep -c ^h; rm -r copy", "60\n"),
    ("rsync -a --link-dest=../src src/ copy && test src/text -ef copy/text && echo same", "same\n"),
    (r#"perl -e 'print rename "src", "moved"'"#, "1"),
];

fn with_repository(mut tree: Files) -> Files {
    let folder = tempfile::tempdir().unwrap();
    let script = "git init -q --template= && git -c user.name=a -c user.email=a@example.com \
                  commit -qm first --allow-empty && mv .git fixture.git && find fixture.git -type f";
    let paths =
        Command::new("sh").args(["-c", script]).current_dir(&folder).output().unwrap().stdout;
    let read = |path: &str| (path.to_owned(), (fs::read(folder.path().join(path)).unwrap(), false));
    tree.extend(str::from_utf8(&paths).unwrap().lines().map(read));
    tree
}

/// Returns the messages of the actions.
async fn link_and_rename(user: User, flags: &[&str]) -> Vec<String> {
    let node = start(user, flags).await;
    let tree = with_repository(large("tools", 0..60));
    let mut messages = Vec::new();
    for (script, expected) in LINKS_AND_RENAMES {
        for kind in ["", TEST] {
            let request = node.upload(&tree, &format!("{kind}{script}"), Default::default()).await;
            let seen = node.execute(request).await;
            assert_eq!((seen.code, &*seen.stdout), (0, expected), "{script}: {seen:?}");
            messages.push(seen.message);
        }
    }
    messages
}

macro_rules! ways {
    ($module:ident, $user:expr, $need:ident) => {
        mod $module {
            use super::*;

            #[tokio::test]
            async fn in_overlays() {
                bbb_testing::needs!($need);
                check($user, &[], true, "inputs are overlays").await;
            }

            #[tokio::test]
            async fn in_pooled_folders() {
                bbb_testing::needs!($need);
                check($user, &[], false, "plain folders").await;
            }

            #[tokio::test]
            async fn tests_and_scripts_link_and_rename_at_their_first_run() {
                bbb_testing::needs!($need, Program("git"), Program("perl"), Program("rsync"));
                assert_eq!(link_and_rename($user, &[]).await, [""; 8]);
            }

            #[tokio::test]
            async fn with_reuse() {
                bbb_testing::needs!($need, Fuse);
                check($user, &["--reuse=compare"], true, r#"{inputs="whole"}"#).await;
            }

            #[tokio::test]
            async fn with_lazy_inputs() {
                bbb_testing::needs!($need, Fuse);
                check($user, &["--lazy_inputs"], true, r#"{inputs="lazy"}"#).await;
            }
        }
    };
}

ways!(as_this_user, User::Same, Sandbox);
ways!(without_privileges, User::Nobody, Nobody);

#[tokio::test]
async fn a_compilers_error_gets_no_hint_about_its_overlay() {
    bbb_testing::needs!(Sandbox);
    let node = start(User::Same, &[]).await;
    let tree = large("tools", 0..1);
    assert_eq!(node.run(&tree, "false").await.message, "");
    let tree = with_compiler(tree, true);
    let failed = node.run(&tree, "stat -fc %T .; false").await;
    assert_eq!((&*failed.stdout, &*failed.message), ("overlayfs\n", ""));
}

#[tokio::test]
async fn recording_changes_no_link_or_rename_and_says_what_it_repeats() {
    bbb_testing::needs!(Sandbox, Fuse, Program("git"), Program("perl"), Program("rsync"));
    let messages = link_and_rename(User::Same, &["--reuse=compare"]).await;
    assert!(messages.iter().all(|it| it.contains("ran again")), "{messages:?}");
}

#[tokio::test]
async fn recording_repeats_no_command_that_renames_and_links_its_own_files() {
    bbb_testing::needs!(Sandbox, Fuse, Nobody);
    for user in [User::Same, User::Nobody] {
        let node = start(user, &["--reuse=compare"]).await;
        let run = async |script| {
            node.execute(node.upload(&small(), script, Default::default()).await).await
        };
        let script = "cp -r src/deep src/a && cp -al src/a b && mv src/a c && rm -r src";
        let seen = run(script).await;
        assert_eq!((seen.code, &*seen.message), (0, ""));
        let seen = run("touch src/new && mv src moved").await;
        assert!(seen.message.contains("tried to rename an input directory"), "{seen:?}");
    }
}
