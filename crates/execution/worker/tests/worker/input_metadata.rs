//! Inodes, times, modes and extended attributes of inputs are the same on every staging method.

use std::{assert_matches, collections::BTreeSet, fs, os::unix::fs::PermissionsExt as _};

use bbb_digest::Digest;
use bbb_reapi::proto::reapi::command::EnvironmentVariable;
use bbb_sandbox::Mode;
use bbb_scheduler::Outcome;
use bbb_worker::{Executor as _, TaskReporter};
use rustix::fs::XattrFlags;

use crate::rig::{FUNCTION, Rig, Tier, Tree, command};

/// Large enough not to be served from memory.
const LARGE: &[u8] = &[7; 200_000];

/// Overlays, copies, and a store that cannot be linked to.
async fn writable_methods() -> Vec<Rig> {
    vec![
        Rig::new(Mode::Namespaces).await,
        Rig::plain(|_| {}).await,
        Rig::over(Mode::Namespaces, Tier::Remote, |_| {}).await,
    ]
}

async fn all_methods() -> Vec<Rig> {
    let mut rigs = writable_methods().await;
    rigs.push(Rig::without_overlays().await);
    rigs
}

fn one_of_each() -> Tree {
    Tree::default()
        .file("empty", b"")
        .file("large", LARGE)
        .file("small", b"x")
        .executable("large.sh", LARGE)
        .executable("small.sh", b"x")
        .symlink("link", "small")
}

/// A tree with duplicates, and one that is staged above it and repeats its blobs.
fn base_and_layer() -> [Tree; 2] {
    let base = one_of_each().below("a", one_of_each()).below("b", Tree::default());
    [base.clone(), base.below("c", one_of_each())]
}

#[tokio::test]
async fn every_input_path_has_its_own_inode() {
    bbb_testing::needs!(Sandbox);
    for rig in all_methods().await {
        // `one_of_each` has five files. The base contains it twice, and the second tree three
        // times.
        for (tree, files) in base_and_layer().into_iter().zip(["10\n", "15\n"]) {
            let script = "find . -type f -exec stat -c %d:%i {} + | sort -u | wc -l";
            assert_eq!(rig.stdout_of(tree, script).await, files, "{}", rig.local.staging_choice());
        }
    }
}

#[tokio::test]
async fn inputs_and_output_parents_have_one_time() {
    bbb_testing::needs!(Sandbox);
    for rig in all_methods().await {
        let only_directories = Tree::default().below("a", Tree::default());
        for tree in base_and_layer().into_iter().chain([only_directories]) {
            let list = command("find . -printf '%T@\\n' | sort -u", &["a/new/out"]);
            let done = rig.run(tree, &list).await;
            // 2000-01-01, the time of all inputs that declare none.
            assert_eq!(rig.stdout(&done).await, "946684800.0000000000\n");
        }
    }
}

#[tokio::test]
async fn distinct_times_are_the_same_with_each_method_unless_the_task_declines_them() {
    bbb_testing::needs!(Sandbox);
    let tree = one_of_each().below("bazel-out", one_of_each());
    let script = command("find . -printf '%T@ %p\\n' | sort", &["bazel-out/new/out"]);
    let mut test = script.clone();
    let variable = EnvironmentVariable { name: "TEST_TARGET".into(), value: "//a".into() };
    test.environment_variables.push(variable);
    let mut rigs = all_methods().await;
    rigs.push(Rig::pooling().await);
    // With so little space for the folder, `bazel-out` is in an overlay below it.
    rigs.push(Rig::with(Mode::Namespaces, |settings| settings.plain_bytes = 500_000).await);
    // A test sees one time for directories, one for the symlinks, and one for each content.
    for (command, has_distinct_times, count) in
        [(&script, true, 2), (&test, true, 5), (&script, false, 1), (&test, false, 1)]
    {
        let mut views = BTreeSet::new();
        for rig in &rigs {
            let mut task = rig.task(rig.action(tree.clone(), command, |_| {}).await);
            task.submission.has_distinct_times = has_distinct_times;
            views.insert(rig.stdout(&rig.execute(task).await).await);
        }
        let lines = views.iter().flat_map(|view| view.lines());
        let times: BTreeSet<_> = lines.map(|line| line.split('.').next()).collect();
        assert_eq!((views.len(), times.len()), (1, count), "{views:#?}");
    }
}

#[tokio::test]
async fn inputs_are_writable_and_the_next_action_sees_the_originals() {
    bbb_testing::needs!(Sandbox);
    for rig in writable_methods().await {
        let script = "set -e; stat -c '%a %s' small a/large a/small.sh
            for file in $(find . -type f); do printf y >>$file; chmod 600 $file; done; cat small";
        for tree in base_and_layer() {
            assert_eq!(rig.stdout_of(tree, script).await, "644 1\n644 200000\n755 1\nxy");
        }
    }
}

#[tokio::test]
async fn duplicates_that_exceed_the_cache_are_refused() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::within(4 << 20, Mode::Namespaces, |_| {}).await;
    let tree = (0..30).fold(Tree::default(), |tree, name| tree.file(&name.to_string(), LARGE));
    let action = rig.action(tree, &command("true", &[]), |_| {}).await;
    let outcome = rig.local.execute(rig.task(action), TaskReporter::to(|_| {})).await;
    assert_matches!(&outcome, Outcome::Failed(why) if why.contains("--cache_size"));
}

#[tokio::test]
async fn extended_attributes_reach_neither_the_store_nor_other_actions() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let script = r#"head -c 2000000 /dev/zero >out
        python3 -c 'import os; os.setxattr("out", "user.mark", b"1")' && chmod 400 out"#;
    let done = rig.run(Tree::default(), &command(script, &["out"])).await;
    assert_eq!(done.result().exit_code, 0, "{}", rig.stderr(&done).await);
    let content = vec![0; 2_000_000];
    let digest = Digest::of(FUNCTION, &content);
    let hex = digest.hex();
    let name = format!("cas/%/{FUNCTION}/{}/{hex}-{}", &hex.as_str()[..2], content.len());
    let stored = fs::File::open(rig.disk.dir().join(name)).unwrap();
    assert!(rustix::fs::fgetxattr(&stored, "user.mark", &mut [0; 8][..]).is_err());

    // As an earlier version would have stored it.
    stored.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
    for name in ["user.mark", "user.overlay.metacopy"] {
        rustix::fs::fsetxattr(&stored, name, b"", XattrFlags::empty()).unwrap();
    }
    stored.set_permissions(fs::Permissions::from_mode(0o444)).unwrap();
    let mut tree = Tree::default();
    tree.directory.files.push(Tree::node("in", &content));
    let script = r#"wc -c <in; python3 -c 'import os; print("user.mark" in os.listxattr("in"))'"#;
    assert_eq!(rig.stdout_of(tree, script).await, "2000000\nFalse\n");
}
