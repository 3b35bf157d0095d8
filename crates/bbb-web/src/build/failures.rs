//! Finds what made a build fail, with the command and its last lines of output.

use bbb_events::{FailedAction, File, Test, TestStatus};
use bbb_facts::BuildStatus;
use bbb_html::ansi::Screen;
use bbb_html::{Tone, Url, command, copy_button, format, status_icon};
use bbb_timeline::{Action, ActionSet};
use futures::future::join_all;
use maud::{Markup, html};
use serde::Serialize;

use super::attachment::{self, Excerpt};
use super::invocation::Invocation;
use super::list::{Paged, Window};
use super::repeat::{Repeat, shell_line};
use super::{labels, test_list};
use crate::error::Result;
use crate::visit::Visit;

const PAGE_FAILURES: usize = 3;
/// The most failures on a page, whatever `limit` says: each one reads blobs.
const MAX_PAGE_FAILURES: usize = 20;
const EXCERPT_LINES: usize = 25;
/// A longer command is folded away, so that the output stays in view.
const MAX_OPEN_COMMAND_BYTES: usize = 300;
/// A longer command is cut in HTML.
const MAX_COMMAND_CHARS: usize = 10_000;

#[derive(Default, Serialize)]
pub(super) struct Failure {
    /// `action`, `test` or `build`.
    kind: &'static str,
    label: String,
    message: String,
    /// The failing command.
    command: Option<String>,
    output: Vec<Excerpt>,
    /// The page of the action or test.
    url: Option<Url>,
    /// The command that repeats only this target.
    repeat: Option<String>,
    #[serde(skip)]
    files: Vec<File>,
    /// The action whose command is to be read from the cache.
    #[serde(skip)]
    recorded: Option<Action>,
}

enum Cause<'a> {
    Reported(&'a FailedAction),
    Test(&'a Test),
    /// A failed action of a client that sends no events.
    Recorded(&'a Action),
    /// An error of loading, analysis or Bazel itself, which only the log describes.
    Other,
}

pub(super) async fn find(
    visit: &Visit,
    build: &Invocation,
    log: &Screen,
) -> Result<Paged<Failure>> {
    let needs_actions = !build.has_events() || !build.events.failed_actions.is_empty();
    let actions = if needs_actions && build.summary.actions.failed > 0 {
        // With events, the rows only add links, so a fault must not hide the failure.
        match build.actions(&visit.site).await {
            Err(_) if build.has_events() => Default::default(),
            read => read?,
        }
    } else {
        Default::default()
    };
    let mut window = Window::named(visit, "offset", PAGE_FAILURES)?;
    window.limit = window.limit.min(MAX_PAGE_FAILURES);
    let mut failures = window.cut(causes(build, &actions)).map(|cause| match cause {
        Cause::Reported(action) => of_reported(build, action, &actions),
        Cause::Test(test) => of_test(build, test),
        Cause::Recorded(action) => of_recorded(build, action),
        Cause::Other => of_log(build, log),
    });
    let reads = failures.items.iter_mut().map(|failure| read_blobs(visit, build, log, failure));
    join_all(reads.collect::<Vec<_>>()).await;
    Ok(failures)
}

fn causes<'a>(build: &'a Invocation, actions: &'a ActionSet) -> Vec<Cause<'a>> {
    if build.summary.status == BuildStatus::Passed {
        return Vec::new();
    }
    if !build.has_events() {
        return actions.all.iter().filter(|action| action.failed).map(Cause::Recorded).collect();
    }
    let events = &build.events;
    let ran_and_failed =
        |test: &&Test| test.status.is_failure() && test.status != TestStatus::FailedToBuild;
    let mut causes: Vec<_> = events.failed_actions.iter().map(Cause::Reported).collect();
    causes.extend(events.tests.iter().filter(ran_and_failed).map(Cause::Test));
    let failed = build.summary.status == BuildStatus::Failed;
    if failed && (causes.is_empty() || !events.problems.is_empty()) {
        causes.insert(0, Cause::Other);
    }
    causes
}

fn of_reported(build: &Invocation, action: &FailedAction, actions: &ActionSet) -> Failure {
    let same_kind = |run: &&Action| {
        run.failed && *run.target == action.label && *run.mnemonic == action.mnemonic
    };
    // The recorded output is the first by name, such as `a.d` for the primary output `a.o`.
    let same_output = |run: &&Action| {
        action
            .primary_output
            .contains(run.output.rsplit_once('.').map_or(&*run.output, |parts| parts.0))
    };
    let run = actions.all.iter().filter(same_kind).max_by_key(same_output);
    let mut files: Vec<_> = action.stdout.iter().chain(&action.stderr).cloned().collect();
    if let Some(run) = run.filter(|_| files.iter().all(|file| file.blob().is_none())) {
        files = attachment::logs_of(run).collect();
    }
    let exit_code = run.and_then(|run| run.exit_code).unwrap_or(action.exit_code.into());
    Failure {
        kind: "action",
        label: action.label.clone(),
        message: exit_message(&action.mnemonic, exit_code),
        command: (!action.command.is_empty()).then(|| shell_line(&action.command)),
        url: run.map(|run| labels::action_url(build.id(), run)),
        repeat: repeat_target(build, "build", &action.label),
        files,
        ..Failure::default()
    }
}

fn of_test(build: &Invocation, test: &Test) -> Failure {
    let attempt = test_list::decisive_attempt(test).map(|index| &test.attempts[index]);
    let result = match test.status {
        TestStatus::Timeout => "timed out",
        TestStatus::RemoteFailure => "could not run remotely",
        _ => "failed",
    };
    let time = format::millis(attempt.map_or(test.duration_ms, |attempt| attempt.duration_ms));
    Failure {
        kind: "test",
        label: test.label.clone(),
        message: format!("Test {result} after {time}"),
        url: Some(test_list::url(build, test)),
        repeat: repeat_target(build, &build.events.command, &test.label),
        files: attempt.and_then(|attempt| attempt.log()).cloned().into_iter().collect(),
        ..Failure::default()
    }
}

fn of_recorded(build: &Invocation, action: &Action) -> Failure {
    Failure {
        kind: "action",
        label: action.name(),
        message: match action.exit_code.filter(|_| action.status == 0) {
            Some(code) => exit_message(&action.mnemonic, code),
            None => labels::action(action).1.to_owned(),
        },
        url: Some(labels::action_url(build.id(), action)),
        files: attachment::logs_of(action).collect(),
        recorded: Some(action.clone()),
        ..Failure::default()
    }
}

fn of_log(build: &Invocation, log: &Screen) -> Failure {
    let events = &build.events;
    let problem = events.problems.first();
    let reason = problem.map_or(&events.exit_name, |problem| &problem.reason);
    let mut reason = reason.replace('_', " ").to_lowercase();
    if let Some(initial) = reason.get_mut(..1) {
        initial.make_ascii_uppercase();
    }
    let output = first_error(build, log, "");
    let detail = problem.map_or(&events.failure, |problem| &problem.message);
    Failure {
        kind: "build",
        label: problem.map(|problem| problem.label.clone()).unwrap_or_default(),
        message: if output.is_some() { reason } else { labels::joined(&[&reason, detail]) },
        output: output.into_iter().collect(),
        ..Failure::default()
    }
}

async fn read_blobs(visit: &Visit, build: &Invocation, log: &Screen, failure: &mut Failure) {
    if let Some(action) = &failure.recorded
        && let Ok(stores) = visit.stores(&action.instance)
        && let Ok(stored) =
            bbb_explain::load_action(&*stores.cas, &visit.site.redaction, action.digest).await
    {
        failure.command = Some(shell_line(&stored.arguments));
    }
    for file in &failure.files {
        failure.output.push(Excerpt::of_file(&visit.site, build, file, EXCERPT_LINES).await);
    }
    // Bazel also prints an action's output. With several failures it is not certain whose it is.
    if failure.kind == "action"
        && build.events.failed_actions.len() == 1
        && failure.output.iter().all(|output| output.text.is_empty())
        && let Some(excerpt) = first_error(build, log, " failed")
    {
        failure.output = vec![excerpt];
    }
}

/// The lines of the log from the first error that contains `text` up to Bazel's next message.
fn first_error(build: &Invocation, log: &Screen, text: &str) -> Option<Excerpt> {
    let first = log
        .lines()
        .position(|line| line.text().starts_with("ERROR: ") && line.text().contains(text))?;
    let lines = log.lines().skip(first).take(EXCERPT_LINES);
    let lines = lines.take_while(|line| !line.text().starts_with("INFO: ")).collect();
    Some(Excerpt::of_lines("log", Some(build.url("log").with("line", first + 1)), lines))
}

fn exit_message(mnemonic: &str, code: i64) -> String {
    let subject = if mnemonic.is_empty() { "The command" } else { mnemonic };
    match code {
        0 => format!("{subject} failed"),
        _ => format!("{subject} failed with exit code {code}"),
    }
}

fn repeat_target(build: &Invocation, command: &str, label: &str) -> Option<String> {
    let repeat = Repeat::new(&build.events, command, &[label.to_owned()]);
    repeat.filter(|_| !label.is_empty()).map(|repeat| repeat.command)
}

pub(super) fn draw(visit: &Visit, failures: &Paged<Failure>) -> Markup {
    html! { div.stack {
        @for failure in &failures.items { (card(visit, failure)) }
        (failures.links(&visit.url))
    } }
}

fn card(visit: &Visit, failure: &Failure) -> Markup {
    let title = if failure.label.is_empty() { "The build failed" } else { &failure.label };
    let url = failure.url.as_ref().filter(|_| failure.kind == "test" || !visit.is_guest());
    html! { article.card.failure {
        header {
            h2 { (status_icon(Tone::Bad, "Failed")) (format::clip(title, 200)) }
            span.muted { (format::clip(&failure.message, 1000)) }
        }
        @for output in &failure.output { (output) }
        @match &failure.command {
            Some(line) if line.len() <= MAX_OPEN_COMMAND_BYTES => (command(line)),
            Some(line) => details {
                summary { "Command" }
                @if line.len() <= MAX_COMMAND_CHARS { (command(line)) }
                @else { pre { (format::clip(line, MAX_COMMAND_CHARS)) } }
            },
            None => {}
        }
        div.row {
            @if let Some(url) = url { a.button href=(url) { "Open " (failure.kind) } }
            @for output in &failure.output {
                @if let Some(url) = &output.url {
                    a.button href={ (url) @if let Some(line) = url.get("line") { "#L" (line) } } {
                        "Full " (output.name)
                    }
                }
            }
            @if let Some(repeat) = &failure.repeat { (copy_button("Copy Bazel command", repeat)) }
        }
    } }
}
