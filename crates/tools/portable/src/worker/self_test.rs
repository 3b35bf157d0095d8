//! `bbb worker --self_test`: runs real actions on a temporary store, and prints a line for each check.

mod rig;

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail, ensure};
use bbb_client::print;
use rustix::process::{Pid, test_kill_process};
use tokio::time::{Instant, timeout_at};

use super::{Args, machine};
use rig::{Action, Rig};

/// The time for all checks together.
const LIMIT: Duration = Duration::from_secs(55);

/// The size of an input that the store hands out as a file, which is cloned where the file system can do that.
const LARGE_BYTES: usize = 1 << 20;

const HELLO: &[u8] = b"#include <stdio.h>\nint main(void) { return puts(\"hello\") < 0; }\n";

/// Counts the checks that fail.
struct Checks {
    deadline: Instant,
    failed: usize,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<()> {
    let mut checks = Checks { deadline: Instant::now() + LIMIT, failed: 0 };
    let xcodes = args.xcodes();
    let versions: Vec<_> = xcodes.list().into_iter().map(|xcode| xcode.version).collect();
    let rig = Rig::start(xcodes).context("cannot set up a worker in the temporary folder")?;
    checks.run("machine", describe(args)).await;
    checks.run("outputs", outputs(&rig)).await;
    checks.run("inputs", inputs(&rig)).await;
    checks.run("failure", failure(&rig)).await;
    checks.run("timeout", timeout(&rig)).await;
    checks.run("TMPDIR", temporary(&rig)).await;
    checks.run("case", case(&rig)).await;
    checks.run("missing Xcode", missing_xcode(&rig)).await;
    if let Some(xcrun) = machine::xcrun() {
        for version in &versions {
            checks.run(&format!("Xcode {version}"), look_up(&rig, version)).await;
        }
        let newest = versions.last().map_or("", String::as_str);
        checks.run("compile", compile(&rig, &xcrun, newest)).await;
    } else {
        print("skipped  Xcode: there is no xcrun in PATH\n");
    }
    rig.stop().await?;
    ensure!(checks.failed == 0, "{} of the checks failed", checks.failed);
    Ok(())
}

impl Checks {
    async fn run(&mut self, name: &str, check: impl Future<Output = anyhow::Result<String>>) {
        let late = || format!("the self-test took longer than {LIMIT:?}");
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

async fn outputs(rig: &Rig) -> anyhow::Result<String> {
    let script =
        "cat in >out/file; mkdir out/dir; echo x >out/dir/x; ln -s file out/link; echo done";
    let outputs = &["out/dir", "out/file", "out/link"];
    let done =
        rig.run(&Action { inputs: &[("in", b"content")], outputs, ..Action::of(script) }).await?;
    let stdout = done.success()?;
    ensure!(stdout == "done", "stdout is {stdout:?}");
    let result = &done.result;
    let counts =
        [result.output_files.len(), result.output_directories.len(), result.output_symlinks.len()];
    ensure!(counts == [1; 3], "the numbers of files, directories and symlinks are {counts:?}");
    let content = rig.text(result.output_files[0].digest.as_ref()).await?;
    ensure!(content == "content", "the file has {content:?}");
    ensure!(done.is_cached, "the result was not cached");
    Ok("a file, a directory, a symlink and stdout are stored".into())
}

async fn inputs(rig: &Rig) -> anyhow::Result<String> {
    let large = vec![b'a'; LARGE_BYTES];
    let inputs = &[("large", large.as_slice())];
    rig.run(&Action { inputs, ..Action::of("printf b 1<>large") }).await?.success()?;
    let done = rig.run(&Action { inputs, ..Action::of("cat large") }).await?;
    ensure!(done.success()?.as_bytes() == large, "one action has changed the input of the next");
    Ok(rig.staging())
}

async fn failure(rig: &Rig) -> anyhow::Result<String> {
    let done = rig.run(&Action::of("echo broken >&2; exit 3")).await?;
    let code = done.result.exit_code;
    ensure!((code, &*done.stderr) == (3, "broken"), "exit code {code}, stderr {:?}", done.stderr);
    ensure!(!done.is_cached, "the result was cached");
    Ok("the exit code and stderr are returned, and not cached".into())
}

async fn timeout(rig: &Rig) -> anyhow::Result<String> {
    let script = "(trap '' TERM; exec sleep 100) & echo $!; wait";
    // On a busy machine, the command may not even start within the shorter time.
    for timeout in [1, 10].map(Duration::from_secs) {
        let done = rig.run(&Action { timeout, ..Action::of(script) }).await?;
        ensure!(done.has_timed_out, "the action ended without a timeout: {}", done.stderr);
        if let Some(child) = done.stdout.parse().ok().and_then(Pid::from_raw) {
            ensure!(test_kill_process(child).is_err(), "process {} lives on", done.stdout);
            return Ok("the whole process group is killed".into());
        }
    }
    bail!("the command did not start")
}

async fn temporary(rig: &Rig) -> anyhow::Result<String> {
    let mut folders = Vec::new();
    for name in ["first", "second"] {
        let script = format!(r#"ls -A "$TMPDIR"; touch "$TMPDIR/{name}" && echo "$TMPDIR""#);
        let folder = rig.run(&Action::of(&script)).await?.success()?.to_owned();
        ensure!(
            Path::new(&folder).starts_with(rig.folder()),
            "its content and path are {folder:?}"
        );
        folders.push(folder);
    }
    ensure!(folders[0] != folders[1], "two actions had {}", folders[0]);
    Ok("each action has an empty one of its own".into())
}

async fn case(rig: &Rig) -> anyhow::Result<String> {
    let inputs: &[(&str, &[u8])] = &[("A", b"upper"), ("a", b"lower")];
    match rig.run(&Action { inputs, ..Action::of("cat A a") }).await {
        Ok(done) => {
            ensure!(done.success()? == "upperlower", "the files A and a have {:?}", done.stdout);
            Ok("the file system tells A from a".into())
        }
        Err(error) if error.to_string().contains("differ only by case") => {
            Ok("the file system ignores case, and inputs that differ only by case are refused"
                .into())
        }
        Err(error) => Err(error),
    }
}

async fn missing_xcode(rig: &Rig) -> anyhow::Result<String> {
    match rig.run(&Action { xcode: Some("0.1"), ..Action::of("true") }).await {
        Ok(_) => bail!("an action for Xcode 0.1 was run"),
        Err(error) if error.to_string().contains("cannot find Xcode 0.1") => {
            Ok("the action is not run".into())
        }
        Err(error) => Err(error),
    }
}

async fn look_up(rig: &Rig, version: &str) -> anyhow::Result<String> {
    let script = r#"test -d "$DEVELOPER_DIR" && test -d "$SDKROOT" && echo "$SDKROOT""#;
    let done = rig.run(&Action { xcode: Some(version), ..Action::of(script) }).await?;
    Ok(format!("SDKROOT={}", done.success()?))
}

/// An empty `version` stands for the tools that `xcode-select` has chosen.
async fn compile(rig: &Rig, xcrun: &Path, version: &str) -> anyhow::Result<String> {
    let xcrun = xcrun.display().to_string().replace('\'', r"'\''");
    let script = format!(r#"'{xcrun}' clang -isysroot "$SDKROOT" hello.c -o hello && ./hello"#);
    let action =
        Action { inputs: &[("hello.c", HELLO)], xcode: Some(version), ..Action::of(&script) };
    let done = rig.run(&action).await?;
    ensure!(done.success()? == "hello", "the program printed {:?}", done.stdout);
    Ok("a C program is built and run".into())
}
