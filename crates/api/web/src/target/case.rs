//! `/t/case`: the history of one test case, from the report (`test.xml`) of each build that ran its
//! test.
//!
//! The cluster records no rows for cases, because a large test has thousands in every run. Reports
//! are blobs, so every node can read them until the events of their build expire.

use bbb_build_events::{CaseStatus, REDACTED, TestCase, TestReport};
use bbb_html::{Column, Nav, Page, Table, chart, empty, format, paging, status};
use bbb_rows::{TestRow, Timestamp};
use futures::{StreamExt as _, stream};
use maud::html;
use serde::Serialize;

use super::results::{self, ResultStatus, TimedResult};
use crate::addressed_blob::AddressedBlob;
use crate::error::Error;
use crate::headline::{self, Headline};
use crate::listings::{AllColumns, RowPage, build_link, time_ago};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::secrets::Secrets;
use crate::{test_case, urls};

/// What one page reads at most: results, builds that ran the test, reports and their bytes.
const MAX_ROWS: usize = 500;
const MAX_BUILDS: usize = 40;
const MAX_REPORTS: usize = 120;
const MAX_BYTES: u64 = 16 << 20;
const CONCURRENT_READS: usize = 8;

#[derive(Serialize)]
struct CaseHistory {
    label: String,
    suite: String,
    name: String,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
    runs: Vec<CaseResult>,
    /// Builds in which the case was skipped or absent, or whose reports were not read.
    builds_without_result: usize,
    /// The parameter `before` of the next page.
    next: Option<Timestamp>,
}

#[derive(Serialize)]
struct CaseResult {
    #[serde(flatten)]
    run: TimedResult,
    invocation: String,
    branch: String,
    commit: String,
}

/// The attempts of the test in one build and configuration.
struct BuildReports {
    /// The attempts whose reports have not been chosen for reading yet.
    unread: Vec<TestRow>,
    /// The results of the case in the reports read so far, each with its milliseconds.
    found: Vec<(CaseStatus, u64)>,
    /// One of the attempts, for what they have in common.
    row: TestRow,
}

/// The reports and bytes that a page may still read.
struct ReadBudget {
    reports: usize,
    bytes: u64,
}

#[derive(Clone)]
struct WantedCase {
    suite: String,
    name: String,
    secrets: Secrets,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let missing =
        || Error::bad_request("Name a case, as in /t/case?label=//app:test&suite=Cart&name=adds.");
    let label = request.url.get("label").ok_or_else(missing)?.to_owned();
    let [suite, name] =
        ["suite", "name"].map(|key| request.url.get(key).unwrap_or_default().to_owned());
    let shard = request.parsed("shard")?.unwrap_or(1);
    let before = request.parsed("before")?.map(Timestamp);
    let rows = request.index().test_history(&label, before, MAX_ROWS).await?;
    let mut budget = ReadBudget { reports: MAX_REPORTS, bytes: MAX_BYTES };
    let (mut builds, next) = choose_builds(RowPage::new(rows, MAX_ROWS, |row| row.ts), shard);
    let wanted = WantedCase { suite, name, secrets: Secrets::of(&request.site) };
    // A case usually stays in its shard, so that shard is read first, and the others only for
    // builds in which the case was not found.
    read(&request, &wanted, &mut builds, &mut budget, |row| row.shard == shard).await;
    read(&request, &wanted, &mut builds, &mut budget, |_| true).await;
    let runs: Vec<_> = builds.iter().filter_map(BuildReports::case_result).collect();
    let view = CaseHistory {
        label,
        suite: wanted.suite,
        name: wanted.name,
        headlines: results::headline(runs.iter().map(|it| &it.run), "build").into_iter().collect(),
        builds_without_result: builds.len() - runs.len(),
        runs,
        next,
    };
    request.respond(&view, |view| draw(&request, view))
}

/// The latest builds whose reports of `shard` fit into the budget, and where the next page begins.
fn choose_builds(rows: RowPage<TestRow>, shard: u64) -> (Vec<BuildReports>, Option<Timestamp>) {
    let mut budget = ReadBudget { reports: MAX_REPORTS, bytes: MAX_BYTES };
    let mut results: Vec<_> =
        rows.rows.into_iter().map(|AllColumns(row)| row).filter(|row| !row.cached).collect();
    results.sort_by(|a, b| (b.ts, &b.invocation, &b.config).cmp(&(a.ts, &a.invocation, &a.config)));
    let mut builds: Vec<BuildReports> = Vec::new();
    for attempts in
        results.chunk_by(|a, b| (&a.invocation, &a.config) == (&b.invocation, &b.config))
    {
        let row = attempts[0].clone();
        let fits = attempts.iter().filter(|row| row.shard == shard).all(|row| budget.take(row));
        let last = builds.last().map(|build| build.row.ts);
        // The next page begins at a time, so builds of the same time stay on one page.
        if (!fits || builds.len() >= MAX_BUILDS) && last.is_some_and(|last| last != row.ts) {
            return (builds, last);
        }
        builds.push(BuildReports { unread: attempts.to_vec(), found: Vec::new(), row });
    }
    (builds, rows.next)
}

/// Reads the chosen reports of the builds in which the case is not found yet.
async fn read(
    request: &PageRequest,
    wanted: &WantedCase,
    builds: &mut [BuildReports],
    budget: &mut ReadBudget,
    is_chosen: impl Fn(&TestRow) -> bool,
) {
    let mut reads = Vec::new();
    for build in builds.iter_mut().filter(|build| build.found.is_empty()) {
        let rows: Vec<_> = build.unread.extract_if(.., |row| is_chosen(row)).collect();
        // The chosen reports of a build count only if all can be read, because a subset could make
        // a flaky case look passed or failed.
        if rows.iter().all(|row| budget.take(row)) {
            reads.push(async move {
                for row in &rows {
                    let Some(found) = wanted.in_report(request, row).await else {
                        return build.found.clear();
                    };
                    build.found.extend(found);
                }
            });
        }
    }
    stream::iter(reads).buffer_unordered(CONCURRENT_READS).collect::<()>().await;
}

impl ReadBudget {
    /// Deducts the report of `row`. Returns false, and deducts nothing, if it does not fit.
    fn take(&mut self, row: &TestRow) -> bool {
        let bytes = report_digest(row).map_or(0, |digest| digest.size_bytes());
        let left = self.reports.checked_sub(1).zip(self.bytes.checked_sub(bytes));
        left.map(|(reports, bytes)| *self = Self { reports, bytes }).is_some()
    }
}

fn report_digest(row: &TestRow) -> Option<bbb_digest::Digest> {
    bbb_action_diff::parse_digest(&row.digest_function, &row.xml)
}

impl WantedCase {
    /// The results and milliseconds of the case in one report; `None` if that cannot be read.
    async fn in_report(
        &self,
        request: &PageRequest,
        row: &TestRow,
    ) -> Option<Vec<(CaseStatus, u64)>> {
        let digest = report_digest(row)?;
        let stored = AddressedBlob {
            instance: row.instance.clone(),
            digest,
            stores: request.stores(&row.instance).ok()?,
        };
        let xml = stored.read(digest, 0, digest.size_bytes()).await.ok()?;
        let wanted = self.clone();
        let find = move || {
            let cases =
                TestReport::read(&xml).cases.into_iter().filter(|case| wanted.matches(case));
            cases.map(|case| (case.status, case.duration_ms)).collect()
        };
        blocking(find).await.ok()
    }

    /// A URL has the redacted names, so both forms are compared.
    fn matches(&self, case: &TestCase) -> bool {
        let same = |wanted: &str, text: &str| {
            wanted == text.trim()
                || wanted.contains(REDACTED) && wanted == self.secrets.text(text).trim()
        };
        same(&self.name, &case.name) && same(&self.suite, &case.suite)
    }
}

impl BuildReports {
    fn case_result(&self) -> Option<CaseResult> {
        let results: Vec<_> =
            self.found.iter().filter(|(status, _)| *status != CaseStatus::Skipped).collect();
        let duration_ms = results.iter().map(|(_, duration_ms)| *duration_ms).max()?;
        let all = |status| results.iter().all(|(actual, _)| *actual == status);
        let outcome = if all(CaseStatus::Passed) {
            ResultStatus::Passed
        } else if all(CaseStatus::Failed) {
            ResultStatus::Failed
        } else {
            ResultStatus::Flaky
        };
        let row = &self.row;
        let url = urls::test(&row.invocation, &row.target, &row.config);
        Some(CaseResult {
            run: TimedResult {
                ts: row.ts,
                outcome,
                duration_us: duration_ms.saturating_mul(1000),
                url,
            },
            invocation: row.invocation.clone(),
            branch: row.branch.clone(),
            commit: row.commit_sha.clone(),
        })
    }
}

fn draw(request: &PageRequest, view: &CaseHistory) -> Page {
    let none = empty(
        "No result of this case was found",
        "Cases are read from the test.xml that Bazel uploads with --remote_cache or --remote_executor. Cached results do not count.",
    );
    let next = view.next.map(|before| request.url.with("before", before.0));
    Page::new(Nav::Builds, crate::listings::first_non_empty([&view.name, "Test case"]))
        .crumb("Builds", &urls::build_list())
        .crumb(&format::clip(&view.label, 100), &urls::target(&view.label))
        .meta(format::clip(&view.suite, 200))
        .asset(chart::CSS)
        .body(headline::draw(request, &view.headlines))
        .body(results::chart("Duration in each build", view.runs.iter().map(|it| &it.run)))
        .body(table(&view.runs).or(none))
        .body(html! { @if view.builds_without_result > 0 { p.muted {
            "The test ran in " (format::plural(view.builds_without_result as u64, "more build"))
            ". There this case was absent or skipped, or its report has expired or exceeds what one page reads."
        } } })
        .body(paging("Newest first", None, next))
}

fn table(runs: &[CaseResult]) -> Table {
    let columns = [
        Column::main("Result"),
        Column::text("Build"),
        Column::text("Branch"),
        Column::number("Duration"),
        Column::number("When"),
    ];
    let mut table = Table::new("Runs of the case", columns);
    for CaseResult { run, invocation, branch, commit } in runs {
        let (tone, label) = test_case::label(match run.outcome {
            ResultStatus::Passed => CaseStatus::Passed,
            ResultStatus::Flaky => CaseStatus::Flaky,
            ResultStatus::Failed => CaseStatus::Failed,
        });
        table.row(&[
            &html! { a href=(run.url) { (status(tone, label)) } },
            &build_link(invocation),
            &html! { (branch) " " code.muted { (format::short(commit)) } },
            &format::micros(run.duration_us),
            &time_ago(run.ts),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_before_the_build_whose_report_exceeds_its_budget() {
        let row = |ts: i64| TestRow {
            ts: Timestamp(ts),
            invocation: ts.to_string(),
            shard: 1,
            cached: ts == 8,
            digest_function: "sha256".into(),
            xml: format!("{}/{}", "ab".repeat(32), MAX_BYTES / 3),
            ..TestRow::default()
        };
        let rows = RowPage::new((1..10).rev().map(row).collect(), MAX_ROWS, |row| row.ts);
        let (builds, next) = choose_builds(rows, 1);
        // The budget holds three reports, and the result at time 8 is cached.
        assert_eq!(builds.iter().map(|build| build.row.ts.0).collect::<Vec<_>>(), [9, 7, 6]);
        assert_eq!(next, Some(Timestamp(6)));
    }
}
