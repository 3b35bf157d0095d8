//! A machine that runs out of memory, played by a small cgroup v1 around the launcher.
//!
//! The tests need the right to create that group. `scripts/kernel-trial` checks the same on cgroup
//! v2.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use bbb_sandbox::{Error, Exit, Sandbox};

use crate::rig::{Rig, until};

/// Needs 200 MB and exits 0 even if it is killed for that, like a configure test.
const HOG: &str = "dd if=/dev/zero of=/dev/null bs=200M count=1; exit 0";

/// A sandbox on a machine with 64 MiB.
struct SmallMachine {
    rig: Rig,
    group: PathBuf,
}

impl SmallMachine {
    /// Starts the launcher in a mount namespace that the shell command `mounts` has changed.
    async fn start(mounts: &str) -> Option<Self> {
        let Some(group) = create_group() else {
            let has_v1 = fs::exists("/sys/fs/cgroup/memory").unwrap();
            bbb_testing::skip(if has_v1 {
                "cannot create a cgroup"
            } else {
                bbb_testing::NO_CGROUP_V1
            });
            return None;
        };
        fs::write(group.join("memory.limit_in_bytes"), "64M").unwrap();
        fs::write(group.join("memory.swappiness"), "0").unwrap();
        let script = format!(
            "#!/bin/sh -e\necho $$ >'{}/cgroup.procs'\nexec unshare --mount sh -ec '{mounts}; exec \"$0\"' '{}'",
            group.display(),
            env!("CARGO_BIN_EXE_bbb-launcher")
        );
        let rig = Rig::configured(|config| {
            let launcher = config.folders[0].join("launcher");
            // Written by a child: a descriptor of this process could leak into another test's fork
            // ("text file busy").
            let write = ["-c", r#"echo "$0" >"$1" && chmod +x "$1""#, &script];
            assert!(Command::new("sh").args(write).arg(&launcher).status().unwrap().success());
            config.launcher = Some(launcher);
        })
        .await;
        Some(Self { rig, group })
    }

    async fn run_hog(&self, memory_bytes: Option<u64>) -> Result<Exit, Error> {
        let mut request = self.rig.stage().script(&self.rig.sandbox, HOG);
        request.limits.memory_bytes = memory_bytes;
        self.rig.sandbox.run(request).await
    }

    async fn stop(self) {
        drop(self.rig);
        until(|| fs::remove_dir(&self.group).is_ok()).await;
    }
}

fn create_group() -> Option<PathBuf> {
    let membership = fs::read_to_string("/proc/self/cgroup").ok()?;
    let (_, own) = membership.lines().find_map(|line| line.split_once(":memory:"))?;
    Some(tempfile::tempdir_in(format!("/sys/fs/cgroup/memory{own}")).ok()?.keep())
}

#[tokio::test]
async fn a_kill_by_the_machine_is_an_error_for_its_victim_only() {
    let Some(machine) = SmallMachine::start("true").await else { return };
    let rig = &machine.rig;
    let bystander = rig.stage();
    // It blocks without allocating, so it never triggers the out-of-memory killer itself.
    let request = bystander
        .script(&rig.sandbox, "mkfifo /tmp/end; exec 3<>/tmp/end; echo started; read line <&3");
    let hogs = async {
        until(|| !bystander.stdout().is_empty()).await;
        for limit in [None, Some(1 << 30)] {
            let ended = machine.run_hog(limit).await;
            assert_matches!(ended, Err(Error::OutOfMemory(_)), "{limit:?}: {ended:?}");
        }
        let exit = machine.run_hog(Some(20 << 20)).await.unwrap();
        assert!(exit.out_of_memory, "its own limit is no fault of the machine");
        let end = fs::File::options().read(true).write(true).open(bystander.folder.join("tmp/end"));
        std::io::Write::write_all(&mut end.unwrap(), b"\n").unwrap();
    };
    let (finished, ()) = tokio::join!(rig.run(&bystander, request), hogs);
    assert_eq!((finished.code(), finished.exit.out_of_memory), (0, false));
    assert_eq!(rig.script("kill -KILL $$").await.code(), 137, "not every SIGKILL is one");
    machine.stop().await;
}

#[tokio::test]
async fn a_kill_is_noticed_where_control_groups_are_read_only() {
    let read_only = "mount -o remount,bind,ro /sys/fs/cgroup/memory";
    let Some(machine) = SmallMachine::start(read_only).await else { return };
    let ended = machine.run_hog(None).await;
    assert_matches!(ended, Err(Error::PossiblyOutOfMemory(_)));
    // Actions share the limit of the node, and see it.
    let finished = machine.rig.script("cat /sys/fs/cgroup/memory/memory.limit_in_bytes").await;
    assert_eq!(finished.stdout, format!("{}\n", 64 << 20), "{}", finished.stderr);
    machine.stop().await;
}

#[tokio::test]
async fn a_kill_is_noticed_where_control_groups_are_not_mounted() {
    let Some(machine) = SmallMachine::start("mount -t tmpfs none /sys/fs/cgroup").await else {
        return;
    };
    let ended = machine.run_hog(None).await;
    assert_matches!(ended, Err(Error::PossiblyOutOfMemory(_)));
    machine.stop().await;
}

#[tokio::test]
async fn a_leak_in_many_processes_is_measured_without_control_groups() {
    let read_only = "mount -o remount,bind,ro /sys/fs/cgroup/memory";
    let Some(machine) = SmallMachine::start(read_only).await else { return };
    // Each `dd` holds its buffer while it waits for its reader. The first kill ends the script.
    let script = "mkfifo /tmp/end; for _ in $(seq 10); do
        { dd if=/dev/zero bs=8M count=1; echo >/tmp/end; } | sleep 600 &
    done; read line </tmp/end";
    let rig = &machine.rig;
    let stage = rig.stage();
    let ended = rig.sandbox.run(stage.script(&rig.sandbox, script)).await;
    let Err(Error::PossiblyOutOfMemory(exit)) = ended else { panic!("{ended:?}") };
    let usage = exit.usage;
    assert!(usage.max_rss_bytes < 24 << 20, "{usage:?}");
    assert!(usage.peak_memory_bytes > Some(24 << 20), "{usage:?}");
    machine.stop().await;
}
