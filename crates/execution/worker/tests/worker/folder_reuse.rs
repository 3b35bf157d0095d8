//! A reused folder leaks nothing from one action to the next.

use std::assert_matches;
use std::path::PathBuf;

use bbb_sandbox::Mode;
use bbb_scheduler::Outcome;
use bbb_worker::{Executor as _, TaskReporter};
use rustix::process::{Pid, Signal, kill_process};

use crate::rig::{Rig, Tree, command, until};

/// Leaves something wherever an action can.
const DIRTY: &str = "echo x > made; mkdir -p a/b; echo x > a/b/c; echo x > /tmp/left; \
    mkdir /tmp/a; chmod 700 /tmp; chmod 555 .; echo out; echo err >&2";

/// Lists the exec root and `/tmp`.
const LIST_ALL: &str = "stat -c '%n %a %s' . /tmp; ls -A /tmp; ls -A";

async fn rig(copied_files: u64) -> Rig {
    Rig::with(Mode::Namespaces, |settings| {
        settings.copied_files = copied_files;
        settings.spare_folders = 2;
    })
    .await
}

#[tokio::test]
async fn an_action_sees_nothing_of_the_one_before() {
    bbb_testing::needs!(Sandbox);
    // With plain exec roots and with overlays.
    for copied_files in [8, 0] {
        let (rig, fresh) = (rig(copied_files).await, rig(copied_files).await);
        let looked = fresh.run(Tree::default(), &command(LIST_ALL, &[])).await;
        let expected = fresh.stdout(&looked).await;
        for _ in 0..3 {
            let tree = Tree::default().file("input", b"i");
            let dirty = rig.run(tree, &command(DIRTY, &["made"])).await;
            assert_eq!(dirty.result().exit_code, 0);
            // Only an emptied folder is taken again; until then another one would be made.
            until(|| rig.folders().iter().all(|folder| !folder.join("root/made").exists())).await;
            let looked = rig.run(Tree::default(), &command(LIST_ALL, &[])).await;
            assert_eq!(rig.stdout(&looked).await, expected);
            assert_eq!(rig.stderr(&looked).await, "");
        }
        // An extra folder can exist while an emptied one is being checked.
        until(|| rig.folders().len() <= 2).await;
    }
}

#[tokio::test]
async fn folder_is_not_reused_after_network_access() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::with(Mode::Namespaces, |settings| {
        settings.spare_folders = 2;
        settings.network = true;
    })
    .await;
    rig.run(Tree::default(), &command("true", &[])).await;
    rig.wait_until_clean().await;
}

#[tokio::test]
async fn folder_is_not_reused_after_the_launcher_died() {
    bbb_testing::needs!(Sandbox);
    let rig = rig(8).await;
    let script = command("echo started; sleep 600", &[]);
    let task = rig.task(rig.action(Tree::default(), &script, |_| {}).await);
    let kill = async {
        let size = |folder: PathBuf| folder.join("stdout").metadata().map_or(0, |file| file.len());
        until(|| rig.folders().into_iter().any(|folder| size(folder) > 0)).await;
        let launcher = rig.sandbox().launcher_process().await.try_into().unwrap();
        kill_process(Pid::from_raw(launcher).unwrap(), Signal::KILL).unwrap();
    };
    let (outcome, ()) = tokio::join!(rig.local.execute(task, TaskReporter::to(|_| {})), kill);
    assert_matches!(outcome, Outcome::Failed(_));
    rig.wait_until_clean().await;
}
