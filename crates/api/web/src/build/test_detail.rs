//! `/i/ID/test?label=`: one test of a build, with its shards and attempts, and the cases, log and
//! files of one attempt. The cases come from the attempt's `test.xml`.

use bbb_build_events::{Test, TestAttempt, TestCase, TestStatus};
use bbb_html::{Column, Table, copy_button, empty, format, section_with, status_icon};
use bbb_tracker::LiveAction;
use maud::{Html, html};
use serde::Serialize;

use super::files::{self, ListedFile};
use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::paging::{PageWindow, Paged};
use super::repeat::RepeatCommand;
use super::test_list::{TestSummary, attempt_name, decisive_attempt};
use super::{attachment, labels, progress, test_clues};
use crate::error::{Error, Result};
use crate::excerpt::Excerpt;
use crate::headline::{self, Headline};
use crate::listings::first_non_empty;
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::{test_case, urls};

const MAX_REPORT_BYTES: u64 = 16 << 20;
const LOG_LINES: usize = 60;
const PAGE_ROWS: usize = 20;
/// The lines from each end of a trace.
const TRACE_LINES: usize = 20;

#[derive(Serialize)]
struct TestDetailView<'a> {
    test: TestSummary<'a>,
    repeat: Option<RepeatCommand>,
    attempts: Paged<NumberedAttempt<'a>>,
    /// The `number` of the attempt that the following keys describe.
    selected: Option<usize>,
    cases: Paged<TestCase>,
    /// Why cases are missing.
    cases_error: Option<String>,
    log: Option<Excerpt>,
    files: Paged<ListedFile>,
    /// What earlier builds say about a failed test.
    history: Vec<Headline>,
    /// The test's executions that are queued or running.
    in_progress: Vec<LiveAction>,
}

#[derive(Serialize)]
struct NumberedAttempt<'a> {
    number: usize,
    #[serde(flatten)]
    attempt: &'a TestAttempt,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    if !build.has_events() {
        // A target's history also links to builds whose events have expired.
        return request.redirect(&urls::build(build.id()));
    }
    let test = requested_test(&request, &build)?;
    let selected = request.parsed("attempt")?.or(decisive_attempt(test).map(|index| index + 1));
    let attempt = selected.and_then(|number| test.attempts.get(number.checked_sub(1)?));
    if selected.is_some() && attempt.is_none() {
        let attempts = format::plural(test.attempts.len() as u64, "attempt");
        return Err(Error::not_found("No such attempt", format!("This test has {attempts}.")));
    }
    let secrets = super::masking::of_test(&request, &build, test).await;
    let read_log = async {
        let failed = attempt?.status == TestStatus::Failed;
        Some(
            attachment::excerpt(&request, &build, attempt?.log()?, &secrets, failed, LOG_LINES)
                .await,
        )
    };
    let (mut in_progress, log, report, history) = tokio::join!(
        progress::of_tests(&request.site, &build),
        read_log,
        attachment::report(&request.visitor, attempt, &secrets, MAX_REPORT_BYTES),
        test_clues::headlines(&request, &build, test),
    );
    in_progress.retain(|action| action.target == test.label);
    let cases = PageWindow::named(&request, "cases", PAGE_ROWS)?.paginate(report.cases);
    let cases_error = report.error.map(|error| secrets.text(&error));
    let cases = blocking(move || cases.map(|case| test_case::redacted(&case, &secrets))).await?;
    let outputs = attempt.map_or(&[][..], |attempt| &attempt.files);
    let outputs = PageWindow::named(&request, "files", PAGE_ROWS)?.paginate(outputs);
    let mut files = outputs.map(|file| ListedFile::new(&build, "", file));
    files::check_presence(&request.visitor, &mut files.items).await?;
    let attempts =
        test.attempts.iter().zip(1..).map(|(attempt, number)| NumberedAttempt { number, attempt });
    let view = TestDetailView {
        test: TestSummary::new(&build, test, &in_progress),
        repeat: RepeatCommand::of_targets(&build.events, &build.events.command, [&test.label]),
        attempts: PageWindow::named(&request, "attempts", PAGE_ROWS)?.paginate(attempts),
        selected,
        cases,
        cases_error,
        log,
        files,
        history,
        in_progress,
    };
    frame::respond(&request, &build, Tab::Tests, &view, |page| {
        page.body(heading(&request, &build, test, &view)).body(match attempt {
            Some(attempt) => draw_attempt(&request, test, attempt, &view),
            None if view.in_progress.is_empty() => no_result(&build, test),
            None => html! {},
        })
    })
}

/// Explains a test that has no attempt, and that the cluster does not have.
fn no_result(build: &Invocation, test: &Test) -> Html {
    match test.status {
        TestStatus::Pending if build.is_running() => empty(
            "This test has no result yet",
            "It is being built, waits, or runs on the client. This page refreshes by itself.",
        ),
        TestStatus::FailedToBuild => empty("This test has not run", "It could not be built."),
        _ => empty("This test has no result", "It was skipped, or the build ended first."),
    }
}

fn requested_test<'a>(request: &PageRequest, build: &'a Invocation) -> Result<&'a Test> {
    let label =
        request.url.get("label").ok_or_else(|| Error::bad_request("Name a test with ?label=."))?;
    let config = request.url.get("config").unwrap_or_default();
    let mut tests = build.events.tests.iter();
    tests.find(|test| test.label == label && test.configuration.starts_with(config)).ok_or_else(
        || {
            Error::not_found(
                "No such test",
                format!("The stored events of this build name no test {label}."),
            )
        },
    )
}

fn heading(
    request: &PageRequest,
    build: &Invocation,
    test: &Test,
    view: &TestDetailView<'_>,
) -> Html {
    html! { section {
        div.toolbar {
            div {
                h2 { (view.test.label) }
                ul.meta {
                    li { (view.test.state) }
                    @if view.test.timeout_ms > 0 { li { "Time limit " (format::millis(view.test.timeout_ms)) } }
                }
            }
            div.row {
                @if !request.is_restricted() { a.button href=(urls::target(&test.label)) { "History" } }
                a.button href=(build.url("actions").with("target", &test.label)) { "Actions" }
                @if let Some(repeat) = &view.repeat { (copy_button("Copy Bazel command", &repeat.command)) }
            }
        }
        (headline::draw(request, &view.history))
        (progress::table(request, &view.in_progress).or(html! {}))
        (attempt_table(request, test, view).or(html! {}))
        (view.attempts.links(&request.url))
    } }
}

fn attempt_table(request: &PageRequest, test: &Test, view: &TestDetailView<'_>) -> Table {
    let columns = [
        Column::main("Attempt"),
        Column::text("Result"),
        Column::text("Where"),
        Column::number("Duration"),
    ];
    let mut table = Table::new("Attempts", columns);
    for &NumberedAttempt { number, attempt } in &view.attempts.items {
        let label = labels::test(attempt.status);
        let ran_where = if attempt.cached_locally {
            "local cache".to_owned()
        } else if attempt.cached_remotely {
            "remote cache".to_owned()
        } else {
            labels::joined(&[&attempt.strategy, &attempt.host])
        };
        let url = request.url.without("cases").without("files").with("attempt", number);
        table.row(&[
            &html! {
                (label.icon())
                a href=(url) { (attempt_name(test, attempt)) }
                @if view.selected == Some(number) && view.attempts.total > 1 { span.muted { " · shown below" } }
                span.sub { (format::clip(&attempt.details, 300)) }
            },
            &label.text,
            &ran_where,
            &format::millis(attempt.duration_ms),
        ]);
    }
    table
}

fn draw_attempt(
    request: &PageRequest,
    test: &Test,
    attempt: &TestAttempt,
    view: &TestDetailView<'_>,
) -> Html {
    let name = if view.attempts.total > 1 { attempt_name(test, attempt) } else { String::new() };
    html! {
        @if view.cases.total > 0 || view.cases_error.is_some() {
            (section_with("Cases", name, html! {
                @if let Some(error) = &view.cases_error { p.muted { (error) } }
                (case_table(request, test, attempt, &view.cases.items).or(html! {}))
                (view.cases.links(&request.url))
            }))
        }
        @if let Some(log) = &view.log {
            (section_with("Log", html! { @if let Some(url) = &log.url { a href=(url) { "Full log" } } }, log))
        }
        (view.files.section(&request.url, "Files", "", files::table))
    }
}

fn case_table(
    request: &PageRequest,
    test: &Test,
    attempt: &TestAttempt,
    cases: &[TestCase],
) -> Table {
    let columns = [Column::main("Case"), Column::text("Suite"), Column::number("Duration")];
    let mut table = Table::new("Cases", columns);
    for case in cases {
        let (tone, label) = test_case::label(case.status);
        let history = test_case::url(&test.label, case, attempt.shard);
        let trace = test_case::trace(case, TRACE_LINES).text;
        table.row(&[
            &html! {
                (status_icon(tone, label))
                (request.link(&history, format::clip(first_non_empty([&case.name, "(no name)"]), 300)))
                @if !trace.is_empty() { pre.trace { (trace) } }
            },
            &format::clip(&case.suite, 300),
            &labels::or_dash(case.duration_ms, format::millis),
        ]);
    }
    table
}
