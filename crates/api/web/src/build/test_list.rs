//! A build's Tests tab: the tests from its build events, failures first, then the slowest.

use std::cmp::Reverse;

use bbb_build_events::{Test, TestAttempt, TestStatus};
use bbb_html::{Column, Filters, Table, Url, format, meter};
use bbb_tracker::LiveAction;
use maud::html;
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, StatusLabel};
use super::paging::{PageWindow, Paged, TextFilter, choice};
use super::progress;
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};

const STATUSES: [(&str, &str); 7] = [
    ("", "Any"),
    ("failed", "Failed"),
    ("failed_to_build", "Failed to build"),
    ("flaky", "Flaky"),
    ("passed", "Passed"),
    ("pending", "Pending"),
    ("incomplete", "Skipped"),
];

#[derive(Serialize)]
struct TestListView<'a> {
    tests: Paged<TestSummary<'a>>,
}

#[derive(Serialize)]
pub(super) struct TestSummary<'a> {
    pub(super) label: &'a str,
    status: TestStatus,
    /// `status`, or how far the cluster is with a pending test.
    #[serde(skip)]
    pub(super) state: StatusLabel,
    duration_ms: u64,
    pub(super) timeout_ms: u64,
    runs: u32,
    shards: u32,
    attempts: usize,
    cached: bool,
    pub(super) url: Url,
}

impl<'a> TestSummary<'a> {
    pub(super) fn new(build: &Invocation, test: &'a Test, executions: &[LiveAction]) -> Self {
        let cached =
            test.attempts.iter().all(|attempt| attempt.cached_locally || attempt.cached_remotely);
        Self {
            label: &test.label,
            status: test.status,
            state: progress::test_label(test, executions),
            duration_ms: test.duration_ms,
            timeout_ms: test.timeout_ms,
            runs: test.runs,
            shards: test.shards,
            attempts: test.attempts.len(),
            cached: cached && !test.attempts.is_empty(),
            url: url(build, test),
        }
    }
}

pub(super) fn url(build: &Invocation, test: &Test) -> Url {
    build.url("test").with("label", &test.label).with("config", format::short(&test.configuration))
}

/// The index of the attempt that explains the verdict: a failure that no retry fixed, or else any
/// failure, or else the first attempt.
pub(super) fn decisive_attempt(test: &Test) -> Option<usize> {
    (0..test.attempts.len()).min_by_key(|&index| {
        let attempt = &test.attempts[index];
        let next = test.attempts.get(index + 1);
        // The retry of an attempt follows it directly.
        let retried =
            next.is_some_and(|next| (next.run, next.shard) == (attempt.run, attempt.shard));
        (!attempt.status.is_failure(), retried)
    })
}

pub(super) fn attempt_name(test: &Test, attempt: &TestAttempt) -> String {
    let part = |name, number: u32, of: u32| {
        if of > 1 { format!("{name} {number}") } else { String::new() }
    };
    labels::joined(&[
        &part("Run", attempt.run, test.runs),
        &part("Shard", attempt.shard, test.shards),
        &format!("Attempt {}", attempt.attempt),
    ])
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let executions = progress::of_tests(&request.site, &build).await;
    blocking(move || show(&request, &build, &executions)).await?
}

fn show(request: &PageRequest, build: &Invocation, executions: &[LiveAction]) -> PageResult {
    let search = TextFilter::of(request)?;
    let status = choice(request, "status", &STATUSES)?;
    let mut tests: Vec<_> =
        build.events.tests.iter().filter(|test| search.matches(&[&test.label])).collect();
    tests.retain(|test| match status {
        "" => true,
        "failed" => test.status.is_failure(),
        "failed_to_build" => test.status == TestStatus::FailedToBuild,
        "incomplete" => test.status == TestStatus::Incomplete,
        other => labels::test(test.status).text.eq_ignore_ascii_case(other),
    });
    tests.sort_by_key(|test| (labels::test(test.status).urgency(), Reverse(test.duration_ms)));
    let view = TestListView {
        tests: PageWindow::of(request)?
            .paginate(tests)
            .map(|test| TestSummary::new(build, test, executions)),
    };
    frame::respond(request, build, Tab::Tests, &view, |page| {
        let none = frame::no_rows(request, build, "tests", "This build ran no tests.");
        page.body(
            Filters::new(&request.url).text("q", "Label").select("status", "Result", &STATUSES),
        )
        .body(table(&view.tests.items).or(none))
        .body(view.tests.links(&request.url))
    })
}

fn table(tests: &[TestSummary<'_>]) -> Table {
    let columns = [
        Column::main("Test"),
        Column::text("Result"),
        Column::number("Shards"),
        Column::number("Attempts"),
        Column::number("Duration"),
    ];
    let longest = tests.iter().map(|test| test.duration_ms).max().unwrap_or(0);
    let mut table = Table::new("Tests", columns);
    for test in tests {
        let mut label = test.state;
        if test.status == TestStatus::Incomplete {
            // Bazel's own summary calls such a test skipped.
            label.text = "Skipped";
        }
        table.row(&[
            &html! { (label.icon()) a href=(test.url) { (test.label) } },
            &html! { (label.text) @if test.cached { span.muted { " · cached" } } },
            &labels::or_dash(test.shards.into(), format::count),
            &labels::or_dash(test.attempts as u64, format::count),
            &html! { (labels::or_dash(test.duration_ms, format::millis)) (meter(test.duration_ms, longest)) },
        ]);
    }
    table
}
