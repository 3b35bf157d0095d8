//! Shared bases: each action sees exactly its own tree, and only the differences are staged.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bbb_reapi::{
    proto::{protobuf, reapi},
    status::PreconditionFailure,
};
use bbb_sandbox::Mode;
use bbb_scheduler::{Outcome, Progress};
use bbb_worker::{Executor as _, TaskReporter};
use prost::Message as _;

use crate::rig::{Done, Rig, Tree, at, command, until};

/// Prints everything visible about the inputs, except undeclared times.
const DESCRIBE: &str = "find . -printf '%P %y %m %l\\n'
    find . ! -newermt 1970-01-02 -printf '%P %T@\\n' | sort
    find . -type f | sort | xargs -r md5sum
    find . -type d | sort | while read d; do echo $d $(ls -A $d | wc -l); done";

/// One rig with shared bases and one without.
async fn rigs() -> [Rig; 2] {
    let shared = Rig::new(Mode::Namespaces).await;
    let unshared = Rig::plain(|settings| settings.copied_files = u64::MAX).await;
    [shared, unshared]
}

/// Runs a script, and counts the entries of the layer that was made for it.
async fn run_counted(rig: &Rig, tree: &Tree, script: &str) -> (Done, usize) {
    let folder = rig.disk.scratch().join("actions/trees");
    let layers = move || fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
    let before: Vec<_> = layers().collect();
    let entries = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&entries);
    let report = TaskReporter::to(move |progress| {
        if progress == Progress::Running {
            let new = layers().filter(|layer| !before.contains(layer));
            counted.store(new.map(|layer| count(&layer)).sum(), Ordering::Relaxed);
        }
    });
    let action = rig.action(tree.clone(), &command(script, &[]), |_| {}).await;
    let outcome = rig.local.execute(rig.task(action), report).await;
    let Outcome::Decided(bytes) = outcome else { panic!("{outcome:?}") };
    let response = reapi::ExecuteResponse::decode(bytes).unwrap();
    (Done { response, action }, entries.load(Ordering::Relaxed))
}

fn count(folder: &Path) -> usize {
    let Ok(entries) = fs::read_dir(folder) else { return 0 };
    entries
        .map(|entry| {
            let entry = entry.unwrap();
            let is_directory = entry.file_type().unwrap().is_dir();
            1 + if is_directory { count(&entry.path()) } else { 0 }
        })
        .sum()
}

/// An action's listing of a tree, and the size of its delta.
async fn describe(rig: &Rig, tree: &Tree) -> (String, usize) {
    let (done, layer_entries) = run_counted(rig, tree, DESCRIBE).await;
    let stderr = rig.stderr(&done).await;
    assert_eq!((done.code(), stderr.as_str()), (0, ""), "{}", done.error());
    (rig.stdout(&done).await, layer_entries)
}

fn properties(mode: u32, seconds: i64) -> Option<reapi::NodeProperties> {
    Some(reapi::NodeProperties {
        properties: Vec::new(),
        mtime: at(seconds),
        unix_mode: Some(protobuf::UInt32Value { value: mode }),
    })
}

/// Filler files that make other changes small in comparison.
fn bulk(count: usize) -> Tree {
    (0..count).fold(Tree::default(), |tree, file| {
        tree.file(&format!("f{file}"), format!("{file}").as_bytes())
    })
}

/// A tree with a node of each kind and much that stays as it is.
fn tree() -> Tree {
    let deep = Tree::default().file("x", b"x").below("empty", Tree::default());
    Tree::default()
        .below("bulk", bulk(200))
        .below("deep", Tree::default().below("a", Tree::default().below("b", deep)))
        .below("gone", Tree::default().file("one", b"1").file("two", b"2"))
        .file("file", b"old")
        .executable("run", b"#!/bin/sh")
        .symlink("link", "file")
}

#[tokio::test]
async fn every_kind_of_change_is_seen_and_nothing_else() {
    bbb_testing::needs!(Sandbox);
    let [shared, unshared] = rigs().await;
    assert_eq!(describe(&shared, &tree()).await, (describe(&unshared, &tree()).await.0, 212));
    let with = |change: fn(Tree) -> Tree| change(tree());
    let mut directory_changed = tree();
    directory_changed.directory.node_properties = properties(0o750, 1000);
    let deep = Tree::default();
    let a = Tree::default();
    let mut b = Tree::default().file("x", b"y").below("empty", Tree::default());
    b.directory.node_properties = properties(0o700, 3000);
    let changed_deep = tree().below("deep", deep.below("a", a.below("b", b)));
    let timed = reapi::FileNode { node_properties: properties(0o640, 5), ..Tree::node("f7", b"7") };
    let mut other_bulk = bulk(200);
    other_bulk.directory.files.retain(|file| file.name != "f7");
    let file_becomes = |node: Tree| {
        let mut tree = tree();
        tree.directory.files.retain(|file| file.name != "file");
        tree.below("file", node)
    };
    let mut link_becomes = tree();
    link_becomes.directory.symlinks.clear();
    // Each case: its name, the tree, and the entries of its delta. New and changed nodes, whiteouts
    // and their parent directories count as entries; the root does not.
    let cases = [
        ("the same", tree(), 0),
        ("a new file", tree().file("new", b"new"), 1),
        ("a new directory", tree().below("new", bulk(3)), 4),
        ("a changed file below", with(|tree| tree.below("gone", bulk(1))), 4),
        ("a removed file", tree().below("bulk", other_bulk.clone()), 2),
        ("a file with properties", tree().below("bulk", other_bulk.with(b"7", timed)), 2),
        ("a root with properties", directory_changed, 0),
        ("a changed file far below", changed_deep, 4),
        ("a file becomes a directory", file_becomes(bulk(2)), 3),
        ("a symlink becomes a file", link_becomes.clone().file("link", b"file"), 1),
        ("a symlink becomes a directory", link_becomes.clone().below("link", bulk(1)), 2),
        ("a symlink goes", link_becomes.clone(), 1),
        ("a symlink leads elsewhere", link_becomes.symlink("link", "run"), 1),
    ];
    for (name, tree, entries) in cases {
        assert_eq!(
            describe(&shared, &tree).await,
            (describe(&unshared, &tree).await.0, entries),
            "{name}"
        );
    }
    let mut directory_becomes = tree();
    for (name, file) in [("gone", "a directory becomes a file"), ("deep", "another")] {
        directory_becomes = directory_becomes.without(name).file(name, file.as_bytes());
        let (expected, _) = describe(&unshared, &directory_becomes).await;
        assert_eq!(describe(&shared, &directory_becomes).await.0, expected, "{file}");
    }
    until(|| shared.trees() == 1).await;
}

#[tokio::test]
async fn trees_that_change_from_action_to_action_are_seen_as_they_are() {
    bbb_testing::needs!(Sandbox);
    let [shared, unshared] = rigs().await;
    // A simple generator: the same numbers in each run.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = |below: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % below
    };
    let mut tree = tree();
    let mut layer_entries = 0;
    for _ in 0..40 {
        for _ in 0..=random(3) {
            let name = ["file", "run", "link", "deep", "gone", "new"][random(6) as usize];
            tree = tree.without(name);
            let content = random(3).to_string();
            tree = match random(6) {
                0 => tree,
                1 => tree.symlink(name, &content),
                2 => tree.executable(name, content.as_bytes()),
                3 => tree.file(name, content.as_bytes()),
                _ => {
                    let below = bulk(random(4) as usize).file("other", content.as_bytes());
                    let mut below = below.below("d", bulk(random(3) as usize));
                    if content == "1" {
                        below.directory.node_properties = properties(0o711, 1);
                    }
                    tree.below(name, below)
                }
            };
        }
        let (expected, entries) = describe(&shared, &tree).await;
        assert_eq!(expected, describe(&unshared, &tree).await.0);
        layer_entries += entries;
    }
    // Each action stages a few of about 220 nodes, and occasionally a new base.
    assert!(layer_entries < 40 * 30, "{layer_entries}");
}

#[tokio::test]
async fn large_tree_stages_only_the_changed_directory() {
    bbb_testing::needs!(Sandbox);
    let [shared, _] = rigs().await;
    let mut tree = Tree::default();
    for directory in 0..bbb_testing::short_or_long(20, 100) {
        let files = (0..100).fold(Tree::default(), |tree, file| {
            tree.file(&format!("f{file}"), format!("{directory} {file}").as_bytes())
        });
        tree = tree.below(&format!("d{directory}"), files);
    }
    let script = "cat d*/f* | wc -c; cat d7/f7";
    run_counted(&shared, &tree, script).await;
    let changed = bulk(100).file("new", b"new");
    let (done, entries) =
        run_counted(&shared, &tree.below("d7", changed.without("f7")), script).await;
    assert_eq!(done.result().exit_code, 1);
    // `d7` itself, 99 changed files, `new`, and a whiteout for `f7`.
    assert_eq!(entries, 102);
    until(|| shared.trees() == 1).await;
}

#[tokio::test]
async fn outputs_are_the_same_with_and_without_a_base() {
    bbb_testing::needs!(Sandbox);
    let [shared, unshared] = rigs().await;
    describe(&shared, &tree()).await;
    let changed = tree().below("bulk", bulk(199).file("new", b"new").symlink("l", "new"));
    let script = command("rm bulk/f3; echo x > bulk/x; rm -f deep/a/b/x", &["bulk", "deep", "run"]);
    let mut outputs = Vec::new();
    for rig in [&shared, &unshared] {
        let result = rig.run(changed.clone(), &script).await.response.result.unwrap();
        outputs.push((result.output_directories, result.output_files));
    }
    assert_eq!(outputs[0].0.len(), 2);
    assert_eq!(outputs[0], outputs[1]);
    until(|| shared.trees() == 1).await;
}

#[tokio::test]
async fn reports_all_missing_blobs_of_a_layer() {
    bbb_testing::needs!(Sandbox);
    let [shared, _] = rigs().await;
    describe(&shared, &tree()).await;
    // The blobs "one" and "two" are named but not stored.
    let mut changed = tree().file("new", b"new");
    for name in ["one", "two"] {
        changed.directory.files.push(Tree::node(name, name.as_bytes()));
    }
    let done = shared.run(changed.clone(), &command("true", &[])).await;
    // FAILED_PRECONDITION
    assert_eq!(done.code(), 9);
    let detail = &done.response.status.as_ref().unwrap().details[0];
    let failure = PreconditionFailure::decode(detail.value.as_slice()).unwrap();
    assert_eq!(failure.violations.len(), 2, "{failure:?}");
    for content in ["one", "two"] {
        shared.put(content).await;
    }
    assert!(describe(&shared, &changed).await.0.contains("two f 644"));
    until(|| shared.trees() == 1).await;
}

#[tokio::test]
async fn concurrent_actions_share_bases() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let runs = (0..16).map(|number| {
        let tree = tree().file("mine", format!("{}", number % 4).as_bytes());
        let script = "set -e; chmod +w mine; echo changed >> mine; rm -r bulk/f1 gone; chmod 777 deep; sleep 0.1; ls bulk | wc -l; cat mine";
        let rig = &rig;
        async move { rig.stdout_of(tree, script).await }
    });
    for (number, stdout) in futures::future::join_all(runs).await.iter().enumerate() {
        assert_eq!(*stdout, format!("199\n{}changed\n", number % 4));
    }
    until(|| rig.trees() == 1).await;
    rig.wait_until_clean().await;
}

#[tokio::test]
async fn input_changes_are_invisible_to_other_actions() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let before = rig.stdout_of(tree(), DESCRIBE).await;
    let hostile = [
        "echo x >> file || true; chmod 777 file bulk/* deep gone; echo x > file; echo x >> run",
        "truncate -s 0 bulk/f1; truncate -s 100 bulk/f2; : > bulk/f3",
        "rm -rf bulk gone deep; mkdir bulk; echo x > bulk/f1",
        "mv bulk/f1 bulk/f2; mv file bulk/f3; mv run file; ln -sf run link",
        "for f in 1 2 3; do ln bulk/f$f linked$f; chmod 666 linked$f; echo x >> linked$f; done",
        "touch -d @7 bulk/* file run deep gone; touch -h -d @7 link",
        "chown 0:0 file bulk || true; chmod u+s run; setfattr -n user.x -v y file || true",
        "cp --reflink=auto bulk/f1 c; chmod 600 c; cat c bulk/f2 > bulk/f3 || cat c > bulk/f4x",
        "exec 3<> file || exec 3< file; (echo x >&3) 2>&1; exec 4>> /proc/self/fd/3 || true; echo x >&4",
        "python3 -c 'import mmap, os
os.chmod(\"bulk/f100\", 0o600)
f = open(\"bulk/f100\", \"r+b\"); m = mmap.mmap(f.fileno(), 0); m[0] = 65; m.flush()
g = os.open(\"bulk/f101\", os.O_RDONLY); os.fchmod(g, 0o777)
h = open(f\"/proc/self/fd/{g}\", \"r+b\"); h.write(b\"x\"); h.truncate(1)'",
        "mkdir -p gone/more/d; rm gone/one; mknod gone/two2 p; rmdir deep/a/b/empty; mv deep other",
    ];
    for script in hostile {
        rig.run(tree(), &command(script, &[])).await;
        assert_eq!(rig.stdout_of(tree(), DESCRIBE).await, before, "{script}");
        // Above another layer, too.
        let other = || tree().file("new", b"n").without("link");
        let seen = rig.stdout_of(other(), DESCRIBE).await;
        rig.run(other(), &command(script, &[])).await;
        assert_eq!(rig.stdout_of(other(), DESCRIBE).await, seen, "{script}");
    }
    assert_eq!(rig.disk.stats().damaged, 0);
    until(|| rig.trees() == 1).await;
    // A fresh worker without bases sees the same tree.
    let unshared = Rig::plain(|_| {}).await;
    assert_eq!(unshared.stdout_of(tree(), DESCRIBE).await, before);
}

#[tokio::test]
async fn a_base_goes_after_a_command_could_not_read_from_the_disk() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    for (script, restaged) in [("false", 0), ("kill -BUS $$", 212)] {
        run_counted(&rig, &tree(), script).await;
        assert_eq!(describe(&rig, &tree()).await.1, restaged, "{script}");
    }
}

/// Perl restarts no call that a signal has interrupted.
const UNDER_SIGNALS: &str = r#"perl -MTime::HiRes=ualarm -e '$SIG{ALRM} = sub {}; ualarm 500, 500;
    rename "deep", "deep" or exit for 1..50000; ualarm 0; print "done"'"#;

#[tokio::test]
async fn a_script_beside_a_shared_toolchain_gets_the_result_of_a_plain_folder() {
    bbb_testing::needs!(Sandbox, Program("perl"));
    let rig = Rig::with(Mode::Namespaces, |settings| settings.plain_bytes = 100 << 10).await;
    let links =
        |folder| format!("cp -al {folder} copy; tar -c {folder} copy | tar -tv | grep -c ^h");
    let again = "ran again in a plain folder";
    for (script, stdout, message) in [
        (links("gone"), "2\n", ""),
        ("perl -e 'print rename q(deep), q(moved)'".into(), "1", ""),
        ("cat bulk/f7; touch bulk/new".into(), "7", ""),
        (links("bulk") + "; rm -r copy", "200\n", again),
        (links("bulk") + "; rm -r copy bulk", "200\n", again),
        ("rm -r bulk; mkdir bulk; >bulk/a; ln bulk/a bulk/b; mv bulk c; ls c".into(), "a\nb\n", ""),
        ("mkdir /tmp/a; mv /tmp/a /tmp/b; mv bulk/f7 c; cat c".into(), "7", ""),
        ("perl -e 'print rename q(bulk), q(moved)'".into(), "1", again),
        (r#">bulk/a; perl -e 'print rename "$ENV{PWD}/bulk/", q(b)'"#.into(), "1", again),
        ("echo >>bulk/f7; ln bulk/f7 a; [ a -ef bulk/f7 ] && cat a".into(), "7\n", again),
        ("ln -L /dev/stdin a <bulk/f7; [ a -ef bulk/f7 ] && cat a".into(), "7", again),
        ("perl -e '1 until rename q(/dev/fd/7/bulk), q(a)' 7<.".into(), "", again),
        ("ln -s deep a; >a/b; mv a/b c; mv absent d || echo no".into(), "no\n", ""),
        (UNDER_SIGNALS.into(), "done", again),
    ] {
        let done = rig.run(tree(), &command(&script, &[])).await;
        assert_eq!(rig.stdout(&done).await, stdout, "{script}");
        assert_eq!(done.response.message.split([':', ';']).next(), Some(message), "{script}");
    }
    let failed = rig.run(tree(), &command("false", &[])).await;
    assert!(failed.circumstances().contains("inputs were in an overlay"));
    assert_eq!(failed.response.message, "");
}

#[tokio::test]
async fn a_killed_command_leaves_nothing_in_a_pooled_folder() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::pooling().await;
    let before = rig.stdout_of(tree(), DESCRIBE).await;
    let script = command("while :; do echo x >>bulk/f1; touch started; done", &[]);
    let mut task = rig.task(rig.action(tree(), &script, |_| {}).await);
    tokio::select! {
    _ = rig.execute(task.clone()) => panic!("it does not end"),
    () = until(|| rig.folders().iter().any(|it| it.join("root/started").exists())) => {}
    }
    assert_eq!(rig.stdout_of(tree(), DESCRIBE).await, before);
    task.submission.timeout = std::time::Duration::from_millis(300);
    assert_eq!(rig.execute(task).await.error(), "execution timeout exceeded");
    assert_eq!(rig.stdout_of(tree(), DESCRIBE).await, before);
}
