//! `Sandbox::spawn`: a command that outlives one request, with pipes to its stdin and stdout.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bbb_sandbox::{Error, Mode, Sandbox, Spawned, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::rig::{Rig, is_running, marker, until};

/// Evaluates each line of stdin in the same shell.
pub(crate) const SERVER: &str = r#"while read -r line; do eval "$line"; done"#;

async fn spawn_server(rig: &Rig) -> Spawned {
    rig.sandbox.spawn(rig.stage().script(&rig.sandbox, SERVER)).await.unwrap()
}

/// Sends `line` to a [`SERVER`], and returns the next line of its stdout.
pub(crate) async fn call(server: &mut Spawned, line: &str) -> String {
    server.stdin.write_all(format!("{line}\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    loop {
        match server.stdout.read_u8().await.unwrap() {
            b'\n' => return response,
            byte => response.push(byte.into()),
        }
    }
}

/// Fails unless the stdout of `server` ends without further output.
async fn assert_end_of_file(server: &mut Spawned) {
    let read = tokio::time::timeout(Duration::from_secs(30), server.stdout.read(&mut [0])).await;
    assert_eq!(read.unwrap().unwrap(), 0);
}

#[tokio::test]
async fn one_process_answers_two_requests() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let mut server = spawn_server(&rig).await;
        // Every pid namespace starts with the same pids, so the counter shows that the process is
        // the same.
        let first = call(&mut server, "echo $$ $((count += 1))").await;
        assert_eq!(rig.script("echo between").await.stdout, "between\n");
        let second = call(&mut server, "echo $$ $((count += 1)) >/dev/stdout").await;
        let pid = first.strip_suffix(" 1").unwrap();
        assert_eq!(second, format!("{pid} 2"));
    }
}

#[tokio::test]
async fn a_spawned_command_has_the_isolation_and_limits_of_a_run() {
    bbb_testing::needs!(Sandbox);
    let script = "echo $(id -u) $(hostname) $(ulimit -n) $(ls / /proc/self/fd) \
                  $(grep -E 'NoNewPrivs|Seccomp:|CapEff' /proc/self/status)";
    for rig in Rig::all().await {
        let [run, spawn] = [script, SERVER].map(|script| {
            let staged = rig.stage();
            let mut request = staged.script(&rig.sandbox, script);
            request.limits.open_files = Some(77);
            (staged, request)
        });
        let expected = rig.run(&run.0, run.1).await.stdout;
        assert!(expected.contains(" 77 ") && expected.contains("NoNewPrivs: 1"), "{expected}");
        let mut server = rig.sandbox.spawn(spawn.1).await.unwrap();
        assert_eq!(call(&mut server, script).await, expected.trim_end());
    }
}

#[tokio::test]
async fn dropping_the_handle_kills_all_processes() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(50 + index as u32);
        let guard = Arc::new(());
        let mut request = rig.stage().script(&rig.sandbox, SERVER);
        request.guard = Some(guard.clone());
        let mut server = rig.sandbox.spawn(request).await.unwrap();
        call(&mut server, &format!("(setsid sleep {marker} &); echo")).await;
        until(|| is_running(&marker)).await;
        assert_eq!(Arc::strong_count(&guard), 2);
        // The pipes stay open, so the server has no reason of its own to exit.
        drop(server.process);
        until(|| Arc::strong_count(&guard) == 1).await;
        assert!(!is_running(&marker));
    }
}

#[tokio::test]
async fn wait_reports_the_exit_and_stderr_goes_to_its_file() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        let mut request = staged.script(&rig.sandbox, SERVER);
        request.stdout = "unused".into();
        let mut server = rig.sandbox.spawn(request).await.unwrap();
        let early = tokio::time::timeout(Duration::from_millis(10), server.process.wait()).await;
        assert!(early.is_err(), "{early:?}");
        assert_eq!(call(&mut server, "echo out; echo err >&2; exit 7").await, "out");
        for _ in 0..2 {
            assert_eq!(server.process.wait().await.unwrap().status, Status::Exited(7));
        }
        assert_end_of_file(&mut server).await;
        assert_eq!(staged.stderr(), "err\n");
    }
}

#[tokio::test]
async fn closing_stdin_ends_the_input() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let Spawned { stdin, stdout: _stdout, mut process, .. } = spawn_server(&rig).await;
        drop(stdin);
        assert_eq!(process.wait().await.unwrap().status, Status::Exited(0));
    }
}

#[tokio::test]
async fn the_timeout_bounds_a_spawned_command() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let mut request = rig.stage().script(&rig.sandbox, SERVER);
        request.timeout = Some(Duration::from_millis(100));
        let mut server = rig.sandbox.spawn(request).await.unwrap();
        assert!(server.process.wait().await.unwrap().timed_out);
    }
}

#[tokio::test]
async fn wait_reports_a_lost_launcher() {
    bbb_testing::needs!(Sandbox);
    for (index, rig) in Rig::all().await.into_iter().enumerate() {
        let marker = marker(60 + index as u32);
        let mut server = spawn_server(&rig).await;
        call(&mut server, &format!("(setsid sleep {marker} &); echo")).await;
        until(|| is_running(&marker)).await;
        let launcher = rig.sandbox.launcher_process().await;
        let pid = rustix::process::Pid::from_raw(launcher as i32).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        let error = server.process.wait().await.unwrap_err();
        assert_matches!(error, Error::Lost);
        assert_end_of_file(&mut server).await;
        until(|| !is_running(&marker)).await;
        assert_eq!(call(&mut spawn_server(&rig).await, "echo again").await, "again");
    }
}

#[tokio::test]
async fn wait_reports_a_failed_setup() {
    bbb_testing::needs!(Sandbox);
    for rig in Rig::all().await {
        let staged = rig.stage();
        std::fs::remove_file(staged.folder.join("stderr")).unwrap();
        let mut server = rig.sandbox.spawn(staged.script(&rig.sandbox, SERVER)).await.unwrap();
        let error = server.process.wait().await.unwrap_err();
        assert_matches!(error, Error::Setup { .. });
        assert_end_of_file(&mut server).await;
    }
}

/// The launcher reads the end of a long frame together with the pipes of the next order.
#[tokio::test]
async fn commands_spawned_together_get_only_their_own_pipes() {
    bbb_testing::needs!(Sandbox);
    for mode in [Mode::Namespaces, Mode::None] {
        let rig = Rig::new(mode).await;
        let requests: Vec<_> = (0..6)
            .map(|number| {
                let mut request = rig.stage().script(&rig.sandbox, SERVER);
                request.environment.push(("NUMBER".into(), number.to_string().into()));
                request.environment.push(("LONG".into(), "x".repeat(100_000).into()));
                request
            })
            .collect();
        let mut servers = Vec::new();
        for request in requests {
            servers.push(rig.sandbox.spawn(request).await.unwrap());
        }
        // Last first: the init of an earlier command must not keep the pipes of a later one open.
        while let Some(mut server) = servers.pop() {
            assert_eq!(call(&mut server, "echo $NUMBER; exit").await, servers.len().to_string());
            assert_end_of_file(&mut server).await;
        }
    }
}
