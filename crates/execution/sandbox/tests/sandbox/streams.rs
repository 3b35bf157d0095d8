//! stdout and stderr: nothing that a command prints is lost without an error.

use std::time::Duration;

use bbb_sandbox::{Error, Mode, Sandbox, Status};
use rustix::process::Signal;

use crate::rig::{Rig, until};
use crate::unprivileged::{INSIDE, run_as_root_of_a_container};

#[tokio::test]
async fn reopening_a_stream_preserves_earlier_output() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let script = "echo one; echo two >/dev/stdout; echo 1 >&2; echo 2 | tee /dev/stderr; echo 3 >/proc/self/fd/2";
        let finished = rig.script(script).await;
        assert_eq!((&*finished.stdout, &*finished.stderr), ("one\ntwo\n2\n", "1\n2\n3\n"));
    }
}

#[tokio::test]
async fn long_output_arrives_whole_although_a_daemon_holds_the_pipes() {
    bbb_testing::needs!(Sandbox);
    let expected: String = (1..=200_000).map(|number| format!("{number}\n")).collect();
    for rig in Rig::all().await {
        let finished = rig.script("setsid sleep 1000 & seq 200000 | tee /dev/stderr").await;
        assert!(!finished.exit.timed_out);
        assert!(
            finished.stdout == expected && finished.stderr == expected,
            "{}",
            finished.stdout.len()
        );
    }
}

/// The script does what Node.js does before it exits.
#[tokio::test]
async fn the_streams_stay_blocking_and_the_pipes_of_the_action_need_not() {
    bbb_testing::needs!(Sandbox);
    let by_ioctl = "ioctl(STDOUT, 0x5421, $on = pack('i', 1))";
    let by_fcntl = "fcntl(STDOUT, F_SETFL, O_NONBLOCK)";
    for rig in Rig::all().await {
        for unblock in [by_ioctl, by_fcntl] {
            let perl = format!(r#"{unblock} or die; print STDERR syswrite(STDOUT, 'x' x 5e6)"#);
            let perl = format!(r#"perl -MFcntl -e "{}""#, perl.replace('$', "\\$"));
            let finished = rig.script(&perl).await;
            assert_eq!((finished.stdout.len(), &*finished.stderr), (5_000_000, "5000000"));
            let piped =
                rig.script(&format!("rm -f fifo; mkfifo fifo; exec 3<>fifo; {perl} >fifo")).await;
            assert!(piped.stderr.parse::<u32>().unwrap() < 5_000_000, "{}", piped.stderr);
        }
    }
}

#[tokio::test]
async fn one_file_for_both_streams_preserves_their_order() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    let mut request =
        staged.script(&rig.sandbox, "for i in $(seq 500); do echo e >&2; echo o; done");
    request.stderr = request.stdout.clone();
    assert_eq!(rig.run(&staged, request).await.stdout, "e\no\n".repeat(500));
}

#[tokio::test]
async fn output_is_readable_while_the_command_runs() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        let request = staged.script(&rig.sandbox, "printf out; printf err >&2; sleep 1000");
        tokio::select! {
            ended = rig.sandbox.run(request) => panic!("{ended:?}"),
            () = until( || staged.stdout() + &staged.stderr() == "outerr") => {}
        }
    }
}

#[tokio::test]
async fn an_endless_writer_times_out() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let finished =
            rig.timed_out("trap '' TERM; while :; do echo; done", Duration::from_millis(20)).await;
        assert!(finished.exit.timed_out);
    }
}

#[tokio::test]
async fn a_stream_above_the_file_limit_fails_the_action() {
    bbb_testing::needs!(Sandbox);
    let too_large = Status::Signaled(Signal::XFSZ.as_raw());
    for rig in Rig::all().await {
        for (script, status) in [
            ("head -c 100000 /dev/zero", Status::Exited(0)),
            ("head -c 100001 /dev/zero; exit 0", too_large),
            ("trap '' XFSZ PIPE; yes", too_large),
        ] {
            let staged = rig.stage();
            let mut request = staged.script(&rig.sandbox, script);
            request.limits.stream_bytes = Some(100_000);
            let finished = rig.run(&staged, request).await;
            assert_eq!(
                (finished.exit.status, finished.exit.timed_out),
                (status, false),
                "{script}"
            );
            assert_eq!(finished.stdout.len(), 100_000, "{script}");
        }
    }
}

#[tokio::test]
async fn a_program_name_longer_than_a_pipe_does_not_block_its_error_message() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let staged = rig.stage();
    let run = rig.run(&staged, staged.program(&rig.sandbox, &[&"x".repeat(100_000)]));
    let finished = tokio::time::timeout(Duration::from_secs(60), run).await.unwrap();
    assert!(finished.code() == 126 && finished.stderr.contains("too long"), "{finished:?}");
}

#[tokio::test]
async fn output_lost_to_a_full_disk_is_an_error() {
    bbb_testing::needs!(Sandbox);
    if std::env::var_os(INSIDE).is_none() {
        let script = "mount -t tmpfs -o size=1m small $TMPDIR || exit 77; exec $0 $1";
        return run_as_root_of_a_container(script, "output_lost_to_a_full_disk_is_an_error");
    }
    for mode in [Mode::Namespaces, Mode::None] {
        let rig = Rig::new(mode).await;
        let request = rig.stage().script(&rig.sandbox, "head -c 2000000 /dev/zero; exit 0");
        match rig.sandbox.run(request).await {
            Err(Error::Stream(error)) => assert_eq!(error.kind(), std::io::ErrorKind::StorageFull),
            other => panic!("{other:?}"),
        }
    }
}
