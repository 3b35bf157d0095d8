//! Finds the secrets to mask in a build's files. A file loses at least those that the build's
//! overview masks.

use std::ops::Range;

use bbb_build_events::{File, REDACTED, Test, TestAttempt};
use bbb_html::ansi::Screen;
use bbb_rows::Timestamp;
use bbb_timeline::Action;
use bbb_tracker::CALL_COMMAND;

use super::bazel_errors::{BazelError, BazelErrors};
use super::invocation::Invocation;
use super::log;
use super::markdown_report::is_final;
use crate::error::Result;
use crate::request::PageRequest;
use crate::secrets::{Secrets, TestRun};

/// What to mask in the output of a test.
pub(super) async fn of_test(request: &PageRequest, build: &Invocation, test: &Test) -> Secrets {
    let is_remote = |attempt: &TestAttempt| {
        !attempt.cached_locally && (attempt.cached_remotely || attempt.strategy == "remote")
    };
    let run = TestRun {
        label: &test.label,
        build: build.id_in_index(),
        end: Timestamp(build.summary.end_ms().saturating_mul(1000)),
        // Rows arrive some seconds after the events that name a test's log.
        expects_row: !is_final(build) && test.attempts.iter().any(is_remote),
    };
    let secrets = Secrets::of(&request.site);
    if run.expects_row && !build.is_indexed() {
        // The rows under its id may be those of an earlier build.
        return secrets.unrecorded();
    }
    secrets.with_test(request, &run).await
}

/// What to mask in the output of a call. For another build, these are the rules of the node.
pub(super) async fn of_call(request: &PageRequest, call: &Invocation) -> Secrets {
    let secrets = Secrets::of(&request.site);
    let command = call.call_output.iter().flatten().find(|file| file.name == CALL_COMMAND);
    match command.and_then(File::blob).map(|(name, it)| (request.visitor.stores(&name), it)) {
        Some((Ok(stores), command)) => secrets.with_command_secrets(&*stores.cas, command).await,
        _ => secrets,
    }
}

/// One of the build's files as it may be shown, and what to mask in it: the secrets of the test or
/// action that wrote it, and those of the build's failed actions.
pub(super) async fn of_file(
    request: &PageRequest,
    build: &Invocation,
    file: File,
) -> Result<(File, Secrets)> {
    let has_file = |test: &&Test| {
        test.attempts.iter().flat_map(|attempt| &attempt.files).any(|it| it.uri == file.uri)
    };
    let test = build.events.tests.iter().find(has_file);
    let mut secrets = match test {
        Some(test) => of_test(request, build, test).await,
        None => of_call(request, build).await,
    };
    let failed = &build.events.failed_actions;
    let writer = failed.iter().find(|it| it.stdout.iter().chain(&it.stderr).any(|it| *it == file));
    if build.summary.actions.failed > 0 || test.is_none() {
        // A row names only the first output of its action.
        let path_end = format!("/{}", file.name);
        let blob = file.blob().map(|(_, digest)| digest);
        let is_writer = |row: &Action| {
            writer.is_some_and(|it| *it.label == *row.target)
                || row.output.ends_with(&path_end)
                || row.logs.iter().any(|(_, log)| Some(*log) == blob)
        };
        let actions = build.actions(&request.site).await?;
        let mut rows = Vec::from_iter(actions.all.iter().filter(|it| it.failed || is_writer(it)));
        rows.sort_by_key(|row| (!is_writer(row), !row.failed));
        let digests = Vec::from_iter(rows.iter().map(|row| (row.instance.to_string(), row.digest)));
        secrets = secrets.with_actions(request, digests).await;
    }
    secrets.check()?;
    Ok((console_copy(request, build, &file).await?.unwrap_or(file), secrets))
}

/// If `file` is the output of a failed action, Bazel's console has a copy. Returns that copy if it
/// masks a secret, because only the redaction of build events knew the client's environment.
pub(super) async fn console_copy(
    request: &PageRequest,
    build: &Invocation,
    file: &File,
) -> Result<Option<File>> {
    let all = &build.events.failed_actions;
    let is_same = |other: &File| other.blob().is_some() && other.blob() == file.blob();
    let Some(action) = all.iter().find(|it| it.stdout.iter().chain(&it.stderr).any(is_same)) else {
        return Ok(None);
    };
    let log = log::console_screen(&request.site, build).await?;
    let errors = BazelErrors::of(&log);
    let lines = errors.of_action(action, all).and_then(|error| output_lines(&log, error));
    let lines = lines.into_iter().flatten().filter_map(|index| log.line(index));
    let text: String = lines.flat_map(|line| [line.text(), "\n"]).collect();
    Ok(text.contains(REDACTED).then(|| File {
        name: file.name.clone(),
        uri: format!("console of {} for {}", build.id(), action.primary_output),
        size_bytes: Some(text.len() as u64),
        contents: Some(text),
    }))
}

/// The lines of `log` in which Bazel printed an action's output below its error.
pub(super) fn output_lines(log: &Screen, message: &BazelError<'_>) -> Option<Range<usize>> {
    let text = |index: usize| log.line(index).map_or("", |line| line.text());
    let mut lines = message.lines.start + 1..message.lines.end;
    // The command follows the error under --verbose_failures, and then some hints.
    let is_hint = |line: &str| {
        line.starts_with("Use --sandbox_debug") || line.starts_with("# Execution platform")
    };
    lines.start =
        lines.clone().rfind(|&index| is_hint(text(index))).map_or(lines.start, |hint| hint + 1);
    lines.start = lines.clone().find(|&index| !text(index).is_empty())?;
    Some(lines)
}
