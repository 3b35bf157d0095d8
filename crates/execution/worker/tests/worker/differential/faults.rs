//! Random scripts as in `differential`, with a fault of the machine during some steps of each. The
//! worker may fail the attempt, so that it is retried, but every result that it reports or caches
//! must equal that of plain `sh`.
//!
//! The worker runs in a child process with a small file system and a memory cgroup of its own,
//! which needs root.

use std::{
    assert_matches, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bbb_digest::Digest;
use bbb_reapi::{proto::reapi, status::Code};
use bbb_sandbox::Mode;
use bbb_scheduler::{Outcome, Task, core::MAX_ATTEMPTS};
use bbb_worker::{Executor as _, TaskReporter};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::process::{Pid, Signal};

use super::{
    case::{Case, seeds},
    observe::{Observed, upload},
};
use crate::{
    full::fill,
    rig::{Rig, until},
};

/// Set in the child: the folder of its memory cgroup, or empty if it has none.
const CHILD_CGROUP: &str = "BBB_SEARCH_CGROUP";

/// Longer than the worker's slowest sampling of free space, whose timer runs on the same thread as
/// the test's.
const FAULT_DURATION: Duration = Duration::from_millis(150);

/// The memory that a fault leaves, and a step that needs more.
const LEFT_MEMORY_BYTES: u64 = 128 << 20;
const HUNGRY_STEP: &str = "dd if=/dev/zero of=/dev/null bs=320M count=1 2>/dev/null; echo $?";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault<'a> {
    FullDisk,
    LowMemory { cgroup: &'a Path },
    KilledLauncher,
    Pause,
}

#[tokio::test]
async fn faults_never_change_a_result() {
    bbb_testing::needs!(Root, Sandbox);
    let folder = tempfile::tempdir().unwrap();
    let cgroup = make_memory_cgroup();
    let script = format!(
        r#"mount -t tmpfs -o size=96m tmpfs "$TMPDIR"
        [ -z "${CHILD_CGROUP}" ] || echo $$ >"${CHILD_CGROUP}/cgroup.procs"
        exec "$0" --exact differential::faults::child --ignored --nocapture"#
    );
    let child = Command::new("unshare")
        .args(["--mount", "sh", "-ec", &script])
        .arg(std::env::current_exe().unwrap())
        .env("TMPDIR", folder.path())
        .env(CHILD_CGROUP, cgroup.clone().unwrap_or_default())
        .output()
        .unwrap();
    match cgroup {
        Some(cgroup) => until(|| remove_cgroup(&cgroup)).await,
        None => bbb_testing::skip("cannot create a memory cgroup"),
    }
    let [out, err] = [&child.stdout, &child.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(child.status.success() && out.contains("1 passed"), "{out}\n{err}");
}

#[tokio::test]
#[ignore = "run by faults_never_change_a_result"]
async fn child() {
    let cgroup = std::env::var_os(CHILD_CGROUP).unwrap();
    let mut faults = vec![Fault::FullDisk, Fault::KilledLauncher, Fault::Pause];
    if !cgroup.is_empty() {
        faults.push(Fault::LowMemory { cgroup: cgroup.as_ref() });
    }
    let rig =
        Rig::within(48 << 20, Mode::Namespaces, |it| it.memory_bytes = LEFT_MEMORY_BYTES).await;
    for seed in seeds(0..4) {
        let fault = faults[seed as usize % faults.len()];
        let mut rng = StdRng::seed_from_u64(seed);
        for mut case in Case::variants(seed) {
            let first = rng.random_range(0..case.steps.len());
            let last = rng.random_range(first..case.steps.len());
            if matches!(fault, Fault::LowMemory { .. }) {
                case.steps[first] = HUNGRY_STEP.into();
            }
            let expected = Observed::locally(&case);
            case.steps.insert(last + 1, checkpoint("after"));
            case.steps.insert(first, checkpoint("before"));
            let context = format!("seed {seed}, {fault:?}\n{}", case.script());
            let action = upload(&rig, &case).await;
            let mut result = attempt(&rig, action, Some(fault)).await;
            if result.is_err() && fault != Fault::Pause {
                assert_eq!(rig.stores.action_cache.get(action).await.unwrap(), None, "{context}");
                // A full disk may have evicted inputs, which a client would upload again.
                result = attempt(&rig, upload(&rig, &case).await, None).await;
            }
            let result = result.unwrap_or_else(|reason| panic!("{reason}: {context}"));
            Observed::from_result(&rig, &result).await.assert_equals(&expected, &context);
        }
    }
    if !cgroup.is_empty() {
        last_attempt_without_memory_fails_with_its_output(&rig, cgroup.as_ref()).await;
    }
}

async fn last_attempt_without_memory_fails_with_its_output(rig: &Rig, cgroup: &Path) {
    let mut case = Case::variants(0).into_iter().next().unwrap();
    case.steps = vec![HUNGRY_STEP.into(), "exit 0".into()];
    let action = upload(rig, &case).await;
    let task = Task { attempt: MAX_ATTEMPTS as u32, ..rig.task(action) };
    limit_memory(cgroup, LEFT_MEMORY_BYTES);
    let first = rig.local.execute(rig.task(action), TaskReporter::to(|_| {})).await;
    let names_peak =
        |reason: &str| reason.contains("memory had reached") && !reason.ends_with(" 0 MiB");
    assert_matches!(&first, Outcome::Failed(reason) if names_peak(reason));
    let outcome = rig.local.execute(task, TaskReporter::to(|_| {})).await;
    let Outcome::Decided(bytes) = outcome else { panic!("{outcome:?}") };
    let response = reapi::ExecuteResponse::decode(bytes).unwrap();
    assert_eq!(response.status.unwrap().code, Code::Ok as i32);
    assert_eq!(response.result.as_ref().unwrap().exit_code, 137);
    let stdout = rig.get(response.result.unwrap().stdout_digest.as_ref()).await;
    assert!(stdout.ends_with(b"137\n"), "{}", String::from_utf8_lossy(&stdout));
    assert_eq!(rig.stores.action_cache.get(action).await.unwrap(), None);
}

/// A step that creates an empty file and waits until the test removes it.
fn checkpoint(name: &str) -> String {
    format!("true >/tmp/{name}; while [ -e /tmp/{name} ]; do sleep 0.01; done")
}

async fn reach_checkpoint(rig: &Rig, name: &str) -> PathBuf {
    loop {
        let mut files = rig.folders().into_iter().map(|folder| folder.join("tmp").join(name));
        if let Some(file) = files.find(|file| file.exists()) {
            return file;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs the action with a fault between its checkpoints. Returns the reason if the worker gives it
/// back.
async fn attempt(
    rig: &Rig,
    action: Digest,
    fault: Option<Fault<'_>>,
) -> Result<reapi::ActionResult, String> {
    let inject = async {
        let before = reach_checkpoint(rig, "before").await;
        if let Some(fault) = fault {
            fault.begin(rig).await;
        }
        // The folder of a killed action may be gone already.
        let _ = fs::remove_file(before);
        let after = reach_checkpoint(rig, "after").await;
        fault.inspect(|fault| fault.end(rig));
        let _ = fs::remove_file(after);
        std::future::pending().await
    };
    let outcome = tokio::select! {
        outcome = rig.local.execute(rig.task(action), TaskReporter::to(|_| {})) => outcome,
        never = inject => never,
    };
    fault.inspect(|fault| fault.end(rig));
    rig.wait_until_clean().await;
    match outcome {
        Outcome::Decided(bytes) => {
            Ok(reapi::ExecuteResponse::decode(bytes).unwrap().result.unwrap())
        }
        Outcome::Failed(reason) => Err(reason),
    }
}

impl Fault<'_> {
    async fn begin(self, rig: &Rig) {
        let launcher = rig.sandbox().launcher_process().await.try_into().unwrap();
        let launcher = Pid::from_raw(launcher).unwrap();
        match self {
            Self::FullDisk => {
                // Leaves the worker nothing to evict, so that the disk stays full.
                rig.disk.external_entries().evict(u64::MAX).await.unwrap();
                fill(&rig.path().join("filler"));
                tokio::time::sleep(FAULT_DURATION).await;
            }
            Self::LowMemory { cgroup } => limit_memory(cgroup, LEFT_MEMORY_BYTES),
            Self::KilledLauncher => rustix::process::kill_process(launcher, Signal::KILL).unwrap(),
            Self::Pause => {
                signal_tree(launcher, Signal::STOP);
                // Blocks the only thread of the runtime, which pauses the worker too.
                std::thread::sleep(FAULT_DURATION);
                signal_tree(launcher, Signal::CONT);
            }
        }
    }

    /// May be called twice.
    fn end(self, rig: &Rig) {
        match self {
            Self::FullDisk => drop(fs::remove_file(rig.path().join("filler"))),
            Self::LowMemory { cgroup } => limit_memory(cgroup, 8 * LEFT_MEMORY_BYTES),
            Self::KilledLauncher | Self::Pause => {}
        }
    }
}

/// Signals a process and its descendants, some of which may exit meanwhile.
fn signal_tree(process: Pid, signal: Signal) {
    let id = process.as_raw_nonzero();
    let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    for child in children.split_whitespace() {
        signal_tree(Pid::from_raw(child.parse().unwrap()).unwrap(), signal);
    }
    let _ = rustix::process::kill_process(process, signal);
}

/// The files with the usage and the limit of a memory cgroup of version 1 or 2.
fn memory_files(cgroup: &Path) -> Option<[PathBuf; 2]> {
    [["memory.usage_in_bytes", "memory.limit_in_bytes"], ["memory.current", "memory.max"]]
        .map(|names| names.map(|name| cgroup.join(name)))
        .into_iter()
        .find(|[usage, _]| usage.exists())
}

fn limit_memory(cgroup: &Path, left_bytes: u64) {
    // With swap, the kernel would page the command out instead of killing it.
    for file in ["memory.swappiness", "memory.swap.max"].map(|name| cgroup.join(name)) {
        if file.exists() {
            fs::write(file, "0").unwrap();
        }
    }
    let [usage, limit] = memory_files(cgroup).unwrap();
    let used_bytes: u64 = fs::read_to_string(usage).unwrap().trim().parse().unwrap();
    fs::write(limit, (used_bytes + left_bytes).to_string()).unwrap();
}

/// Makes a memory cgroup below that of this process.
fn make_memory_cgroup() -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path_after = |marker| own.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let parent = match path_after(":memory:") {
        Some(path) => format!("/sys/fs/cgroup/memory{path}"),
        None => format!("/sys/fs/cgroup{}", path_after("0::")?),
    };
    let cgroup = Path::new(&parent).join(format!("search-{}", std::process::id()));
    fs::create_dir(&cgroup).ok()?;
    if memory_files(&cgroup).is_none() {
        remove_cgroup(&cgroup);
        return None;
    }
    Some(cgroup)
}

/// Returns false while processes are still in it.
fn remove_cgroup(cgroup: &Path) -> bool {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    let mut below = entries.map(|entry| entry.path()).filter(|path| path.is_dir());
    below.all(|path| remove_cgroup(&path)) && fs::remove_dir(cgroup).is_ok()
}
