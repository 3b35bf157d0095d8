//! The sandbox in which commands can run containers. The suite `docker` has a real daemon.

use std::{fs, io::Write as _, path::Path};

use bbb_sandbox::{Limits, LoopbackPort, Request};

use crate::rig::{Finished, Rig, is_running, marker, until};

/// Lifts every limit in reach, and enters a new cgroup as a container does.
const IN_CONTAINER: &str =
    "cd /sys/fs/cgroup; mkdir -p docker/one; echo 0 >docker/one/cgroup.procs || exit 9
    for file in memory.max pids.max docker/memory.max; do echo max >$file; done 2>/dev/null
    mkdir /tmp/v1; mount -t cgroup -o memory v1 /tmp/v1 && echo -1 >/tmp/v1/memory.limit_in_bytes";

async fn rig() -> Rig {
    Rig::configured(|config| config.containers = true).await
}

async fn run_limited(rig: &Rig, limits: Limits, script: &str) -> Finished {
    let staged = rig.stage();
    let request = staged.script(&rig.sandbox, &format!("{IN_CONTAINER}\n{script}"));
    rig.run(&staged, Request { limits, ..request }).await
}

#[tokio::test]
async fn root_has_other_ids_and_a_network_that_no_later_command_gets() {
    bbb_testing::needs!(Root, Sandbox);
    let rig = rig().await;
    let script = "id -u; touch file; chown 65535:999 file; chown 65536 file; stat -c %u:%g file
        cat /proc/sys/net/ipv4/ip_default_ttl; echo 7 >/proc/sys/net/ipv4/ip_default_ttl &&
        mkdir /sys/fs/cgroup/mine && echo 0 >/proc/self/oom_score_adj && echo changed";
    for _ in 0..2 {
        assert_eq!(rig.script(script).await.stdout, "0\n65535:999\n64\nchanged\n");
    }
}

#[tokio::test]
async fn root_gets_nothing_of_the_host() {
    bbb_testing::needs!(Root, Sandbox);
    let attempts = [
        "umount -l /usr",
        "mount -o remount,bind,rw /usr",
        "mount -o remount,bind,dev,suid /tmp",
        "find /.folders -mindepth 2 | grep .",
        "mknod /tmp/zero c 1 5",
        "cat /proc/1/environ",
        "ls /proc/1/root/",
        "test -r /etc/shadow",
        "test -w /proc/sys/kernel/core_pattern",
        "test -w /sys/devices/system/cpu/uevent",
        "test -w /sys/fs/cgroup/cgroup.max.depth",
    ];
    let script = attempts.map(|it| format!("{it} && echo '{it}'\n")).concat() + "echo tried";
    assert_eq!(rig().await.script(&script).await.stdout, "tried\n");
}

#[tokio::test]
async fn limits_cover_cgroups_below_the_commands() {
    bbb_testing::needs!(Root, Sandbox);
    let rig = rig().await;
    let limits = Limits { memory_bytes: Some(32 << 20), processes: Some(20), ..Limits::default() };
    let small = run_limited(&rig, limits, "dd if=/dev/zero of=/dev/null bs=1M count=1").await;
    assert_eq!((small.code(), small.exit.out_of_memory), (0, false), "{small:?}");
    let large = run_limited(&rig, limits, "dd if=/dev/zero of=/dev/null bs=80M count=1").await;
    assert!(large.exit.out_of_memory, "{large:?}");
    let forking = run_limited(&rig, limits, "for n in $(seq 40); do sleep 60 & echo; done").await;
    assert!((10..20).contains(&forking.stdout.len()), "{forking:?}");
}

#[tokio::test]
async fn frozen_processes_and_their_cgroups_end_with_the_command() {
    bbb_testing::needs!(Root, Sandbox);
    fn has_cgroup(folder: &Path, name: &str) -> bool {
        let mut children = fs::read_dir(folder).into_iter().flatten().flatten();
        children.any(|it| {
            it.file_name() == name
                || it.file_type().unwrap().is_dir() && has_cgroup(&it.path(), name)
        })
    }
    let (rig, marker) = (rig().await, marker(90));
    let script = format!(
        "set -e; cd /sys/fs/cgroup; mkdir -p a/{marker}; sleep {marker} &
         until grep -q ^sleep /proc/$!/comm; do :; done
         echo $! >a/{marker}/cgroup.procs; echo 1 >a/cgroup.freeze"
    );
    assert_eq!(rig.script(&script).await.code(), 0);
    assert!(!is_running(&marker));
    until(|| !has_cgroup("/sys/fs/cgroup".as_ref(), &marker)).await;
}

#[tokio::test]
async fn the_caller_serves_a_loopback_port() {
    bbb_testing::needs!(Root, Sandbox);
    let rig = rig().await;
    let staged = rig.stage();
    let (listener, mut listeners) = tokio::sync::mpsc::channel(1);
    let mut request = staged.program(&rig.sandbox, &["bash", "-c", "cat </dev/tcp/127.0.0.1/81"]);
    request.loopback_port = Some(LoopbackPort { number: 81, listener });
    std::thread::spawn(move || listeners.blocking_recv().unwrap().accept()?.0.write_all(b"served"));
    assert_eq!(rig.run(&staged, request).await.stdout, "served");
}
