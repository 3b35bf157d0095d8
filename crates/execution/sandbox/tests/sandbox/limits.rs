//! Resource limits, and races between concurrent actions.

use std::assert_matches;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use bbb_sandbox::{Enforced, Error, Mode, Sandbox};

use crate::rig::{Rig, is_running};

#[tokio::test]
async fn a_fork_bomb_is_bounded_and_dies() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        if rig.sandbox.features().limits.processes == Enforced::Not {
            bbb_testing::skip("cannot limit processes");
            continue;
        }
        let staged = rig.stage();
        let marker = format!("97{}", std::process::id());
        // Forks far beyond the limit. Each child that starts gives a line. A shell would wait and
        // try again.
        let script = format!(
            "$| = 1; for (1..60) {{ $p = fork; if (defined $p && !$p) {{ exec 'sleep', '{marker}' }} print qq(alive\\n) if $p }}"
        );
        let mut request = staged.program(&rig.sandbox, &["perl", "-e", &script]);
        request.limits.processes = Some(20);
        let finished = rig.run(&staged, request).await;
        let alive = finished.stdout.lines().count();
        assert!((5..20).contains(&alive), "{alive} of 60 {:?} {}", finished.exit, finished.stderr);
        assert!(!is_running(&marker));
        assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
    }
}

#[tokio::test]
async fn a_high_bound_on_processes_holds_too() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        if rig.sandbox.features().limits.processes == Enforced::Not {
            bbb_testing::skip("cannot limit processes");
            continue;
        }
        let staged = rig.stage();
        let script = "$n = 0; while ($n < 3000) { $p = fork; last unless defined $p; if (!$p) { sleep 1000; exit } $n++ } print $n";
        let mut request = staged.program(&rig.sandbox, &["perl", "-e", script]);
        request.limits.processes = Some(1200);
        let finished = rig.run(&staged, request).await;
        let made: u32 = finished.stdout.parse().unwrap();
        // A limit of 1,000 or more may be off by a few hundred.
        assert!((1000..1600).contains(&made), "{made} of 3000 {}", finished.stderr);
        assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
    }
}

#[tokio::test]
async fn actions_have_a_raised_oom_score() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let finished = rig.script("cat /proc/self/oom_score_adj").await;
        assert!(finished.stdout.trim().parse::<i32>().unwrap() >= 500, "{}", finished.stdout);
    }
}

#[tokio::test]
async fn an_endless_fork_bomb_ends_with_its_timeout() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    let mut request = staged.script(&rig.sandbox, "b() { b | b & }; b; sleep 100");
    request.limits.processes = Some(100);
    request.timeout = Some(std::time::Duration::from_millis(500));
    request.grace = std::time::Duration::from_millis(100);
    let _ = rig.run(&staged, request).await;
    assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
}

#[tokio::test]
async fn a_memory_hog_is_stopped() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        let script = "head -c 200000000 /dev/zero | tail -c 150000000 >/dev/null";
        let mut request =
            staged.program(&rig.sandbox, &["/bin/bash", "-o", "pipefail", "-c", script]);
        request.limits.memory_bytes = Some(50_000_000);
        let finished = rig.run(&staged, request).await;
        assert_ne!(finished.code(), 0);
        if rig.sandbox.features().limits.memory == Enforced::Action {
            assert!(finished.exit.out_of_memory, "{:?}", finished.exit);
            let peak = finished.exit.usage.peak_memory_bytes.unwrap();
            assert!((40_000_000..60_000_000).contains(&peak), "{peak}");
        }
        // The next action in the same cgroup starts with reset counters.
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, "echo fine");
        request.limits.memory_bytes = Some(60_000_000);
        let finished = rig.run(&staged, request).await;
        assert_eq!((finished.code(), finished.exit.out_of_memory), (0, false));
    }
}

#[tokio::test]
async fn open_files_are_limited() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, "ulimit -n; ulimit -c");
        request.limits.open_files = Some(77);
        // The limit on core files is one byte, which `ulimit` shows as 0 blocks.
        assert_eq!(rig.run(&staged, request).await.stdout, "77\n0\n");
    }
}

#[tokio::test]
async fn the_limit_of_streams_does_not_apply_to_files() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, "truncate -s 100G a; stat -c %s a");
        request.limits.stream_bytes = Some(1_000_000);
        assert_eq!(rig.run(&staged, request).await.stdout, "107374182400\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn freshly_written_programs_are_never_busy() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let rig = Arc::new(rig);
        let lanes = (0..8).map(|_| {
            let rig = rig.clone();
            async move {
                for _ in 0..25 {
                    let staged = rig.stage();
                    let program = staged.lower().join("program");
                    let mut file = fs::File::create(&program).unwrap();
                    file.write_all(&fs::read("/bin/true").unwrap()).unwrap();
                    file.set_permissions(fs::Permissions::from_mode(0o755)).unwrap();
                    drop(file);
                    let finished =
                        rig.run(&staged, staged.program(&rig.sandbox, &["./program"])).await;
                    assert_eq!(finished.code(), 0, "{}", finished.stderr);
                }
            }
        });
        let mut running = tokio::task::JoinSet::new();
        for lane in lanes {
            running.spawn(lane);
        }
        running.join_all().await;
    }
}

#[tokio::test]
async fn an_action_that_kills_its_init_is_lost_and_leaves_nothing() {
    let rig = Rig::new(Mode::None).await;
    let marker = format!("96{}", std::process::id());
    let staged = rig.stage();
    let script = format!("(setsid sleep {marker} &); kill -KILL $PPID; sleep {marker}");
    let error = rig.sandbox.run(staged.script(&rig.sandbox, &script)).await.unwrap_err();
    assert_matches!(error, Error::Lost);
    crate::rig::until(|| !is_running(&marker)).await;
    assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
}

#[tokio::test]
async fn consecutive_actions_can_bind_the_same_port() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let serve = "import socket\ns=socket.socket(); s.bind(('127.0.0.1', 4000)); s.listen()\nc=socket.create_connection(('127.0.0.1', 4000)); a,_=s.accept(); a.close(); c.close(); print('served')";
    for _ in 0..3 {
        let staged = rig.stage();
        let finished =
            rig.run(&staged, staged.program(&rig.sandbox, &["python3", "-c", serve])).await;
        if finished.code() == 127 {
            return bbb_testing::skip("needs python3");
        }
        assert_eq!(finished.stdout, "served\n", "{}", finished.stderr);
    }
}

#[tokio::test]
async fn a_tight_memory_limit_is_no_fault_of_the_machine() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::configured(|_| {}).await;
    if rig.sandbox.features().limits.memory != Enforced::Action {
        return bbb_testing::skip("cannot create a memory cgroup");
    }
    // The files stay charged to the cgroup that the next command would get.
    let earlier = rig.stage();
    let mut request = earlier.script(&rig.sandbox, "seq 10000 | xargs touch");
    request.limits.memory_bytes = Some(500 << 20);
    rig.sandbox.run(request).await.unwrap();
    // With some of these lengths, `execve` itself reaches the limit.
    let argument = "x".repeat(4000);
    let mut codes = Vec::new();
    for count in 80..140 {
        let staged = rig.stage();
        let line = [vec!["true"], vec![&*argument; count]].concat();
        let mut request = staged.program(&rig.sandbox, &line);
        request.limits.memory_bytes = Some(512 << 10);
        codes.push(rig.sandbox.run(request).await.unwrap().status.code());
    }
    assert_ne!(codes.last(), Some(&0), "{codes:?}");
}
