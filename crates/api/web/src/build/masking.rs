//! Finds the secrets to mask in a build's files. A file loses at least those that the build's
//! overview masks.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use bbb_build_events::{Build, File, REDACTED, Test, TestAttempt};
use bbb_digest::Digest;
use bbb_html::ansi::Screen;
use bbb_rows::Timestamp;
use bbb_timeline::Action;
use bbb_tracker::CALL_COMMAND;
use maud::{Html, html};

use super::bazel_errors::{BazelError, BazelErrors};
use super::invocation::Invocation;
use super::log;
use super::markdown_report::is_final;
use crate::error::Result;
use crate::memo::blocking;
use crate::request::PageRequest;
use crate::secrets::{CLOCK_MARGIN_US, Secrets, TestRun};

/// The most targets whose earlier actions are searched for the writer of an output.
const MAX_SEARCHED_TARGETS: usize = 4;
/// How many of the latest rows of each of them are searched.
const MAX_SEARCHED_ROWS: usize = 500;

/// Stands on the pages that list or show a build's files.
pub(super) fn limits_note() -> Html {
    html! { p.muted {
        "A file can still contain a secret. The value of a secret variable is masked only in text, "
        "and only if the cluster finds the action that had it. A share link leaves the other files out."
    } }
}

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
    let secrets = secrets.with_test(request, &run).await;
    let is_writer_known = secrets.has_variables();
    secrets.for_visitor(request, is_writer_known)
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
        test.attempts.iter().flat_map(|attempt| &attempt.files).any(|other| other.uri == file.uri)
    };
    let test = build.events.tests.iter().find(has_file);
    let mut secrets = match test {
        Some(test) => of_test(request, build, test).await,
        None => of_call(request, build).await,
    };
    let failed = &build.events.failed_actions;
    let writer = failed
        .iter()
        .find(|action| action.stdout.iter().chain(&action.stderr).any(|stream| *stream == file));
    let mut writers = Vec::new();
    if build.summary.actions.failed > 0 || test.is_none() {
        let blob = file.blob().map(|(_, digest)| digest);
        let is_writer = |row: &Action| {
            writer.is_some_and(|writer| *writer.label == *row.target)
                || row.logs.iter().any(|(_, log)| Some(*log) == blob)
        };
        let actions = build.actions(&request.site).await?;
        let has_written = |row: &&Action| {
            row.logs.iter().any(|(_, log)| Some(*log) == blob)
                || below_root(&row.output) == file.name
        };
        writers.extend(
            actions
                .all
                .iter()
                .filter(has_written)
                .map(|row| (row.instance.to_string(), row.digest)),
        );
        let mut rows =
            Vec::from_iter(actions.all.iter().filter(|row| row.failed || is_writer(row)));
        rows.sort_by_key(|row| (!is_writer(row), !row.failed));
        let digests = Vec::from_iter(rows.iter().map(|row| (row.instance.to_string(), row.digest)));
        secrets = secrets.with_actions(request, digests).await;
    }
    let events = Arc::clone(&build.events);
    let wanted = file.clone();
    if let Some(targets) = blocking(move || targets_with(&events, &wanted)).await? {
        secrets = with_writers(secrets, request, build, &file, &targets).await?;
    }
    let copy = console_copy(request, build, &file).await?;
    if test.is_none() && request.visitor.is_guest() {
        let of_writers = Secrets::of(&request.site).with_actions(request, writers).await;
        secrets = secrets.for_visitor(request, copy.is_some() || of_writers.has_variables());
    }
    secrets.check()?;
    Ok((copy.unwrap_or(file), secrets))
}

/// The labels of the targets that list `file` and may have written it. `None` if it is no output.
fn targets_with(events: &Build, file: &File) -> Option<Vec<String>> {
    events.file_sets.values().flat_map(|set| &set.files).find(|other| other.uri == file.uri)?;
    // An action writes only below its target's package.
    let may_write = |label: &str| {
        let package = label.split_once("//").and_then(|(_, rest)| rest.split(':').next());
        file.name.contains(package.unwrap_or_default())
    };
    let targets = (events.targets.iter()).filter(|candidate| {
        may_write(&candidate.label) && events.files(&candidate.outputs).any(|output| output == file)
    });
    Some(targets.take(MAX_SEARCHED_TARGETS).map(|candidate| candidate.label.clone()).collect())
}

/// Adds the secrets of the actions that may have written an output of these `targets`: those of
/// the build, and for an output that Bazel found up to date, the targets' earlier ones. A row names
/// only the first output of its action, so the actions with the most similar paths are chosen.
async fn with_writers(
    secrets: Secrets,
    request: &PageRequest,
    build: &Invocation,
    file: &File,
    targets: &[String],
) -> Result<Secrets> {
    let actions = build.actions(&request.site).await?;
    // The rows of the builds just before this one arrive at about the same time as its own.
    let expects_rows = !is_final(build) || build.live && !build.is_indexed();
    if expects_rows && actions.all.iter().all(|row| below_root(&row.output) != file.name) {
        return Ok(secrets.without_writer());
    }
    let rank = |target: &str, output: &str| {
        let pairs = below_root(output).bytes().zip(file.name.bytes());
        let common_bytes = pairs.take_while(|(one, other)| one == other).count();
        Reverse((targets.iter().any(|label| label == target), common_bytes))
    };
    let mut own = Vec::from_iter(&actions.all);
    own.sort_by_cached_key(|action| {
        (below_root(&action.output) != file.name, rank(&action.target, &action.output))
    });
    let own = Vec::from_iter(own.iter().map(|row| (row.instance.to_string(), row.digest)));

    let end_us = build.summary.end_ms().saturating_mul(1000);
    let before = Some(Timestamp(end_us.saturating_add(CLOCK_MARGIN_US)));
    let mut earlier = Vec::new();
    for label in targets {
        // A guest's own index is empty. Nothing of these rows is shown.
        earlier.extend(request.site.index.target_actions(label, before, MAX_SEARCHED_ROWS).await?);
    }
    earlier.sort_by_cached_key(|row| (rank(&row.target, &row.output), Reverse(row.ts.0)));
    let earlier: Vec<(String, Digest)> = (earlier.iter())
        .filter_map(|row| Some((row.instance.clone(), bbb_action_diff::action_digest(row)?)))
        .collect();
    Ok(secrets.with_actions(request, own).await.with_actions(request, earlier).await)
}

/// An action's output as build events name it, which is without `bazel-out/CONFIGURATION/bin`.
fn below_root(output: &str) -> &str {
    output.splitn(4, '/').nth(3).unwrap_or(output)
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
    let Some(action) =
        all.iter().find(|action| action.stdout.iter().chain(&action.stderr).any(is_same))
    else {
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
