//! Finds what made a build fail, for its overview and its Markdown report: for each failure the
//! reason, the first error in its output, and the command.
//!
//! Three sources are combined, because each is incomplete: Bazel's build events, Bazel's console
//! output, and the cluster's rows of the executions. `card` draws the result.

mod card;

use bbb_build_events::{CaseStatus, FailedAction, REDACTED, Test, TestAttempt, TestStatus};
use bbb_html::ansi::Screen;
use bbb_html::{Url, format};
use bbb_rows::BuildStatus;
use bbb_timeline::{Action, ActionSet};
use futures::future::join_all;
use serde::Serialize;

pub(super) use self::card::draw;
use super::bazel_errors::{BazelError, BazelErrors};
use super::invocation::Invocation;
use super::paging::{PageWindow, Paged};
use super::repeat::{RepeatCommand, shell_line};
use super::{attachment, labels, masking, test_clues, test_list};
use crate::action_failure::{self, ActionFailure};
use crate::error::Result;
use crate::excerpt::Excerpt;
use crate::headline::Headline;
use crate::request::PageRequest;
use crate::secrets::Secrets;
use crate::test_case;

/// The most failures on a page, whatever `limit` says: each one reads blobs.
const MAX_PAGE_FAILURES: usize = 20;
const EXCERPT_LINES: usize = 25;
/// The largest `test.xml` that is read for a card.
const MAX_REPORT_BYTES: u64 = 2 << 20;
/// How many failed cases a card shows, and how many lines from each end of their traces.
const MAX_CASES: usize = 3;
const TRACE_LINES: usize = 5;
/// Bazel's exit code for a failure of the command, as opposed to one of the remote execution.
const BUILD_FAILURE: i32 = 1;

/// One failure, as a card shows it.
#[derive(Default, Serialize)]
pub(super) struct Failure {
    /// `action`, `test`, `build` or `call`.
    pub(super) kind: &'static str,
    pub(super) label: String,
    /// The reason, in one line.
    pub(super) message: String,
    /// How the command ran, such as in which image. None of these is known to be the reason.
    pub(super) circumstances: Vec<String>,
    /// The failing command.
    pub(super) command: Option<String>,
    pub(super) output: Vec<Excerpt>,
    /// The page of the action or test.
    pub(super) url: Option<Url>,
    /// The command that repeats only this target.
    pub(super) repeat: Option<String>,
    /// The first `MAX_CASES` of a test's failed cases.
    pub(super) cases: Vec<FailedCase>,
    /// The total number of failed cases.
    pub(super) failed_cases: usize,
    /// What earlier builds say about a test.
    pub(super) history: Vec<Headline>,
}

#[derive(Serialize)]
pub(super) struct FailedCase {
    pub(super) suite: String,
    pub(super) name: String,
    /// The message, and both ends of the trace.
    pub(super) text: String,
    /// The page with its history.
    url: Url,
}

/// Where a failure is known from.
enum FailureSource<'a> {
    /// A failed action in Bazel's build events.
    ActionEvent(&'a FailedAction),
    Test(&'a Test),
    /// A failed action of a client that sends no events.
    ActionRow(&'a Action),
    /// An error of loading, analysis or Bazel itself, which only the log describes.
    Other,
}

/// The sources from which a build's failures are described.
struct FailureContext<'a> {
    request: &'a PageRequest,
    build: &'a Invocation,
    actions: &'a ActionSet,
    log: &'a Screen,
    errors: BazelErrors<'a>,
}

/// The failures that the request asks for; `rows` of them unless it sets `limit`.
pub(super) async fn find(
    request: &PageRequest,
    build: &Invocation,
    log: &Screen,
    rows: usize,
) -> Result<Paged<Failure>> {
    let mut window = PageWindow::named(request, "offset", rows)?;
    window.limit = window.limit.min(MAX_PAGE_FAILURES);
    if build.summary.status == BuildStatus::Passed {
        return Ok(window.paginate([]));
    }
    let mut actions = Default::default();
    if build.summary.actions.failed > 0 || !build.events.failed_actions.is_empty() {
        match build.actions(&request.site).await {
            // With events, the rows only add to a card, so a fault must not hide the failure.
            Err(_) if build.has_events() => {}
            read => actions = read?,
        }
    }
    let context =
        FailureContext { request, build, actions: &actions, log, errors: BazelErrors::of(log) };
    let sources = window.paginate(context.sources());
    let described: Vec<_> = sources.items.iter().map(|source| context.describe(source)).collect();
    let mut failures = join_all(described).await.into_iter();
    Ok(sources.map(|_| failures.next().unwrap_or_default()))
}

impl<'a> FailureContext<'a> {
    fn sources(&self) -> Vec<FailureSource<'a>> {
        if !self.build.has_events() {
            return self
                .actions
                .all
                .iter()
                .filter(|row| row.failed)
                .map(FailureSource::ActionRow)
                .collect();
        }
        let events = &self.build.events;
        let ran_and_failed =
            |test: &&Test| test.status.is_failure() && test.status != TestStatus::FailedToBuild;
        let mut sources: Vec<_> =
            events.failed_actions.iter().map(FailureSource::ActionEvent).collect();
        sources.extend(events.tests.iter().filter(ran_and_failed).map(FailureSource::Test));
        let has_other = !events.problems.is_empty() || self.errors.has_missing_input();
        if self.build.summary.status == BuildStatus::Failed && (sources.is_empty() || has_other) {
            sources.insert(0, FailureSource::Other);
        }
        sources
    }

    async fn describe(&self, source: &FailureSource<'_>) -> Failure {
        match source {
            FailureSource::ActionEvent(action) => self.describe_action_event(action).await,
            FailureSource::Test(test) => self.describe_test(test).await,
            FailureSource::ActionRow(row) => self.describe_action_row(row).await,
            FailureSource::Other => self.describe_other(),
        }
    }

    async fn describe_action_event(&self, action: &FailedAction) -> Failure {
        let all = &self.build.events.failed_actions;
        let row = matching_row(action, all, self.actions);
        let console_error = self.errors.of_action(action, all);
        let secrets = attachment::secrets(self.request, row).await;
        let mut files: Vec<_> = action.stdout.iter().chain(&action.stderr).cloned().collect();
        // If Bazel's event names no blob, the cluster's record of the output is used.
        if let Some(row) = row.filter(|_| files.iter().all(|file| file.blob().is_none())) {
            files = attachment::logs_of(row).collect();
        }
        let mut output = self.excerpts(&files, &secrets).await;
        if let Some(copy) = console_error.and_then(|message| self.console_copy(message)) {
            let is_unreadable =
                secrets.left_out().is_some() || output.iter().all(|output| output.text.is_empty());
            let has_output = action.stdout.is_some() || action.stderr.is_some();
            // The console copy replaces blobs that cannot be read. It also wins if it masks a
            // secret: only the redaction of build events knew the client's environment.
            if copy.has_redaction || is_unreadable && has_output {
                output = vec![copy.excerpt];
            }
        }
        let command =
            if action.mnemonic == "TestRunner" { &self.build.events.command } else { "build" };
        Failure {
            kind: "action",
            label: action.label.clone(),
            message: secrets.text(&action_event_message(action, row, console_error, &self.errors)),
            circumstances: circumstances(row, &secrets),
            command: (!action.command.is_empty()).then(|| shell_line(&action.command)),
            output,
            url: row.map(|row| labels::action_url(self.build.id(), row)),
            repeat: self.repeat(command, &action.label),
            ..Failure::default()
        }
    }

    async fn describe_test(&self, test: &Test) -> Failure {
        let Self { request, build, .. } = *self;
        let attempt = test_list::decisive_attempt(test).map(|index| &test.attempts[index]);
        let is_failed_test_row = |row: &&Action| {
            row.failed && &*row.mnemonic == "TestRunner" && *row.target == test.label
        };
        let rows: Vec<_> = self.actions.all.iter().filter(is_failed_test_row).collect();
        let secrets = masking::of_test(request, build, test).await;
        let read_log = async {
            let file = attempt.and_then(TestAttempt::log)?;
            let failed = test.status != TestStatus::Timeout;
            Some(attachment::excerpt(request, build, file, &secrets, failed, EXCERPT_LINES).await)
        };
        let (log, report, history) = tokio::join!(
            read_log,
            attachment::report(&request.visitor, attempt, &secrets, MAX_REPORT_BYTES),
            test_clues::headlines(request, build, test),
        );
        // The attempt's own row is not known, so a message is used only if all rows agree.
        let agreed_row =
            rows.first().filter(|first| rows.iter().all(|row| row.message == first.message));
        let exit_code = rows.first().and_then(|first| first.exit_code);
        let exit_code =
            exit_code.filter(|code| rows.iter().all(|row| row.exit_code == Some(*code)));
        // For a test that writes no `test.xml`, Bazel makes one with a single case, whose message
        // has the exit code.
        let placeholder = report.placeholder().filter(|_| test.status == TestStatus::Failed);
        let details = [
            agreed_row.map_or("", |row| &row.message),
            exit_code.map_or("", action_failure::crash_name),
            attempt.map_or("", |attempt| &attempt.details),
            placeholder.map_or("", |case| &case.message),
        ];
        let cases = report.cases.iter().filter(|_| report.placeholder().is_none());
        let failed: Vec<_> = cases.filter(|case| case.status == CaseStatus::Failed).collect();
        let cases = failed.iter().take(MAX_CASES).map(|case| {
            let case = test_case::redacted(case, &secrets);
            let url =
                test_case::url(&test.label, &case, attempt.map_or(1, |attempt| attempt.shard));
            let text = test_case::trace(&case, TRACE_LINES).text;
            FailedCase { suite: case.suite, name: case.name, text, url }
        });
        Failure {
            kind: "test",
            label: test.label.clone(),
            message: secrets.text(&action_failure::with_details(
                test_result(test, attempt),
                &details.join("\n"),
            )),
            circumstances: circumstances(rows.iter().copied(), &secrets),
            output: log.into_iter().collect(),
            url: Some(test_list::url(build, test)),
            repeat: self.repeat(&build.events.command, &test.label),
            cases: cases.collect(),
            failed_cases: failed.len(),
            history,
            ..Failure::default()
        }
    }

    async fn describe_action_row(&self, row: &Action) -> Failure {
        let site = &self.request.site;
        let secrets = attachment::secrets(self.request, Some(row)).await;
        let mut command = None;
        if let Ok(stores) = self.request.stores(&row.instance)
            && let Ok(stored) =
                bbb_action_diff::load_action(&*stores.cas, &site.redaction, row.digest).await
        {
            command = Some(shell_line(&stored.arguments));
        }
        let Action { mnemonic, status, exit_code, message: details, .. } = row;
        let failure = ActionFailure { mnemonic, status: *status, exit_code: *exit_code, details };
        Failure {
            kind: "action",
            label: row.name(),
            message: secrets.text(&failure.sentence()),
            circumstances: circumstances([row], &secrets),
            command,
            output: self.excerpts(&attachment::logs_of(row).collect::<Vec<_>>(), &secrets).await,
            url: Some(labels::action_url(self.build.id(), row)),
            ..Failure::default()
        }
    }

    fn describe_other(&self) -> Failure {
        let events = &self.build.events;
        let problem = events.problems.first();
        let reason = problem.map_or(&events.exit_name, |problem| &problem.reason);
        let mut reason = reason.replace('_', " ").to_lowercase();
        if let Some(initial) = reason.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        let errors = self.errors.outside_of_actions();
        let lines = errors.iter().flat_map(|error| error.lines.clone()).take(EXCERPT_LINES);
        let output = errors.first().map(|first| {
            self.with_link_to_log(Excerpt::of_lines(self.log, lines, Some(first.lines.start)))
        });
        let detail = problem.map_or(&events.failure, |problem| &problem.message);
        Failure {
            kind: "build",
            label: problem.map(|problem| problem.label.clone()).unwrap_or_default(),
            message: if output.is_some() {
                reason
            } else {
                action_failure::with_details(reason, detail)
            },
            output: output.into_iter().collect(),
            ..Failure::default()
        }
    }

    /// Output with a recognized error comes first.
    async fn excerpts(&self, files: &[bbb_build_events::File], secrets: &Secrets) -> Vec<Excerpt> {
        let mut excerpts = Vec::new();
        for file in files {
            excerpts.push(
                attachment::excerpt(self.request, self.build, file, secrets, true, EXCERPT_LINES)
                    .await,
            );
        }
        excerpts.sort_by_key(|excerpt| excerpt.first_error.is_none());
        excerpts
    }

    /// The output of an action as Bazel printed it below its error.
    fn console_copy(&self, message: &BazelError<'_>) -> Option<ConsoleCopy> {
        let text = |index: usize| self.log.line(index).map_or("", |line| line.text());
        let lines = masking::output_lines(self.log, message)?;
        Some(ConsoleCopy {
            has_redaction: lines.clone().any(|index| text(index).contains(REDACTED)),
            excerpt: self.with_link_to_log(Excerpt::of_failure(self.log, lines, EXCERPT_LINES)),
        })
    }

    fn with_link_to_log(&self, excerpt: Excerpt) -> Excerpt {
        let url = self.build.url("log").with("line", excerpt.line + 1);
        excerpt.with_source("log", Some(url))
    }

    fn repeat(&self, command: &str, label: &String) -> Option<String> {
        let repeat = RepeatCommand::of_targets(&self.build.events, command, [label]);
        repeat.filter(|_| !label.is_empty()).map(|repeat| repeat.command)
    }
}

/// The output of an action as Bazel's console has it.
struct ConsoleCopy {
    excerpt: Excerpt,
    /// Whether a secret is masked in it.
    has_redaction: bool,
}

/// The circumstances that all of these executions share.
fn circumstances<'a>(rows: impl IntoIterator<Item = &'a Action>, secrets: &Secrets) -> Vec<String> {
    let mut rows = rows.into_iter();
    let mut shared =
        Vec::from_iter(rows.next().into_iter().flat_map(|it| it.circumstances.lines()));
    for row in rows {
        shared.retain(|line| row.circumstances.lines().any(|other| other == *line));
    }
    shared.into_iter().map(|line| secrets.text(line)).collect()
}

/// The cluster's row for an action that Bazel reports, unless the match is ambiguous.
fn matching_row<'a>(
    action: &FailedAction,
    all: &[FailedAction],
    rows: &'a ActionSet,
) -> Option<&'a Action> {
    let is_alike =
        |label: &str, mnemonic: &str| label == action.label && mnemonic == action.mnemonic;
    let alike = || {
        rows.all.iter().rev().filter(|row| is_alike(&row.target, &row.mnemonic) && !row.cancelled())
    };
    // The recorded output is the first by name, such as `a.d` for the primary output `a.o`. So the
    // paths are compared without their extensions.
    let stem = |path: &'_ str| path.rsplit_once('.').map_or(path, |parts| parts.0).to_owned();
    let same_output = alike().filter(|row| {
        !row.output.is_empty() && stem(&action.primary_output).ends_with(&stem(&row.output))
    });
    let same_output = same_output.min_by_key(|row| !row.failed);
    let is_only_failure =
        all.iter().filter(|other| is_alike(&other.label, &other.mnemonic)).count() == 1;
    // Bazel reports a test as a failed action only if its execution gave a gRPC error.
    let explains =
        |row: &&Action| row.failed && (&*row.mnemonic != "TestRunner" || row.status != 0);
    same_output.or_else(|| alike().find(explains).filter(|_| is_only_failure))
}

/// Why an action that Bazel reports failed, as a sentence. The cluster's `row` takes precedence
/// over Bazel's words.
fn action_event_message(
    action: &FailedAction,
    row: Option<&Action>,
    console_error: Option<&BazelError<'_>>,
    errors: &BazelErrors<'_>,
) -> String {
    let termination = console_error
        .and_then(BazelError::termination)
        .filter(|_| action.exit_code == BUILD_FAILURE);
    let printed_code = termination.and_then(|text| text.strip_prefix("Exit ")?.parse().ok());
    let signal = termination.filter(|_| printed_code.is_none()).unwrap_or_default();
    let about_outputs =
        console_error.map(|error| errors.about_outputs(error).join("\n")).unwrap_or_default();
    let row = row.filter(|row| row.failed);
    let details = [
        row.map_or("", |row| &row.message),
        &about_outputs,
        action_failure::bazel_details(&action.failure),
        signal,
    ];
    let failure = ActionFailure {
        mnemonic: &action.mnemonic,
        status: row.map_or(0, |row| row.status),
        exit_code: row.map_or(printed_code, |row| row.exit_code),
        details: crate::listings::first_non_empty(details),
    };
    failure.sentence()
}

fn test_result(test: &Test, attempt: Option<&TestAttempt>) -> String {
    let time = format::millis(attempt.map_or(test.duration_ms, |attempt| attempt.duration_ms));
    match test.status {
        TestStatus::Timeout => format!("Test timed out after {time}"),
        TestStatus::RemoteFailure => "Test could not run remotely".to_owned(),
        _ => format!("Test failed after {time}"),
    }
}

#[cfg(test)]
mod tests {
    use bbb_html::ansi;
    use bbb_rows::{ActionRow, Outcome};
    use bbb_timeline::ActionConverter;

    use super::*;

    fn describe_action_event(name: &str, exit_code: i32, failure: &str) -> FailedAction {
        FailedAction {
            label: "//:lib".into(),
            mnemonic: "Compile".into(),
            primary_output: format!("bazel-out/k8/bin/{name}.o"),
            exit_code,
            failure: failure.into(),
            ..FailedAction::default()
        }
    }

    fn row(name: &str, exit_code: Option<i64>, status: u64, message: &str) -> ActionRow {
        ActionRow {
            target: "//:lib".into(),
            mnemonic: "Compile".into(),
            output: format!("bazel-out/k8/bin/{name}.d"),
            digest_function: "sha256".into(),
            action: format!("{}/1", "ab".repeat(32)),
            outcome: Outcome::Executed,
            exit_code,
            status,
            message: message.into(),
            ..ActionRow::default()
        }
    }

    #[test]
    fn each_action_of_a_target_gets_its_own_cause_and_no_exit_code_of_bazels() {
        let generic = "Compile returned a non-zero exit code when running remotely";
        let all = [
            describe_action_event("a", 1, generic),
            describe_action_event(
                "a_b",
                34,
                "remote spawn failed: mandatory output a_b.o was not created",
            ),
            describe_action_event(
                "c",
                34,
                "remote spawn failed: Remote Execution Failure:\nUnavailable",
            ),
            describe_action_event("local", 1, "gcc failed: error executing Compile command"),
            describe_action_event("silent", 1, generic),
        ];
        let rows =
            [row("a", Some(7), 0, ""), row("a_b", Some(0), 0, ""), row("c", None, 9, "no worker")];
        let mut converter = ActionConverter::new(3);
        let rows = ActionSet::new(rows.map(|row| converter.convert(row).unwrap()).into());
        let log = ansi::parse(b"ERROR: /BUILD:1:1: Compiling local.c failed: (Exit 3): gcc failed: error executing Compile command (from target //:lib) gcc");
        let errors = BazelErrors::of(&log);
        let causes = all.each_ref().map(|action| {
            action_event_message(
                action,
                matching_row(action, &all, &rows),
                errors.of_action(action, &all),
                &errors,
            )
        });
        let expected = [
            "Compile failed with exit code 7",
            "Compile failed: mandatory output a_b.o was not created",
            "Compile failed: no worker",
            "Compile failed with exit code 3",
            "Compile failed",
        ];
        assert_eq!(causes, expected);
    }
}
