//! No process outlives its action, however the action ends.

use std::assert_matches;
use std::time::Duration;

use bbb_sandbox::{Error, Mode, Sandbox, Status};

use crate::rig::{Rig, is_running, marker, until};
use std::sync::Arc;

#[tokio::test]
async fn background_processes_die_with_the_command() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(index as u32);
        let script = format!(
            "sleep {marker} & (setsid sh -c 'trap \"\" TERM HUP; (sleep {marker} &) ; sleep {marker}' &) & sleep 0.2; exit 3"
        );
        let finished = rig.script(&script).await;
        assert_eq!(finished.code(), 3, "{}", finished.stderr);
        assert!(!is_running(&marker));
    }
}

#[tokio::test]
async fn a_timeout_hits_the_whole_tree() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(10 + index as u32);
        let script = format!(
            "(setsid sh -c 'trap \"\" TERM; sleep {marker}; sleep {marker}' &) ; echo begun; sleep {marker}"
        );
        let finished = rig.timed_out(&script, Duration::from_millis(100)).await;
        assert!(finished.exit.timed_out);
        assert_eq!(finished.exit.status, Status::Signaled(15));
        assert_eq!(finished.stdout, "begun\n");
        assert!(!is_running(&marker));
    }
}

#[tokio::test]
async fn a_timed_out_command_may_clean_up() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let script = "trap 'echo cleaned; exit 5' TERM; echo begun; sleep 50 & wait";
        let finished = rig.timed_out(script, Duration::from_secs(30)).await;
        assert_eq!(
            (finished.exit.timed_out, finished.code(), finished.stdout.as_str()),
            (true, 5, "begun\ncleaned\n")
        );
    }
}

#[tokio::test]
async fn a_dropped_run_is_killed_and_releases_its_guard() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(20 + index as u32);
        let staged = rig.stage();
        let guard = Arc::new(());
        let mut request =
            staged.script(&rig.sandbox, &format!("(setsid sleep {marker} &); sleep {marker}"));
        request.guard = Some(guard.clone());
        let begun = until(|| is_running(&marker));
        tokio::select! {
            _ = rig.sandbox.run(request) => panic!("the command ended"),
            () = begun => {}
        }
        until(|| Arc::strong_count(&guard) == 1).await;
        assert!(!is_running(&marker));
    }
}

#[tokio::test]
async fn a_lost_launcher_is_an_infrastructure_error_and_is_restarted() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(30 + index as u32);
        let staged = rig.stage();
        let request =
            staged.script(&rig.sandbox, &format!("(setsid sleep {marker} &); sleep {marker}"));
        let launcher = rig.sandbox.launcher_process().await;
        let kill = async {
            until(|| is_running(&marker)).await;
            let pid = rustix::process::Pid::from_raw(launcher as i32).unwrap();
            rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
            std::future::pending::<()>().await;
        };
        let error = tokio::select! {
            outcome = rig.sandbox.run(request) => outcome.unwrap_err(),
            () = kill => unreachable!(),
        };
        assert_matches!(error, Error::Lost);
        until(|| !is_running(&marker)).await;
        assert_eq!(rig.script("echo again").await.stdout, "again\n");
        assert_ne!(rig.sandbox.launcher_process().await, launcher);
    }
}

#[tokio::test]
async fn dropping_the_sandbox_ends_everything() {
    bbb_testing::needs!(Sandbox);
    for (index, mode) in [Mode::Namespaces, Mode::None].into_iter().enumerate() {
        let marker = marker(40 + index as u32);
        let rig = Rig::new(mode).await;
        let staged = rig.stage();
        let request =
            staged.script(&rig.sandbox, &format!("(setsid sleep {marker} &); sleep {marker}"));
        tokio::select! {
            _ = rig.sandbox.run(request) => panic!("the command ended"),
            () = until( || is_running(&marker)) => {}
        }
        drop(rig);
        until(|| !is_running(&marker)).await;
    }
}

#[tokio::test]
async fn an_action_that_attacks_its_init_harms_itself_only() {
    bbb_testing::needs!(Sandbox);
    let rig = Rig::new(Mode::Namespaces).await;
    let finished = rig.script("kill -TERM 1; kill -KILL 1; kill -STOP 1; kill -CHLD 1; cat /proc/1/environ; echo alive").await;
    assert_eq!((finished.code(), finished.stdout.as_str()), (0, "alive\n"), "{}", finished.stderr);
    let finished = rig.script("kill -KILL -1; echo unreachable").await;
    assert!(finished.code() == 137 || finished.code() == 0, "{finished:?}");
    assert_eq!(rig.script("echo fine").await.stdout, "fine\n");
}
