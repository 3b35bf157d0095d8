//! Every kind of input, and that an action harms nothing but itself.

use std::sync::{Arc, Mutex};

use bbb_digest::Digest;
use bbb_reapi::{
    ToProto as _,
    proto::{protobuf, reapi},
};
use bbb_sandbox::Mode;
use bbb_scheduler::{InlineBlobs, Staged};
use bbb_worker::{Executor as _, TaskReporter, TaskUpdate};
use prost::Message as _;
use tokio::sync::watch;

use crate::rig::{FUNCTION, Rig, Tier, Tree, at, command};

#[tokio::test]
async fn inputs_are_where_and_as_they_were_declared() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let tree = Tree::default()
            .file("plain", b"p")
            .file("copy", b"p")
            .file("none", b"")
            .executable("run", b"#!/bin/sh\necho ran")
            .symlink("relative", "a/b/deep")
            .symlink("absolute", "/etc/hostname")
            .symlink("dangling", "nowhere")
            .below("empty", Tree::default())
            .below(
                "a",
                Tree::default().below("b", Tree::default().file("deep", b"d").file("p", b"p")),
            );
        let script = "set -e; ./run; cat plain copy none relative a/b/p; echo
            readlink absolute dangling; ls empty | wc -l; stat -c %a plain run none
            cat; env | cut -d= -f1 | sort | tr '\\n' ' '";
        let stdout = rig.stdout_of(tree, script).await;
        let lines: Vec<_> = stdout.lines().collect();
        let expected = ["ran", "ppdp", "/etc/hostname", "nowhere", "0", "644", "755", "644"];
        assert_eq!(lines[..8], expected, "{stdout}");
        // The shell itself adds `PWD`, and `_` in some shells.
        let names = if rig.launched.is_some() { "PATH PWD " } else { "PATH PWD TMPDIR " };
        assert_eq!(lines[8].trim_end_matches("_ "), names, "{stdout}");
    }
}

#[tokio::test]
async fn the_deepest_tree_and_unreadable_entries_are_staged() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    for content in [b"1", b"2"] {
        let mut digest = rig.put_tree(Tree::default().file("f", content)).await;
        for _ in 0..2040 {
            let node = reapi::DirectoryNode { name: "d".into(), digest: Some(digest.to_proto()) };
            let directory = reapi::Directory { directories: vec![node], ..Default::default() };
            digest = rig.put(directory.encode_to_vec()).await;
        }
        let read = command(&format!("cat {}f", "d/".repeat(2040)), &[]);
        let action =
            rig.action(Tree::default(), &read, |it| it.input_root_digest = Some(digest.to_proto()));
        let done = rig.execute(rig.task(action.await)).await;
        assert_eq!(rig.stdout(&done).await.as_bytes(), content);
    }
    rig.disk.external_entries().evict(u64::MAX).await.unwrap();

    let mut closed = Tree::default().file("f", b"x");
    let unix_mode = Some(protobuf::UInt32Value { value: 0 });
    closed.directory.node_properties =
        Some(reapi::NodeProperties { unix_mode, ..Default::default() });
    let script = "stat -c %a d; chmod 700 d; cat d/f";
    assert_eq!(rig.stdout_of(Tree::default().below("d", closed), script).await, "0\nx");
}

#[tokio::test]
async fn node_properties_are_honoured() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let properties = |mode, seconds| {
            Some(reapi::NodeProperties {
                properties: Vec::new(),
                mtime: at(seconds),
                unix_mode: Some(protobuf::UInt32Value { value: mode }),
            })
        };
        let node =
            reapi::FileNode { node_properties: properties(0o640, 1000), ..Tree::node("f", b"x") };
        let mut below = Tree::default().file("g", b"x");
        below.directory.node_properties = properties(0o750, 2000);
        let tree = Tree::default().with(b"x", node).below("d", below);
        // `d/out/file` makes the worker create a folder below `d`.
        let script = "stat -c '%a %Y' f d; stat -c %a d/g";
        let done = rig.run(tree, &command(script, &["d/out/file"])).await;
        assert_eq!(rig.stdout(&done).await, "640 1000\n750 2000\n644\n");
    }
}

#[tokio::test]
async fn an_action_that_changes_its_inputs_harms_nothing_else() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let large = vec![b'l'; 100_000];
        let tree = Tree::default()
            .file("small", b"small")
            .file("twin", b"small")
            .file("large", &large)
            .executable("run", b"#!/bin/true\n")
            .below("d", Tree::default().file("inside", b"inside"));
        let script = "set -e; chmod +w small large run d/inside
            for f in small large run d/inside; do echo changed >> $f; done; touch -d @5 large
            cat twin; rm small run; rm -r d; mkdir d; echo mine > d/mine";
        for _ in 0..2 {
            // The second run finds everything as the first one did.
            let done = rig.run(tree.clone(), &command(script, &["large"])).await;
            assert_eq!(done.result().exit_code, 0, "{}", rig.stderr(&done).await);
            assert_eq!(rig.stdout(&done).await, "small");
            let size_bytes = done.result().output_files[0].digest.as_ref().unwrap().size_bytes;
            // The input plus "changed\n".
            assert_eq!(size_bytes, 100_008);
        }
        for content in [&b"small"[..], &large, b"#!/bin/true\n", b"inside"] {
            let digest = Digest::of(FUNCTION, content);
            let wire = bbb_reapi::ToProto::to_proto(&digest);
            assert!(rig.get(Some(&wire)).await == content, "{digest}");
        }
        assert_eq!(rig.disk.stats().damaged, 0);
    }
}

#[tokio::test]
async fn output_parents_are_made_but_not_outputs() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let script = "ls -d a/b a/b/c d e/f; cd a/b && ls | wc -l";
        let done = rig.run(Tree::default(), &command(script, &["a/b/c", "d", "e/f/g"])).await;
        let stdout = rig.stdout(&done).await;
        assert_eq!(stdout, "a/b\ne/f\n0\n");
    }
}

#[tokio::test]
async fn thousands_of_inputs_are_staged() {
    bbb_testing::needs!(Sandbox);
    let directories = bbb_testing::short_or_long(20, 100);
    for rig in Rig::all().await {
        let mut tree = Tree::default();
        for directory in 0..directories {
            let mut below = Tree::default();
            for file in 0..100 {
                below = below.file(&format!("f{file}"), format!("{directory} {file}").as_bytes());
            }
            tree = tree.below(&format!("d{directory}"), below);
        }
        let stdout = rig.stdout_of(tree, "find . -type f | wc -l; cat d*/f* | cksum").await;
        assert!(stdout.starts_with(&format!("{}\n", directories * 100)), "{stdout}");
        rig.wait_until_clean().await;
    }
}

#[tokio::test]
async fn actions_do_not_see_each_other() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let runs = (0..8).map(|number| {
            let rig = &rig;
            async move {
                let tree = Tree::default().file("shared", b"shared").file("mine", &[b'0' + number]);
                let script = "ls | tr '\\n' ' '; cat mine > out; sleep 0.1; ls | wc -l; cat out";
                rig.stdout_of(tree, script).await
            }
        });
        let all = futures::future::join_all(runs).await;
        for (number, stdout) in all.iter().enumerate() {
            assert_eq!(*stdout, format!("mine shared 3\n{number}"));
        }
    }
}

#[tokio::test]
async fn temporary_files_are_of_the_action_alone() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let script = "ls /tmp | wc -l; echo x > /tmp/mine; ls /build | wc -l; pwd";
    for _ in 0..2 {
        assert_eq!(rig.stdout_of(Tree::default(), script).await, "0\n0\n/build\n");
    }
    rig.wait_until_clean().await;
}

#[tokio::test]
async fn inputs_that_come_as_streams_or_cannot_be_linked_are_staged() {
    bbb_testing::needs!(Sandbox);
    for rig in [
        Rig::over(Mode::Namespaces, Tier::Remote, |_| {}).await,
        Rig::over(Mode::None, Tier::Remote, |_| {}).await,
        Rig::of_processes(4 << 30, Tier::Remote, |_| {}).await,
    ] {
        let mut tree = Tree::default();
        for number in 0..16 {
            let content = format!("{number}\n").repeat(40_000);
            tree = tree
                .file(&format!("f{number:02}"), content.as_bytes())
                .executable(&format!("x{number:02}"), content.as_bytes());
        }
        let script = "cat f* | md5sum; cat x* | md5sum; stat -c %a f* x* | sort | uniq -c";
        let stdout = rig.stdout_of(tree, script).await;
        let lines: Vec<_> = stdout.lines().map(str::trim).collect();
        assert_eq!(lines[0], lines[1]);
        assert_eq!(lines[2..], ["16 644", "16 755"]);
    }
}

#[tokio::test]
async fn reports_needed_and_fetched_bytes() {
    bbb_testing::needs!(Sandbox);
    for (tier, share) in [(Tier::Disk, 0), (Tier::Remote, 1)] {
        let rig = Rig::over(Mode::Namespaces, tier, |settings| settings.copied_files = 8).await;
        let tree = Tree::default().file("a", &[1; 1000]).file("b", &[2; 500]).file("c", &[1; 1000]);
        let action = rig.action(tree, &command("true", &[]), |_| {}).await;
        let updates = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&updates);
        let (_slot_grant, has_slot) = watch::channel(true);
        let report = TaskReporter::with_slot_signal(
            move |update| seen.lock().unwrap().push(update),
            has_slot,
        );
        rig.local.execute(rig.task(action), report).await;
        // A blob counts at each of its paths.
        let expected = Staged { needed_bytes: 2500, fetched_bytes: share * 2500 };
        assert!(
            updates.lock().unwrap().contains(&TaskUpdate::Staged(expected)),
            "{tier:?}: {updates:?}"
        );
    }
}

/// An overlay refuses to rename a directory of a lower layer (EXDEV), so such an action needs
/// `staging=plain`.
#[expect(deprecated, reason = "older clients say it in the command")]
#[tokio::test]
async fn an_action_that_asks_for_plain_files_may_rename_input_directories() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let tree = || {
        let files = (0..40).fold(Tree::default(), |tree, at| tree.file(&format!("f{at}"), b"same"));
        Tree::default().below("dir", files)
    };
    // Avoid `mv`, which falls back to copying.
    let rename = "perl -e 'rename(\"dir\", \"moved\") or die' && chmod 666 moved/f0 && echo changed > moved/f0";
    let mut plain = command(rename, &["moved/f39"]);
    plain.platform = crate::rig::platform("staging", "plain");
    for _ in 0..2 {
        let done = rig.run(tree(), &plain).await;
        let stderr = rig.stderr(&done).await;
        assert_eq!((done.code(), stderr.as_str()), (0, ""), "{}", done.error());
        assert_eq!(done.result().output_files.len(), 1);
    }
    // The store's files are unchanged.
    assert_eq!(rig.stdout_of(tree(), "cat dir/*; echo").await, "same".repeat(40) + "\n");
}

#[tokio::test]
async fn blobs_that_come_with_a_task_replace_reads_if_they_match() {
    let rig = Rig::new(Mode::None).await;
    let [right, wrong] = ["echo right", "echo wrong"].map(|it| command(it, &[]).encode_to_vec());
    let action = reapi::Action {
        command_digest: Some(Digest::of(FUNCTION, &right).to_proto()),
        input_root_digest: Some(Digest::empty(FUNCTION).to_proto()),
        ..reapi::Action::default()
    };
    let action = action.encode_to_vec();
    // The action names `right`. A task that carries `wrong` instead must read `right` from the
    // store.
    let run = async |command: &[u8]| {
        let mut task = rig.task(Digest::of(FUNCTION, &action));
        task.submission.blobs = InlineBlobs::new(&[action.clone().into(), command.to_vec().into()]);
        rig.stdout(&rig.execute(task).await).await
    };
    assert_eq!(run(&right).await, "right\n");
    rig.put(right).await;
    assert_eq!(run(&wrong).await, "right\n");
}
