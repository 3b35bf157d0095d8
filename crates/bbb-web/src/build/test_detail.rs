//! One test of a build: its shards and attempts, and the cases and log of one attempt.

use bbb_events::{CaseStatus, Test, TestAttempt, TestCase, TestReport};
use bbb_html::{Column, Table, Tone, copy_button, empty, format, section, section_with};
use maud::{Markup, html};
use serde::Serialize;

use super::attachment::{self, Excerpt};
use super::files::{self, ListedFile};
use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, Label};
use super::list::{Paged, Window};
use super::repeat::Repeat;
use super::test_list::{TestSummary, attempt_name, decisive_attempt};
use crate::error::{Error, Result};
use crate::memo::blocking;
use crate::urls;
use crate::visit::{Answer, Visit};

const MAX_REPORT_BYTES: u64 = 16 << 20;
const LOG_LINES: usize = 60;
const PAGE_ROWS: usize = 20;
const MAX_TRACE_CHARS: usize = 4000;

#[derive(Serialize)]
struct View<'a> {
    test: TestSummary<'a>,
    repeat: Option<Repeat>,
    attempts: Paged<Numbered<'a>>,
    /// The `number` of the attempt that the following keys describe.
    selected: Option<usize>,
    cases: Paged<TestCase>,
    /// Why cases are missing.
    cases_error: Option<String>,
    log: Option<Excerpt>,
    files: Paged<ListedFile>,
}

#[derive(Serialize)]
struct Numbered<'a> {
    number: usize,
    #[serde(flatten)]
    attempt: &'a TestAttempt,
}

pub(super) async fn page(visit: Visit, build: Invocation) -> Answer {
    let test = requested_test(&visit, &build)?;
    let selected = visit.parsed("attempt")?.or(decisive_attempt(test).map(|index| index + 1));
    let attempt = selected.and_then(|number| test.attempts.get(number.checked_sub(1)?));
    if selected.is_some() && attempt.is_none() {
        let attempts = format::plural(test.attempts.len() as u64, "attempt");
        return Err(Error::not_found("No such attempt", format!("This test has {attempts}.")));
    }
    let report = read_report(&visit, attempt).await?;
    let log = match attempt.and_then(TestAttempt::log) {
        Some(file) => Some(Excerpt::of_file(&visit.site, &build, file, LOG_LINES).await),
        None => None,
    };
    let outputs = attempt.map_or(&[][..], |attempt| &attempt.files);
    let outputs = Window::named(&visit, "files", PAGE_ROWS)?.cut(outputs);
    let mut files = outputs.map(|file| ListedFile::new(&build, "", file));
    files::check_presence(&visit.site, &mut files.items).await?;
    let attempts =
        test.attempts.iter().zip(1..).map(|(attempt, number)| Numbered { number, attempt });
    let view = View {
        test: TestSummary::new(&build, test),
        repeat: Repeat::new(
            &build.events,
            &build.events.command,
            std::slice::from_ref(&test.label),
        ),
        attempts: Window::named(&visit, "attempts", PAGE_ROWS)?.cut(attempts),
        selected,
        cases: Window::named(&visit, "cases", PAGE_ROWS)?.cut(report.cases),
        cases_error: report.error,
        log,
        files,
    };
    frame::answer(&visit, &build, Tab::Tests, &view, |page| {
        page.body(heading(&visit, &build, test, &view)).body(match attempt {
            Some(attempt) => draw_attempt(&visit, &attempt_name(test, attempt), &view),
            None => empty(
                "This test has not run",
                "It is still waiting, was skipped, or could not be built.",
            ),
        })
    })
}

fn requested_test<'a>(visit: &Visit, build: &'a Invocation) -> Result<&'a Test> {
    let label =
        visit.url.get("label").ok_or_else(|| Error::bad_request("Name a test with ?label=."))?;
    let config = visit.url.get("config").unwrap_or_default();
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

/// The cases of an attempt, failures first. The error is a sentence.
async fn read_report(visit: &Visit, attempt: Option<&TestAttempt>) -> Result<TestReport> {
    let Some(file) = attempt.and_then(TestAttempt::xml) else { return Ok(TestReport::default()) };
    let xml = match attachment::read(&visit.site, file, MAX_REPORT_BYTES).await {
        Ok(xml) => xml,
        Err(error) => {
            return Ok(TestReport { error: Some(error.sentence(file)), ..TestReport::default() });
        }
    };
    blocking(move || {
        let mut report = TestReport::read(&*xml);
        report.cases.sort_by_key(|case| case.status != CaseStatus::Failed);
        let omitted =
            (report.omitted_cases > 0).then(|| format!("it has {} more", report.omitted_cases));
        let cause = report.error.take().or(omitted);
        report.error = cause.map(|cause| format!("Not all cases of test.xml are listed: {cause}."));
        report
    })
    .await
}

fn heading(visit: &Visit, build: &Invocation, test: &Test, view: &View<'_>) -> Markup {
    html! { section {
        div.toolbar {
            div {
                h2 { (view.test.label) }
                ul.meta {
                    li { (labels::test(view.test.status)) }
                    @if view.test.timeout_ms > 0 { li { "Time limit " (format::millis(view.test.timeout_ms)) } }
                }
            }
            div.row {
                @if !visit.is_guest() { a.button href=(urls::target(&test.label)) { "History" } }
                a.button href=(build.url("actions").with("target", &test.label)) { "Actions" }
                @if let Some(repeat) = &view.repeat { (copy_button("Copy Bazel command", &repeat.command)) }
            }
        }
        (attempt_table(visit, test, view).or(html! {}))
        (view.attempts.links(&visit.url))
    } }
}

fn attempt_table(visit: &Visit, test: &Test, view: &View<'_>) -> Table {
    let columns = [
        Column::main("Attempt"),
        Column::text("Result").wide_only(),
        Column::text("Where").wide_only(),
        Column::number("Duration"),
    ];
    let mut table = Table::new("Attempts", columns);
    for &Numbered { number, attempt } in &view.attempts.items {
        let label = labels::test(attempt.status);
        let place = if attempt.cached_locally {
            "local cache".to_owned()
        } else if attempt.cached_remotely {
            "remote cache".to_owned()
        } else {
            labels::joined(&[&attempt.strategy, &attempt.host])
        };
        let url = visit.url.without("cases").without("files").with("attempt", number);
        table.row(&[
            &html! {
                (label.icon())
                a href=(url) { (attempt_name(test, attempt)) }
                @if view.selected == Some(number) && view.attempts.total > 1 { span.muted { " · shown below" } }
                span.sub { (format::clip(&attempt.details, 300)) }
            },
            &label.1,
            &place,
            &format::millis(attempt.duration_ms),
        ]);
    }
    table
}

fn draw_attempt(visit: &Visit, name: &str, view: &View<'_>) -> Markup {
    html! {
        @if view.cases.total > 0 || view.cases_error.is_some() {
            (section_with("Cases", if view.attempts.total > 1 { name } else { "" }, html! {
                @if let Some(error) = &view.cases_error { p.muted { (error) } }
                (case_table(&view.cases.items).or(html! {}))
                (view.cases.links(&visit.url))
            }))
        }
        @if let Some(log) = &view.log {
            (section_with("Log", html! { @if let Some(url) = &log.url { a href=(url) { "Full log" } } }, log))
        }
        @if view.files.total > 0 {
            (section("Files", html! { (files::table(&view.files.items)) (view.files.links(&visit.url)) }))
        }
    }
}

fn case_table(cases: &[TestCase]) -> Table {
    let columns =
        [Column::main("Case"), Column::text("Suite").wide_only(), Column::number("Duration")];
    let mut table = Table::new("Cases", columns);
    for case in cases {
        let label = match case.status {
            CaseStatus::Passed => Label(Tone::Good, "Passed"),
            CaseStatus::Failed => Label(Tone::Bad, "Failed"),
            CaseStatus::Skipped => Label(Tone::Neutral, "Skipped"),
        };
        let message = if case.details.contains(&case.message) { "" } else { &case.message };
        let trace = format::clip(format!("{message}\n{}", case.details).trim(), MAX_TRACE_CHARS);
        table.row(&[
            &html! { (label.icon()) (format::clip(&case.name, 300)) @if !trace.is_empty() { pre.trace { (trace) } } },
            &format::clip(&case.suite, 300),
            &labels::or_dash(case.duration_ms, format::millis),
        ]);
    }
    table
}
