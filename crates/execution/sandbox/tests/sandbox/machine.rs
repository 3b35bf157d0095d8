//! What a command sees of the machine: CPUs, `/sys`, `/dev/shm`, and the state that a process
//! inherits.

use std::fs;

use bbb_sandbox::{Enforced, Mode, Sandbox};

use crate::rig::Rig;

#[tokio::test]
async fn nproc_is_the_cpu_limit_rounded_up() {
    bbb_testing::needs!(Sandbox);
    let all = rustix::thread::sched_getaffinity(None).unwrap().count();
    for rig in Rig::all().await {
        for (thousandths, cpus) in
            [(Some(500), 1), (Some(1000), 1), (Some(1001), all.min(2)), (None, all)]
        {
            let staged = rig.stage();
            let mut request = staged.script(&rig.sandbox, "nproc");
            request.limits.cpu_thousandths = thousandths;
            assert_eq!(
                rig.run(&staged, request).await.stdout,
                format!("{cpus}\n"),
                "{thousandths:?}"
            );
        }
    }
}

#[tokio::test]
async fn sys_shows_the_topology_read_only_and_nothing_else() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let outside = std::process::Command::new("lscpu").arg("--parse").env_clear().output().unwrap();
    let inside = rig.script("lscpu --parse").await;
    assert_eq!((inside.code(), inside.stdout.as_bytes()), (0, &*outside.stdout), "{inside:?}");
    let mut shown =
        ["cpu", "memory", "node"].map(|name| format!("/sys/devices/system/{name}")).to_vec();
    shown.retain(|path| fs::exists(path).unwrap());
    let listed = rig.script("echo /sys/* /sys/*/* /sys/devices/*/*").await.stdout;
    assert_eq!(
        listed,
        format!("/sys/devices /sys/fs /sys/devices/system /sys/fs/cgroup {}\n", shown.join(" "))
    );
    let modes = rig.script("grep ' /sys/' /proc/mounts | cut -d' ' -f4 | cut -d, -f1 | uniq").await;
    assert_eq!(modes.stdout, "ro\n");
}

#[tokio::test]
async fn enforced_limits_are_visible_as_in_a_container() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let enforced = rig.sandbox.features().limits;
    let script = "cd /sys/fs/cgroup; cat memory.max cpu.max memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us
        grep -cv ':/$' /proc/self/cgroup; grep ' cgroup' /proc/mounts | grep -v ' ro,'";
    // The second action gets the group of the first.
    for (memory_bytes, thousandths) in [(100 << 20, 500), (200 << 20, 700)] {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, script);
        request.limits.memory_bytes = Some(memory_bytes);
        request.limits.cpu_thousandths = Some(thousandths);
        let finished = rig.run(&staged, request).await;
        let shows =
            |number: u64| finished.stdout.split_whitespace().any(|it| it == number.to_string());
        assert_eq!(shows(memory_bytes), enforced.memory == Enforced::Action, "{finished:?}");
        assert_eq!(
            // The quota in microseconds, for a period of 100 ms.
            shows(u64::from(thousandths) * 100),
            enforced.cpu == Enforced::Action,
            "{finished:?}"
        );
        // Runtimes append the path of their group to the mount point.
        assert!(
            enforced.memory != Enforced::Action || finished.stdout.ends_with("\n0\n"),
            "{finished:?}"
        );
    }
}

#[tokio::test]
async fn calls_that_work_in_a_container_work() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let script = "
import ctypes, os, resource, subprocess
from socket import *
hosts = [('localhost', AF_INET), ('localhost', AF_UNSPEC), ('127.0.0.1', AF_INET)]
hosts += [('::1', AF_INET6), ('::1', AF_UNSPEC)] * os.path.exists('/proc/net/if_inet6')
for host, family in hosts:
    getaddrinfo(host, 80, family, flags=AI_ADDRCONFIG)
for pid in os.getpid(), subprocess.Popen(['sleep', '100']).pid:
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (99, 99))
socket().bind(('127.0.0.1', 80))
socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP)
assert ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512)) >= 0
print('done')";
    // The second action reuses the network namespace.
    for _ in 0..2 {
        let staged = rig.stage();
        let finished =
            rig.run(&staged, staged.program(&rig.sandbox, &["python3", "-c", script])).await;
        assert_eq!(finished.stdout, "done\n", "{}", finished.stderr);
    }
}

#[tokio::test]
async fn shared_memory_has_the_requested_size_up_to_the_memory_limit() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let size = async |requested, memory| {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, "echo $(($(stat -fc '%b * %S' /dev/shm)))");
        request.limits.shared_memory_bytes = requested;
        request.limits.memory_bytes = memory;
        rig.run(&staged, request).await.stdout.trim().parse::<u64>().unwrap()
    };
    // The default of `Config::new`.
    assert_eq!(size(None, None).await, 64 << 20);
    assert_eq!(size(Some(1 << 30), None).await, 1 << 30);
    assert_eq!(size(Some(1 << 30), Some(100 << 20)).await, 100 << 20);
    assert!((1..=64 << 10).contains(&size(Some(0), None).await), "one page, not unlimited");
}

#[tokio::test]
async fn a_command_has_default_signals_and_umask_and_may_set_its_process_group() {
    bbb_testing::needs!(Sandbox);
    let script = "printf '%o %s %s', umask, setpgrp(0, 0), $SIG{PIPE} // 'default'";
    for rig in Rig::all().await {
        let staged = rig.stage();
        let finished =
            rig.run(&staged, staged.program(&rig.sandbox, &["perl", "-e", script])).await;
        assert_eq!(finished.stdout, "22 1 default", "{}", finished.stderr);
    }
}

#[tokio::test]
async fn the_compiler_links_without_a_declared_path() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    fs::write(staged.lower().join("main.c"), "int main(void) { return 0; }\n").unwrap();
    let mut request = staged.program(&rig.sandbox, &["cc", "main.c"]);
    request.environment.clear();
    let finished = rig.run(&staged, request).await;
    assert_eq!(finished.code(), 0, "{}", finished.stderr);
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_32_bit_program_runs_behind_the_same_filter() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    fs::write(staged.lower().join("i386.c"), include_str!("i386.c")).unwrap();
    // Preprocessed for the host, whose kernel headers are installed without any 32-bit package.
    // Newer ones declare 128-bit types, which the target lacks.
    let script = "cc -E -U__SIZEOF_INT128__ i386.c >i386.i && cc -m32 -static -nostdlib -fno-pie -fno-stack-protector i386.i && ./a.out";
    let finished = rig.run(&staged, staged.script(&rig.sandbox, script)).await;
    if finished.stderr.contains("Exec format error") {
        return bbb_testing::skip(bbb_testing::NO_32_BIT_PROGRAMS);
    }
    assert_eq!((finished.code(), &*finished.stdout), (0, "32\n"), "{}", finished.stderr);
}
