//! Plain folders pass their intact entries to the next action, and nothing else.

use std::{fs, os::unix::fs::MetadataExt as _, process::Command, sync::Arc};

use bbb_reapi::OutputPath;
use proptest::{collection::vec, prelude::*, sample::select};

use super::{
    Fixture, NodeSpec, any_tree, at, compile, host_path, is_same, open, package, shown, until,
};
use crate::{InputTimes, Pooling, Sharing, StagedInputs, StagingRequest};

/// Scripts for a folder whose `sdk/a` and `sdk/b` have the same names and sizes.
const CHANGES: &[&str] = &[
    "cat sdk/a/f1 sdk/link; ls sdk/b",
    "printf x | dd conv=notrunc of=sdk/a/f1; touch -r sdk/a/f2 sdk/a/f1",
    "python3 -c 'import mmap, os; m = mmap.mmap(os.open(\"sdk/a/f1\", 2), 0); m[0] = m[0] + 1'",
    "python3 -c 'import os; [os.setxattr(it, \"user.a\", b\"\") for it in (\"sdk/a\", \"sdk/b/f1\")]'",
    "mv sdk/a sdk/c; mv sdk/b sdk/a; mv sdk/c sdk/b",
    "mv sdk/a/f1 sdk/a/f2; mv sdk/b/f1 sdk/a",
    "mv sdk/a elsewhere; ln -s ../elsewhere sdk/a",
    "ln sdk/a/f1 sdk/b/new; touch -r sdk sdk/b",
    "ln -sf b/f1 sdk/link; rm sdk/a/f1; mkfifo sdk/a/f1",
    "chmod 0 sdk/a/f1 sdk/b; chmod 555 sdk/a",
    "rm -r sdk",
];

/// Prints what [`shown`] does not see.
const ATTRIBUTES: &str = "find . -printf '%p %m %n %A@\\n'
    find . -exec python3 -c 'import os, sys; print(*map(os.listxattr, sys.argv[1:]))' {} +";

fn sdk() -> NodeSpec {
    NodeSpec::directory([
        ("a", package("a", 20)),
        ("b", package("b", 20)),
        ("link", NodeSpec::symlink("a/f1")),
    ])
}

impl Fixture {
    async fn lend_with(
        &self,
        tree: &NodeSpec,
        change: impl FnOnce(&mut StagingRequest, &mut Pooling),
    ) -> Arc<StagedInputs> {
        let mut request = self.request(tree).await;
        let mut pooling = Pooling { group: String::new(), copied_files: 0, max_bytes: u64::MAX };
        change(&mut request, &mut pooling);
        request.sharing = Sharing::InTurn(pooling);
        self.staging.stage(request).await.unwrap().0
    }

    async fn lend(&self, tree: &NodeSpec) -> Arc<StagedInputs> {
        self.lend_with(tree, |_, _| {}).await
    }
}

fn run(inputs: &StagedInputs, script: &str) -> String {
    let mut shell = Command::new("/bin/sh");
    shell.env("PATH", "/usr/bin:/bin").args(["-c", script]).current_dir(&inputs.top);
    String::from_utf8(shell.output().unwrap().stdout).unwrap()
}

#[tokio::test]
async fn no_change_reaches_the_next_action_but_intact_files_do() {
    bbb_testing::needs!(ExactCtimes, Program("python3"));
    // On tmpfs, a write through `mmap` sets no ctime.
    for (parent, is_reused) in [(std::env::temp_dir(), true), ("/dev/shm".into(), false)] {
        let fixture = Fixture::in_folder(tempfile::tempdir_in(parent).unwrap(), 1 << 30, 1 << 20);
        let tree = NodeSpec::directory([("sdk", sdk()), ("intact", NodeSpec::file("x"))]);
        let first = fixture.lend(&tree).await;
        let (intact, attributes) = (open(&first, "intact"), run(&first, ATTRIBUTES));
        assert!(attributes.contains("[] []"), "{attributes}");
        drop(first);
        for script in CHANGES {
            run(&*fixture.lend(&tree).await, script);
            let next = fixture.lend(&tree).await;
            assert_eq!(run(&next, ATTRIBUTES), attributes, "{script}");
            assert_eq!(shown(&next), tree, "{script}");
            assert_eq!(is_same(&intact, &next, "intact"), is_reused, "{script}");
        }
        assert_eq!(fixture.disk.external_entries().damage_count(), 0);
    }
}

#[tokio::test]
async fn a_write_in_the_same_tick_as_the_staging_is_noticed() {
    let fixture = Fixture::new(1 << 30);
    for _ in 0..30 {
        let inputs = fixture.lend(&compile("old")).await;
        assert_eq!(fs::read(inputs.top.join("main.c")).unwrap(), b"old");
        fs::write(inputs.top.join("main.c"), "new").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_right_after_the_check_of_a_file_is_noticed() {
    bbb_testing::needs!(ExactCtimes);
    let fixture = Fixture::new(1 << 30);
    let tree = at("sdk", package("sdk", 1000));
    let first = fixture.lend(&tree).await;
    let (folder, file) = (open(&first, "sdk"), open(&first, "sdk/f0"));
    run(&first, "cat sdk/*");
    drop(first);
    // The check resets the access time, and then goes on to the other files.
    while file.metadata().unwrap().accessed().unwrap() != bbb_disk::input_mtime() {
        std::hint::spin_loop();
    }
    rustix::fs::unlinkat(folder, "f0", rustix::fs::AtFlags::empty()).unwrap();
    assert!(fixture.lend(&tree).await.top.join("sdk/f0").exists());
}

#[tokio::test]
async fn the_pools_own_renames_and_removals_are_no_damage_while_old_trees_await_removal() {
    bbb_testing::needs!(ExactCtimes);
    let fixture = Fixture::new(1 << 30);
    let library = NodeSpec::directory([("a", package("a", 40)), ("b", package("b", 2))]);
    let library = at("lib", library);
    // A folder that waits for the remover keeps its nodes alive in the same way.
    let mut held_back = Vec::new();
    let part = at("runfiles/a", package("a", 40));
    for (tree, path) in [(&library, "lib/a"), (&library, "lib/a"), (&part, "runfiles/a")] {
        let inputs = fixture.lend(tree).await;
        held_back.push((open(&inputs, path), Arc::clone(&inputs.root)));
    }
    let inodes: Vec<_> = held_back.iter().map(|(part, _)| part.metadata().unwrap().ino()).collect();
    assert_eq!(inodes, [inodes[0]; 3]);
    until(|| fixture.layer_count() == 1).await;
    let store = fixture.disk.external_entries();
    while fixture.layer_count() > 0 {
        store.evict(u64::MAX).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(store.damage_count(), 0);
}

#[tokio::test]
async fn folders_come_back_after_a_cleaner_has_deleted_the_empty_pool() {
    bbb_testing::needs!(ExactCtimes);
    let fixture = Fixture::new(1 << 30);
    until(|| fs::remove_dir(fixture.disk.scratch().join("trees")).is_ok()).await;
    let file = open(&*fixture.lend(&sdk()).await, "a/f1");
    assert!(is_same(&file, &*fixture.lend(&sdk()).await, "a/f1"));
}

#[tokio::test]
async fn runfiles_go_to_the_next_test_of_the_group_unless_they_are_still_in_use() {
    bbb_testing::needs!(ExactCtimes);
    let fixture = Fixture::new(1 << 30);
    let first = fixture.lend(&at("one", sdk())).await;
    let file = open(&first, "one/a/f1");
    run(&first, "mkdir one/a/__pycache__");
    drop(first);
    let second = fixture.lend(&at("two", sdk())).await;
    assert!(is_same(&file, &second, "two/a/f1"));
    drop(second);
    let other = fixture.lend_with(&at("two", sdk()), |_, it| it.group = "other".into()).await;
    assert!(!is_same(&file, &other, "two/a/f1"));
    fixture.lend(&at("two", sdk())).await.set_in_use(true);
    assert!(!is_same(&file, &*fixture.lend(&at("two", sdk())).await, "two/a/f1"));
}

#[tokio::test]
async fn the_parents_of_outputs_do_not_stay() {
    let fixture = Fixture::new(1 << 30);
    let tree = at("sdk", sdk());
    fixture.lend(&tree).await;
    let directories = ["sdk", "sdk/a", "sdk/a/out"].map(|path| OutputPath::new(path).unwrap());
    let inputs = fixture.lend_with(&tree, |it, _| it.directories = directories.into()).await;
    assert_eq!(run(&inputs, "stat -c %Y sdk/a sdk/a/out"), "946684800\n946684800\n");
    drop(inputs);
    assert_eq!(shown(&*fixture.lend(&tree).await), tree);
}

#[tokio::test]
async fn a_large_toolchain_is_shared_below_the_folders() {
    let fixture = Fixture::new(1 << 30);
    let tree = NodeSpec::directory([("tools", package("tools", 200)), ("sdk", sdk())]);
    let lend = || fixture.lend_with(&tree, |_, it| it.max_bytes = 400 << 10);
    let (first, second) = tokio::join!(lend(), lend());
    assert_eq!([shown(&first), shown(&second)], [tree.clone(), tree]);
    assert!(is_same(&open(&first, "tools/f1"), &second, "tools/f1"));
    assert!(host_path(&first, "sdk/a/f1").starts_with(&first.top));
}

#[tokio::test]
async fn all_entries_get_the_time_of_the_new_tree() {
    let fixture = Fixture::new(1 << 30);
    let mut times = Vec::new();
    for source in ["1", "2", "1"] {
        let tree = NodeSpec::directory([("sdk", sdk()), ("main.c", NodeSpec::file(source))]);
        let inputs = fixture
            .lend_with(&tree, |it, _| {
                it.times = InputTimes::Uniform {
                    action: Some(it.tree.digest()),
                    has_generated_later: true,
                }
            })
            .await;
        times.push(run(&inputs, "find . -printf '%Ts\\n' | uniq").trim().parse::<u64>().unwrap());
    }
    assert!(times[0] != times[1] && times[0] == times[2], "{times:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(8, 200)))]

    #[test]
    fn each_action_has_its_own_tree_whatever_others_have_done(
        actions in vec((any_tree(), 0..3_usize, select(&[
            "true", "rm -r src/a */f1", "mv src/a src/b", "echo | tee */f2 src/* src/*/* src/*/new",
        ])), 10),
    ) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let fixture = Fixture::new(1 << 30);
            let mut running = Vec::new();
            for (tree, survivors, script) in actions {
                running.insert(0, fixture.lend(&tree).await);
                assert_eq!(shown(&running[0]), tree);
                run(&running[0], script);
                running.truncate(survivors);
            }
            assert_eq!(fixture.disk.external_entries().damage_count(), 0);
            running.clear();
            until(|| fixture.layer_count() as u64 == fixture.disk.stats().externals).await;
        });
    }
}
