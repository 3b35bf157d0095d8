//! Makes the rows of `invocations`, `targets` and `tests` from a build's events. `finalize.rs`
//! decides when they are recorded.

use bbb_digest::{Digest, Function};
use bbb_rows::{AnyRow, BuildStatus, InvocationRow, TargetRow, TestRow, Timestamp};

use crate::{
    builds::BuildSnapshot,
    fold::{Entry, OutputSize},
    model::{Build, File, Outcome, Target, TargetStatus, Test, TestAttempt, TestStatus},
};

/// The longest list of patterns, options or tags in a row.
const MAX_LIST_BYTES: usize = 8 << 10;

/// Options that describe the invocation or its terminal, not how it builds.
const INCIDENTAL_OPTIONS: [&str; 13] = [
    "binary_path",
    "build_metadata",
    "build_request_id",
    "client_cwd",
    "command_wait_time",
    "emacs",
    "extract_data_time",
    "invocation_id",
    "isatty",
    "rc_source",
    "restart_reason",
    "startup_time",
    "terminal_columns",
];

/// The row of a running build.
pub(super) fn running(snapshot: &BuildSnapshot) -> InvocationRow {
    let row = invocation(&snapshot.build, time(snapshot.received_ms));
    InvocationRow { status: BuildStatus::Running, exit_code: None, ..row }
}

/// The row of an ended build.
pub(super) fn ended(snapshot: &BuildSnapshot) -> InvocationRow {
    // The latest row of an invocation counts, but several rows can have the same last event. The
    // added microseconds order them: running (0), ended with events missing (1), ended with none
    // missing (2).
    let rank = if snapshot.build.omitted.missing_events > 0 { 1 } else { 2 };
    invocation(&snapshot.build, Timestamp(time(snapshot.received_ms).0.saturating_add(rank)))
}

/// The rows of targets and tests.
pub(super) fn details(build: &Build, ts: Timestamp, entries: Vec<Entry>) -> Vec<AnyRow> {
    let inputs_hash = inputs_hash(build);
    let row = |entry| match entry {
        Entry::Target(entry, outputs) => target(build, &entry, ts, outputs).into(),
        Entry::Attempt(test, entry) => {
            TestRow { ts, inputs_hash, ..attempt(build, &test, &entry) }.into()
        }
    };
    entries.into_iter().map(row).collect()
}

fn invocation(build: &Build, ts: Timestamp) -> InvocationRow {
    let origin = build.origin.clone();
    let metrics = build.metrics.clone().unwrap_or_default();
    let tests = build.test_counts();
    let mut row = InvocationRow {
        ts,
        instance: build.instance.clone(),
        invocation: build.id.clone(),
        build_id: build.build_id.clone(),
        build_group: origin.group,
        user_name: origin.user,
        host: origin.host,
        repo: origin.repo,
        branch: origin.branch,
        commit_sha: origin.commit,
        role: origin.role,
        tool: build.tool().into(),
        tool_version: build.version.clone(),
        command: build.command.clone(),
        pattern: joined(&build.patterns, " "),
        flags: flags(build),
        status: match build.outcome {
            Outcome::Running => BuildStatus::Running,
            Outcome::Passed => BuildStatus::Passed,
            Outcome::Failed => BuildStatus::Failed,
            Outcome::Cancelled => BuildStatus::Cancelled,
            Outcome::Abandoned => BuildStatus::Disconnected,
        },
        exit_code: build.exit_code.map(i64::from),
        started: if build.start_ms == 0 { ts } else { time(build.start_ms) },
        wall_us: micros(build.duration_ms()),
        cpu_us: micros(metrics.cpu_ms),
        analysis_us: micros(metrics.analysis_ms),
        execution_us: micros(metrics.execution_ms),
        critical_path_us: micros(metrics.critical_path_ms),
        targets: build.totals.targets_without_aspects.total,
        targets_failed: build.totals.targets_without_aspects.failed,
        tests: tests.total,
        tests_failed: tests.failed,
        tests_failed_to_build: tests.failed_to_build,
        tests_flaky: tests.flaky,
        tests_skipped: tests.skipped,
        actions: metrics.actions_executed,
        local_hits: metrics.local_cache_hits,
        truncated: build.omitted.any(),
        identity: build.identity.clone(),
        scope: build.scope.clone(),
        workspace_folder: build.workspace_folder().to_owned(),
        ..InvocationRow::default()
    };

    for runner in metrics.runners {
        let total = match runner.name.as_str() {
            // The local action cache is counted above.
            "internal" | "action cache hit" => continue,
            "remote cache hit" => &mut row.remote_hits,
            "disk cache hit" => &mut row.local_hits,
            "remote" => &mut row.remote_runs,
            _ => &mut row.local_runs,
        };
        *total = total.saturating_add(runner.count);
    }
    row
}

/// The options in effect, those from rc files too, one on each line.
fn flags(build: &Build) -> String {
    let flags: Vec<_> = (build.options.iter())
        .filter(|option| !option.startup && !INCIDENTAL_OPTIONS.contains(&&*option.name))
        .map(|option| match option.value.as_str() {
            "" => format!("--{}", option.name),
            value => format!("--{}={value}", option.name),
        })
        .collect();
    joined(if flags.is_empty() { &build.explicit_options } else { &flags }, "\n")
}

fn target(build: &Build, target: &Target, ts: Timestamp, outputs: OutputSize) -> TargetRow {
    TargetRow {
        ts,
        instance: build.instance.clone(),
        invocation: build.id.clone(),
        target: target.label.clone(),
        kind: target.kind.clone(),
        config: target.configuration.clone(),
        status: match target.status {
            TargetStatus::Built => bbb_rows::TargetStatus::Built,
            TargetStatus::Failed => bbb_rows::TargetStatus::Failed,
            TargetStatus::Pending | TargetStatus::Skipped => bbb_rows::TargetStatus::Skipped,
        },
        tags: joined(&target.tags, ","),
        output_files: outputs.files,
        output_bytes: outputs.bytes,
        ..TargetRow::default()
    }
}

fn attempt(build: &Build, test: &Test, attempt: &TestAttempt) -> TestRow {
    let [log, xml] = [attempt.log(), attempt.xml()].map(|file| Some(file.and_then(File::blob)?.1));
    let text = |digest: Digest| format!("{}/{}", digest.hex(), digest.size_bytes());
    TestRow {
        instance: build.instance.clone(),
        invocation: build.id.clone(),
        target: test.label.clone(),
        config: test.configuration.clone(),
        run: attempt.run.into(),
        shard: attempt.shard.into(),
        attempt: attempt.attempt.into(),
        status: match attempt.status {
            TestStatus::Passed => bbb_rows::TestStatus::Passed,
            TestStatus::Flaky => bbb_rows::TestStatus::Flaky,
            TestStatus::Timeout => bbb_rows::TestStatus::Timeout,
            TestStatus::Failed => bbb_rows::TestStatus::Failed,
            TestStatus::Pending | TestStatus::Incomplete => bbb_rows::TestStatus::Incomplete,
            TestStatus::RemoteFailure => bbb_rows::TestStatus::RemoteFailure,
            TestStatus::FailedToBuild => bbb_rows::TestStatus::FailedToBuild,
        },
        started: time(attempt.start_ms),
        duration_us: micros(attempt.duration_ms),
        timeout_us: micros(test.timeout_ms),
        cached: attempt.cached_locally || attempt.cached_remotely,
        strategy: attempt.strategy.clone(),
        repo: build.origin.repo.clone(),
        branch: build.origin.branch.clone(),
        commit_sha: build.origin.commit.clone(),
        digest_function: log.or(xml).map_or("", |digest| digest.function().name()).into(),
        log: log.map(text).unwrap_or_default(),
        xml: xml.map(text).unwrap_or_default(),
        build_started: time(build.start_ms),
        ..TestRow::default()
    }
}

/// Equal for builds of the same sources with the same options for tests. Only CI is trusted to
/// build a commit without local changes; other builds get 0.
fn inputs_hash(build: &Build) -> u64 {
    let origin = &build.origin;
    if origin.commit.is_empty() || !origin.role.eq_ignore_ascii_case("CI") {
        return 0;
    }
    let options = build.options.iter().filter(|option| option.name.starts_with("test_"));
    let mut parts = vec![&*origin.repo, &origin.commit];
    parts.extend(options.flat_map(|option| [&*option.name, &option.value]));
    let digest = Digest::of(Function::Sha256, parts.join("\0").as_bytes());
    // The leading 1 keeps the hash from being 0.
    digest.hash()[..6].iter().fold(1, |hash, byte| hash << 8 | u64::from(*byte))
}

fn joined(items: &[String], separator: &str) -> String {
    let text = items.join(separator);
    text[..text.floor_char_boundary(MAX_LIST_BYTES)].to_owned()
}

fn micros(millis: u64) -> u64 {
    millis.saturating_mul(1000)
}

fn time(millis: u64) -> Timestamp {
    Timestamp(micros(millis) as i64)
}
