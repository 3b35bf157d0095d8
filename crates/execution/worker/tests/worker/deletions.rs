//! Another program deletes the inputs of a running command.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bbb_sandbox::Mode;
use bbb_scheduler::{Outcome, Task};
use bbb_worker::{Executor as _, KeepExecRoots, TaskReporter};

use crate::rig::{Rig, Tree, command, until};

/// Waits for [`clean`].
pub(crate) const PAUSE: &str = "touch paused; until [ -s paused ]; do sleep 0.01; done";

fn find(rig: &Rig, name: &str) -> Vec<PathBuf> {
    let found = Command::new("find").arg(rig.disk.scratch()).args(["-name", name]).output();
    String::from_utf8(found.unwrap().stdout).unwrap().lines().map(PathBuf::from).collect()
}

/// For each of `names`, waits for a run to [`PAUSE`], and deletes all files of that name.
pub(crate) async fn clean(rig: &Rig, names: &[&str]) {
    for name in names {
        clean_matching(rig, &["-name", name]).await;
    }
}

/// Waits for a run to [`PAUSE`], and returns the file on which it waits.
async fn paused(rig: &Rig) -> PathBuf {
    let is_empty = |path: &PathBuf| path.metadata().is_ok_and(|it| it.len() == 0);
    let signal = || find(rig, "paused").into_iter().find(is_empty);
    until(|| signal().is_some()).await;
    signal().unwrap()
}

async fn clean_matching(rig: &Rig, conditions: &[&str]) {
    let signal = paused(rig).await;
    // It may complain, because the worker may be removing the folder of an earlier run.
    Command::new("find").arg(rig.disk.scratch()).args(conditions).arg("-delete").output().unwrap();
    fs::write(signal, "go").unwrap();
}

fn tree() -> Tree {
    Tree::default().below("d", Tree::default().file("a.log", b"a").symlink("b.log", "a.log"))
}

async fn task(rig: &Rig, script: &str) -> Task {
    rig.task(rig.action(tree(), &command(script, &[]), |_| {}).await)
}

/// Why the worker gives `task` back.
async fn fault(rig: &Rig, task: Task) -> String {
    match rig.local.execute(task, TaskReporter::to(drop)).await {
        Outcome::Failed(why) => why,
        Outcome::Decided(_) => panic!("the task has a result"),
    }
}

async fn copying() -> Rig {
    Rig::with(Mode::Namespaces, |settings| settings.copied_files = 8).await
}

#[tokio::test]
async fn a_command_that_has_lost_an_input_runs_again() {
    bbb_testing::needs!(Sandbox);
    for name in ["a.log", "b.log"] {
        for rig in [copying().await, Rig::pooling().await, Rig::portable().await] {
            let task = task(&rig, &format!("{PAUSE}; ls d")).await;
            let names = [name, "nothing"];
            let (done, ()) = tokio::join!(rig.execute(task), clean(&rig, &names));
            assert_eq!(rig.stdout(&done).await, "a.log\nb.log\n");
            assert!(rig.is_cached(&done).await);
        }
    }
}

#[tokio::test]
async fn the_shared_version_of_a_file_does_not_stand_in_for_a_deleted_one() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let shared = (0..200).fold(tree(), |tree, n| tree.file(&format!("f{n:03}"), b"f"));
    rig.stdout_of(shared.clone().file("main.c", b"old"), "true").await;
    let of_base = find(&rig, "main.c");
    let script = command(&format!("{PAUSE}; cat main.c"), &[]);
    let task = rig.task(rig.action(shared.file("main.c", b"new"), &script, |_| {}).await);
    let (why, ()) = tokio::join!(fault(&rig, task), async {
        until(|| !find(&rig, "paused").is_empty()).await;
        let of_delta = find(&rig, "main.c").into_iter().find(|path| !of_base.contains(path));
        fs::remove_file(of_delta.unwrap()).unwrap();
        clean(&rig, &["nothing"]).await;
    });
    assert!(why.contains("clean-up jobs"), "{why}");
}

#[tokio::test]
async fn a_command_does_not_hide_the_loss_by_writing_to_the_path() {
    bbb_testing::needs!(Sandbox);
    let rig = copying().await;
    let task = task(&rig, &format!("{PAUSE}; printf b >>d/a.log; cat d/a.log")).await;
    let (done, ()) = tokio::join!(rig.execute(task), clean(&rig, &["a.log", "nothing"]));
    assert_eq!(rig.stdout(&done).await, "ab");
}

#[tokio::test]
async fn a_job_that_deletes_by_age_is_noticed_for_each_kind_of_entry() {
    bbb_testing::needs!(Sandbox);
    for name in ["a.log", "b.log", "vacant"] {
        let rig = copying().await;
        let script = command(&format!("{PAUSE}; mkdir -p vacant"), &[]);
        let inputs = tree().below("vacant", Tree::default());
        let task = rig.task(rig.action(inputs, &script, |_| {}).await);
        let old = ["-name", name, "-mtime", "+7"];
        let job = async {
            clean_matching(&rig, &old).await;
            clean_matching(&rig, &old).await;
        };
        let (why, ()) = tokio::join!(fault(&rig, task), job);
        assert!(why.contains("clean-up jobs"), "{why}");
    }
}

#[tokio::test]
async fn the_empty_parent_of_an_output_counts_as_an_input() {
    bbb_testing::needs!(Sandbox);
    for rig in [copying().await, Rig::pooling().await, Rig::new(Mode::Namespaces).await] {
        let script = command(&format!("{PAUSE}; cp d/a.log made/a; true"), &["made/a"]);
        let task = rig.task(rig.action(tree(), &script, |_| {}).await);
        let old = ["-name", "made", "-empty", "-mtime", "+7"];
        let job = async {
            clean_matching(&rig, &old).await;
            clean_matching(&rig, &old).await;
        };
        let (why, ()) = tokio::join!(fault(&rig, task), job);
        assert!(why.contains("clean-up jobs"), "{why}");
    }
}

#[tokio::test]
async fn a_likeness_looks_like_its_input_and_is_no_younger_and_is_found_first() {
    bbb_testing::needs!(Sandbox);
    // So many that the clock ticks meanwhile.
    let inputs = (0..300).fold(tree(), |tree, n| tree.file(&format!("f{n:03}"), b"f"));
    let inputs = inputs.executable("tool", b"#!").below("vacant", Tree::default());
    for rig in [Rig::pooling().await, Rig::without_overlays().await, Rig::portable().await] {
        rig.stdout_of(inputs.clone(), "true").await;
        find(&rig, "nothing");
        for number in 0..2 {
            let script = command(&format!("{PAUSE} # {number}"), &[]);
            let mut task = rig.task(rig.action(inputs.clone(), &script, |_| {}).await);
            task.submission.runs_once = true;
            let (done, ()) = tokio::join!(rig.execute(task), async {
                let signal = paused(&rig).await;
                for name in ["a.log", "b.log", "d", "tool", "vacant"] {
                    check_likeness(&rig, signal.parent().unwrap(), name);
                }
                fs::write(signal, "go").unwrap();
            });
            assert!(rig.is_cached(&done).await);
        }
    }
}

fn check_likeness(rig: &Rig, exec_root: &Path, name: &str) {
    let mut found = find(rig, name);
    found.retain(|path| path.starts_with(exec_root.parent().unwrap()));
    assert!(found.len() == 2 && found[1].starts_with(exec_root), "{found:?}");
    let [likeness, input] = [0, 1].map(|index| found[index].symlink_metadata().unwrap());
    let looks = |it: &fs::Metadata| (it.mode(), it.len(), it.modified().unwrap());
    assert_eq!(looks(&likeness), looks(&input), "{name}");
    assert!(likeness.created().ok() <= input.created().ok(), "{name}");
    let changed = |it: &fs::Metadata| (it.ctime(), it.ctime_nsec());
    assert!(changed(&likeness) <= changed(&input), "{name}");
}

#[tokio::test]
async fn an_exec_root_is_kept_without_its_decoy() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::with(Mode::Namespaces, |settings| {
        (settings.copied_files, settings.keep) = (8, KeepExecRoots::Failed);
    })
    .await;
    rig.stdout_of(tree(), "true").await;
    find(&rig, "nothing");
    let message =
        rig.execute(task(&rig, "rm d/b.log; chmod 555 .; exit 1").await).await.response.message;
    assert!(message.contains("ran again"), "{message}");
    let kept = Path::new(message.split_once("exec root kept at ").unwrap().1);
    until(|| find(&rig, "a.log") == [kept.join("root/d/a.log")]).await;
    assert_eq!(fs::read(kept.join("root/d/a.log")).unwrap(), b"a");
}

/// Only a worker that is not root is locked out.
#[tokio::test]
async fn a_command_does_not_hide_the_loss_by_locking_the_directory() {
    bbb_testing::needs!(Sandbox);
    let rig = copying().await;
    let task = task(&rig, &format!("{PAUSE}; ls d; chmod 0 d")).await;
    let (done, ()) = tokio::join!(rig.execute(task), clean(&rig, &["a.log", "nothing"]));
    assert_eq!(rig.stdout(&done).await, "a.log\nb.log\n");
}

#[tokio::test]
async fn a_loss_in_both_runs_is_a_fault_of_the_worker() {
    bbb_testing::needs!(Sandbox);
    for names in [["a.log", "a.log"], ["a.log", "b.log"]] {
        let rig = copying().await;
        let (why, ()) = tokio::join!(fault(&rig, task(&rig, PAUSE).await), clean(&rig, &names));
        assert!(why.contains("clean-up jobs"), "{why}");
        until(|| rig.disk.recent_deletion().is_some()).await;
    }
}

#[tokio::test]
async fn a_command_that_deletes_its_input_runs_again_only_after_a_search() {
    bbb_testing::needs!(Sandbox);
    for rig in [copying().await, Rig::pooling().await] {
        for (number, runs_again) in [false, false, true].into_iter().enumerate() {
            if runs_again {
                find(&rig, "nothing");
            }
            let done = rig.execute(task(&rig, &format!("rm -r d # {number}")).await).await;
            assert_eq!(done.response.message.starts_with("ran again"), runs_again);
            assert!(rig.is_cached(&done).await);
        }
        let done = rig.execute(task(&rig, "ln d/a.log d/c; chmod +x d/c").await).await;
        assert_eq!(done.response.message, "");
    }
}

#[tokio::test]
async fn a_command_that_runs_once_passes_only_with_its_own_deletions() {
    bbb_testing::needs!(Sandbox);
    for has_default_network in [false, true] {
        let rig = Rig::with(Mode::Namespaces, |settings| {
            (settings.copied_files, settings.network) = (8, has_default_network);
        })
        .await;
        let once = async |script| {
            let mut task = task(&rig, script).await;
            task.submission.runs_once = !has_default_network;
            task
        };
        for cause in ["--cache_dir", "clean-up jobs"] {
            let (why, ()) = tokio::join!(fault(&rig, once(PAUSE).await), clean(&rig, &["a.log"]));
            assert!(why.contains(cause), "{why}");
        }
        let done = rig.execute(once("rm -r d").await).await;
        assert!(done.response.message.is_empty() && rig.is_cached(&done).await);
    }
}

#[tokio::test]
async fn a_slow_command_that_deletes_its_input_passes_in_the_next_attempt() {
    bbb_testing::needs!(Sandbox);
    let rig = copying().await;
    rig.stdout_of(tree(), "true").await;
    find(&rig, "nothing");
    let mut slow = task(&rig, "rm -r d; sleep 4").await;
    slow.submission.timeout = Duration::from_secs(8);
    let (why, done) =
        tokio::join!(fault(&rig, slow.clone()), rig.execute(Task { attempt: 2, ..slow }));
    assert!(why.starts_with("an input was deleted"), "{why}");
    assert!(rig.is_cached(&done).await);
}
