//! `bbb worker --self_test`: checks that this machine can run actions before it joins a cluster. It
//! runs real actions on a temporary store, and prints a line for each check.

mod test_worker;

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use bbb_client::print;
use rustix::process::{Pid, test_kill_process};
use tokio::time::{Instant, timeout_at};

use super::{Args, machine};
use test_worker::{Action, TestWorker};

/// The time for all checks together.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(55);

/// The size of an input that the store hands out as a file, which is cloned where the file system
/// can do that.
const LARGE_BYTES: usize = 1 << 20;

const HELLO: &[u8] = b"#include <stdio.h>\nint main(void) { return puts(\"hello\") < 0; }\n";

/// Counts the checks that fail.
struct Checks {
    deadline: Instant,
    failed: usize,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<()> {
    let mut checks = Checks { deadline: Instant::now() + TOTAL_TIMEOUT, failed: 0 };
    let xcodes = args.xcodes();
    let versions: Vec<_> = xcodes.list().into_iter().map(|xcode| xcode.version).collect();
    let worker =
        TestWorker::start(xcodes).context("cannot set up a worker in the temporary folder")?;
    checks.run("machine", describe(args)).await;
    checks.run("outputs", check_outputs(&worker)).await;
    checks.run("inputs", check_inputs(&worker)).await;
    checks.run("failure", check_failure(&worker)).await;
    checks.run("timeout", check_timeout(&worker)).await;
    checks.run("TMPDIR", check_tmpdir(&worker)).await;
    checks.run("case", check_case_sensitivity(&worker)).await;
    checks.run("missing Xcode", check_missing_xcode(&worker)).await;
    if let Some(xcrun) = machine::xcrun() {
        for version in &versions {
            checks.run(&format!("Xcode {version}"), check_xcode_lookup(&worker, version)).await;
        }
        let newest = versions.last().map_or("", String::as_str);
        checks.run("compile", check_compile(&worker, &xcrun, newest)).await;
    } else {
        print("skipped  Xcode: there is no xcrun in PATH\n");
    }
    worker.stop().await?;
    ensure!(checks.failed == 0, "{} of the checks failed", checks.failed);
    Ok(())
}

impl Checks {
    async fn run(&mut self, name: &str, check: impl Future<Output = anyhow::Result<String>>) {
        let late = || format!("the self-test took longer than {TOTAL_TIMEOUT:?}");
        match timeout_at(self.deadline, check).await.with_context(late).flatten() {
            Ok(found) => print(&format!("ok       {name}: {found}\n")),
            Err(error) => {
                self.failed += 1;
                print(&format!(
                    "FAILED   {name}: {}\n",
                    format!("{error:#}").trim().replace('\n', "; ")
                ));
            }
        }
    }
}

async fn describe(args: &Args) -> anyhow::Result<String> {
    let platform = args.offered()?;
    let offered: Vec<_> =
        platform.redacted().map(|(name, value)| format!("{name}={value}")).collect();
    let mebibytes = machine::memory_bytes()? >> 20;
    Ok(format!("{}, {} cores, {mebibytes} MiB", offered.join(", "), machine::cores()))
}

async fn check_outputs(worker: &TestWorker) -> anyhow::Result<String> {
    let script =
        "cat in >out/file; mkdir out/dir; echo x >out/dir/x; ln -s file out/link; echo done";
    let outputs = &["out/dir", "out/file", "out/link"];
    let outcome = worker
        .run(&Action { inputs: &[("in", b"content")], outputs, ..Action::of(script) })
        .await?;
    let stdout = outcome.success()?;
    ensure!(stdout == "done", "stdout is {stdout:?}");
    let result = &outcome.result;
    let counts =
        [result.output_files.len(), result.output_directories.len(), result.output_symlinks.len()];
    ensure!(counts == [1; 3], "the numbers of files, directories and symlinks are {counts:?}");
    let content = worker.text(result.output_files[0].digest.as_ref()).await?;
    ensure!(content == "content", "the file has {content:?}");
    ensure!(outcome.is_cached, "the result was not cached");
    Ok("a file, a directory, a symlink and stdout are stored".into())
}

async fn check_inputs(worker: &TestWorker) -> anyhow::Result<String> {
    let large = vec![b'a'; LARGE_BYTES];
    let inputs = &[("large", large.as_slice())];
    worker.run(&Action { inputs, ..Action::of("printf b 1<>large") }).await?.success()?;
    let outcome = worker.run(&Action { inputs, ..Action::of("cat large") }).await?;
    ensure!(outcome.success()?.as_bytes() == large, "one action has changed the input of the next");
    Ok(worker.staging())
}

async fn check_failure(worker: &TestWorker) -> anyhow::Result<String> {
    let outcome = worker.run(&Action::of("echo broken >&2; exit 3")).await?;
    let code = outcome.result.exit_code;
    ensure!(
        (code, &*outcome.stderr) == (3, "broken"),
        "exit code {code}, stderr {:?}",
        outcome.stderr
    );
    ensure!(!outcome.is_cached, "the result was cached");
    Ok("the exit code and stderr are returned, and not cached".into())
}

async fn check_timeout(worker: &TestWorker) -> anyhow::Result<String> {
    let script = "(trap '' TERM; exec sleep 100) & echo $!; wait";
    // On a busy machine, the command may not even start within the shorter time.
    for timeout in [1, 10].map(Duration::from_secs) {
        let outcome = worker.run(&Action { timeout, ..Action::of(script) }).await?;
        ensure!(outcome.has_timed_out, "the action ended without a timeout: {}", outcome.stderr);
        if let Some(child) = outcome.stdout.parse().ok().and_then(Pid::from_raw) {
            ensure!(test_kill_process(child).is_err(), "process {} lives on", outcome.stdout);
            return Ok("the whole process group is killed".into());
        }
    }
    bail!("the command did not start")
}

async fn check_tmpdir(worker: &TestWorker) -> anyhow::Result<String> {
    let mut folders = Vec::new();
    for name in ["first", "second"] {
        let script = format!(r#"ls -A "$TMPDIR"; touch "$TMPDIR/{name}" && echo "$TMPDIR""#);
        let folder = worker.run(&Action::of(&script)).await?.success()?.to_owned();
        ensure!(
            Path::new(&folder).starts_with(worker.folder()),
            "its content and path are {folder:?}"
        );
        folders.push(folder);
    }
    ensure!(folders[0] != folders[1], "two actions had {}", folders[0]);
    Ok("each action has an empty one of its own".into())
}

async fn check_case_sensitivity(worker: &TestWorker) -> anyhow::Result<String> {
    let inputs: &[(&str, &[u8])] = &[("A", b"upper"), ("a", b"lower")];
    match worker.run(&Action { inputs, ..Action::of("cat A a") }).await {
        Ok(outcome) => {
            ensure!(
                outcome.success()? == "upperlower",
                "the files A and a have {:?}",
                outcome.stdout
            );
            Ok("the file system tells A from a".into())
        }
        Err(error) if error.to_string().contains("differ only by case") => {
            Ok("the file system ignores case, and inputs that differ only by case are refused"
                .into())
        }
        Err(error) => Err(error),
    }
}

async fn check_missing_xcode(worker: &TestWorker) -> anyhow::Result<String> {
    match worker.run(&Action { xcode: Some("0.1"), ..Action::of("true") }).await {
        Ok(_) => bail!("an action for Xcode 0.1 was run"),
        Err(error) if error.to_string().contains("cannot find Xcode 0.1") => {
            Ok("the action is not run".into())
        }
        Err(error) => Err(error),
    }
}

async fn check_xcode_lookup(worker: &TestWorker, version: &str) -> anyhow::Result<String> {
    let script = r#"test -d "$DEVELOPER_DIR" && test -d "$SDKROOT" && echo "$SDKROOT""#;
    let outcome = worker.run(&Action { xcode: Some(version), ..Action::of(script) }).await?;
    Ok(format!("SDKROOT={}", outcome.success()?))
}

/// An empty `version` stands for the tools that `xcode-select` has chosen.
async fn check_compile(worker: &TestWorker, xcrun: &Path, version: &str) -> anyhow::Result<String> {
    let xcrun = xcrun.display().to_string().replace('\'', r"'\''");
    let script = format!(r#"'{xcrun}' clang -isysroot "$SDKROOT" hello.c -o hello && ./hello"#);
    let action =
        Action { inputs: &[("hello.c", HELLO)], xcode: Some(version), ..Action::of(&script) };
    let outcome = worker.run(&action).await?;
    ensure!(outcome.success()? == "hello", "the program printed {:?}", outcome.stdout);
    Ok("a C program is built and run".into())
}
