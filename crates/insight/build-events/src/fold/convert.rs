//! Converts single Build Event Protocol messages to their counterparts in a `Build`, and evens out
//! the differences between Bazel versions.

use crate::{
    model::{
        FailedAction, File, FileSet, Metrics, MnemonicCount, RunnerCount, TargetStatus,
        TestAttempt, TestStatus,
    },
    proto,
};

/// The end of the year 9999. Larger values, which include negative ones, count as unknown.
const MAX_MILLIS: u64 = 253_402_300_799_999;

/// A time or duration in milliseconds; 0 if unknown. Bazel 4 sends only `old_ms`.
pub(super) fn millis(time: Option<proto::Time>, old_ms: u64) -> u64 {
    let millis = time.map_or(old_ms, |time| {
        time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanos) / 1_000_000) as u64
    });
    if millis <= MAX_MILLIS { millis } else { 0 }
}

pub(super) fn pairs(list: proto::Pairs) -> impl Iterator<Item = (String, String)> {
    list.pairs.into_iter().map(|pair| (pair.key, pair.value))
}

pub(super) fn file_set(set: proto::FileSet) -> FileSet {
    let file_sets = set.file_sets.into_iter().map(|set| set.id).collect();
    FileSet { files: files(set.files), file_sets }
}

pub(super) fn failed_action(id: proto::ActionId, action: proto::ActionExecuted) -> FailedAction {
    FailedAction {
        label: id.label,
        configuration: id.configuration.unwrap_or_default().id,
        mnemonic: action.mnemonic,
        primary_output: id.primary_output,
        exit_code: action.exit_code,
        failure: action.failure.unwrap_or_default().message,
        command: action.command,
        stdout: action.stdout.map(file),
        stderr: action.stderr.map(file),
    }
}

pub(super) fn test_attempt(id: &proto::TestResultId, result: proto::TestResult) -> TestAttempt {
    let status = test_status(result.status());
    let execution = result.execution.unwrap_or_default();
    TestAttempt {
        run: id.run.max(1),
        shard: id.shard.max(1),
        attempt: id.attempt.max(1),
        status,
        details: result.details,
        start_ms: millis(result.start, result.start_ms),
        duration_ms: millis(result.duration, result.duration_ms),
        cached_locally: result.cached_locally,
        cached_remotely: execution.cached_remotely,
        strategy: execution.strategy,
        host: execution.host,
        files: files(result.files),
    }
}

pub(super) fn target_status(success: bool) -> TargetStatus {
    if success { TargetStatus::Built } else { TargetStatus::Failed }
}

pub(super) fn test_status(status: proto::TestStatus) -> TestStatus {
    match status {
        proto::TestStatus::Passed => TestStatus::Passed,
        proto::TestStatus::Flaky => TestStatus::Flaky,
        proto::TestStatus::Timeout => TestStatus::Timeout,
        proto::TestStatus::Failed => TestStatus::Failed,
        proto::TestStatus::RemoteFailure => TestStatus::RemoteFailure,
        proto::TestStatus::FailedToBuild => TestStatus::FailedToBuild,
        proto::TestStatus::NoStatus | proto::TestStatus::Incomplete => TestStatus::Incomplete,
    }
}

pub(super) fn metrics(metrics: proto::Metrics) -> Metrics {
    let actions = metrics.actions.unwrap_or_default();
    let local_cache = actions.local_cache.unwrap_or_default();
    let timing = metrics.timing.unwrap_or_default();
    Metrics {
        actions_created: actions.created,
        actions_executed: actions.executed,
        local_cache_hits: local_cache.hits,
        local_cache_misses: local_cache.misses,
        runners: (actions.runners.into_iter())
            .filter(|runner| runner.name != "total")
            .map(|runner| RunnerCount { name: runner.name, count: runner.count })
            .collect(),
        mnemonics: (actions.mnemonics.into_iter())
            .map(|kind| MnemonicCount { mnemonic: kind.name, count: kind.count })
            .collect(),
        targets_configured: metrics.targets.unwrap_or_default().configured,
        packages_loaded: metrics.packages.unwrap_or_default().loaded,
        cpu_ms: millis(None, timing.cpu_ms),
        wall_ms: millis(None, timing.wall_ms),
        analysis_ms: millis(None, timing.analysis_ms),
        execution_ms: millis(None, timing.execution_ms),
        // Set by `add_logged_metrics`.
        critical_path_ms: 0,
        peak_heap_bytes: metrics.memory.unwrap_or_default().peak_heap_bytes,
    }
}

/// Adds the figures that Bazel reports only as text.
pub(super) fn add_logged_metrics(metrics: &mut Metrics, logs: &[File]) {
    let after_colon = |name: &str| {
        let text = logs.iter().find(|log| log.name == name)?.contents.as_ref()?;
        Some(text.split_once(": ")?.1)
    };
    // "Critical Path: 1.25s, Remote ...", with the decimal mark of the client's locale.
    if let Some((seconds, _)) = after_colon("critical path").and_then(|text| text.split_once('s')) {
        let seconds: f64 = seconds.replace(',', ".").parse().unwrap_or(0.0);
        metrics.critical_path_ms = millis(None, (seconds * 1e3).round() as u64);
    }
    // "5 processes: 2 remote cache hit, 3 internal."
    if let Some(text) = after_colon("process stats").filter(|_| metrics.runners.is_empty()) {
        metrics.runners.extend(text.trim_end_matches('.').split(", ").filter_map(|runner| {
            let (count, name) = runner.split_once(' ')?;
            Some(RunnerCount { name: name.to_owned(), count: count.parse().ok()? })
        }));
    }
}

pub(super) fn files(files: Vec<proto::File>) -> Vec<File> {
    files.into_iter().map(file).collect()
}

fn file(file: proto::File) -> File {
    let proto::File { name, uri, contents, length } = file;
    let in_uri = uri.strip_prefix("bytestream://").and_then(|uri| uri.rsplit('/').next());
    let size_bytes = in_uri.and_then(|size| size.parse().ok()).or((length > 0).then_some(length));
    File { name, uri, contents, size_bytes }
}
