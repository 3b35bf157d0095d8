//! Commands that exceed resource limits.

use bbb_reapi::proto::reapi;
use bbb_sandbox::{Enforced, Mode, Sandbox as _};

use crate::rig::{Done, Rig, Tree, command, platform};

/// Runs a command with one platform property.
async fn with_property(rig: &Rig, command: &reapi::Command, name: &str, value: &str) -> Done {
    let action = rig.action(Tree::default(), command, |it| it.platform = platform(name, value));
    rig.execute(rig.task(action.await)).await
}

#[tokio::test]
async fn process_count_is_limited() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let script = "perl -e 'while ($n < 10000) { $p = fork; last unless defined $p; if (!$p) { sleep 1000; exit } $n++ } print $n'";
    let stdout = rig.stdout_of(Tree::default(), script).await;
    // The default limit is 4096 processes.
    assert!((3000..4500).contains(&stdout.parse().unwrap()), "{stdout}");
    rig.wait_until_clean().await;
    assert_eq!(rig.stdout_of(Tree::default(), "echo fine").await, "fine\n");
}

#[tokio::test]
async fn an_action_gets_the_memory_that_it_asks_for_and_no_more() {
    bbb_testing::needs!(Sandbox);
    for mode in [Mode::Namespaces, Mode::None] {
        let rig = Rig::new(mode).await;
        if rig.sandbox().features().limits.memory != Enforced::Action {
            bbb_testing::skip("cannot limit an action's memory");
            continue;
        }
        let hog = command("perl -e '$x = q(x) x (200 << 20); print length $x'", &[]);
        let done = with_property(&rig, &hog, "memory", "64M").await;
        assert_eq!((done.code(), done.result().exit_code), (0, 137), "{}", done.error());
        assert!(done.response.message.contains("memory limit"), "{}", done.response.message);
        assert!(!rig.is_cached(&done).await);
        let careless = command("dd if=/dev/zero of=/dev/null bs=200M count=1; exit 0", &[]);
        let done = with_property(&rig, &careless, "memory", "64M").await;
        assert_eq!((done.result().exit_code, rig.is_cached(&done).await), (0, false));
        let done = with_property(&rig, &hog, "memory", "1G").await;
        assert_eq!(done.result().exit_code, 0, "{}", done.response.message);
        let done = with_property(&rig, &command("echo fine", &[]), "staging", "auto").await;
        assert_eq!(rig.stdout(&done).await, "fine\n");
    }
}

#[tokio::test]
async fn an_action_gets_the_processors_that_it_asks_for_and_no_more() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    if rig.sandbox().features().limits.cpu != Enforced::Action {
        return bbb_testing::skip("cannot limit an action's CPU time");
    }
    // At 0.2 CPUs, 300 ms of CPU time take at least 1.5 s, minus one cgroup period.
    let spin = "perl -e '1 while (times)[0] < 0.3'";
    let done = with_property(&rig, &command(spin, &[]), "cpus", "0.2").await;
    let metadata = done.result().execution_metadata.as_ref().unwrap();
    let took = metadata.virtual_execution_duration.unwrap();
    assert!(took.seconds * 1000 + i64::from(took.nanos) / 1_000_000 >= 1000, "{took:?}");
}

#[tokio::test]
async fn properties_set_the_cpu_count_and_the_size_of_shared_memory() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let shm_mebibytes = "echo $(($(stat -fc '%b * %S' /dev/shm) >> 20))";
    for (name, value, script, expected) in [
        ("cpus", "1", "nproc", "1\n"),
        ("shm-size", "200MiB", shm_mebibytes, "200\n"),
        ("dockerShmSize", "1GiB", shm_mebibytes, "1024\n"),
    ] {
        let done = with_property(&rig, &command(script, &[]), name, value).await;
        assert_eq!(rig.stdout(&done).await, expected, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_standard_output_is_kept_whole() {
    bbb_testing::needs!(Sandbox);
    let bytes: i64 = bbb_testing::short_or_long(128 << 20, 1 << 30);
    let rig = Rig::new(Mode::Namespaces).await;
    let done = rig.run(Tree::default(), &command(&format!("head -c {bytes} /dev/zero"), &[])).await;
    assert_eq!((done.code(), done.result().exit_code), (0, 0), "{}", done.error());
    assert_eq!(done.result().stdout_digest.as_ref().unwrap().size_bytes, bytes);
    rig.wait_until_clean().await;
    assert_eq!(rig.stdout_of(Tree::default(), "echo fine").await, "fine\n");
}
