//! Another program reads the worker's folder, as `du`, a backup and the kubelet do.

use std::{fs, path::PathBuf, process::Command};

use crate::rig::{Rig, Tree, command, until};

/// Reads all files of the worker, and returns the one on which a command waits.
fn read_everything(rig: &Rig) -> Option<PathBuf> {
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlx", "waiting"]).arg(rig.disk.dir()).output().unwrap();
    str::from_utf8(&found.stdout).unwrap().lines().next().map(PathBuf::from)
}

#[tokio::test]
async fn a_command_that_replaces_its_inputs_runs_once_and_keeps_its_exit_code() {
    bbb_testing::needs!(Sandbox);
    let tree = Tree::default().file("edited", b"old").file("removed", b"");
    for rig in Rig::all().await {
        for (runs_once, code) in [(true, 0), (false, 0), (false, 3)] {
            // Only the first run gets an answer, so a second one would time out.
            let script = format!(
                "sed -i s/old/new/ edited; rm removed; echo waiting >gate
                 while [ -s gate ]; do sleep 0.01; done; cat edited; exit {code}"
            );
            let mut task = rig.task(rig.action(tree.clone(), &command(&script, &[]), |_| {}).await);
            task.submission.runs_once = runs_once;
            let (done, ()) = tokio::join!(rig.execute(task), async {
                until(|| read_everything(&rig).is_some()).await;
                fs::write(read_everything(&rig).unwrap(), "").unwrap();
            });
            assert_eq!((done.code(), done.result().exit_code), (0, code));
            assert_eq!(rig.stdout(&done).await, "new");
        }
        assert_eq!(rig.disk.external_entries().damage_count(), 0);
    }
}
