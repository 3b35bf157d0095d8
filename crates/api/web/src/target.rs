//! `/t?label=`: the history of one target across builds, with a tab each for its test runs, builds
//! and actions.

mod case;
mod results;
mod unread;

use std::collections::BTreeMap;

use bbb_html::{
    Column, Nav, Page, Table, Tabs, Tone, Url, chart, copy_button, empty, format, paging, status,
};
use bbb_rows::{ActionRow, TargetRow, TargetStatus, TestRow, TestStatus, Timestamp};
use maud::html;
use serde::Serialize;

use self::results::{ResultStatus, TimedResult};
use self::unread::UnreadInput;
use crate::error::Error;
use crate::headline::{self, Headline};
use crate::listings::{AllColumns, RowPage, action_row_url, actions_table, build_link, time_ago};
use crate::request::{PageRequest, PageResult};
use crate::routes::Routes;
use crate::urls;

const PAGE_ROWS: usize = 100;

#[derive(Serialize)]
struct TargetHistory {
    label: String,
    tests: RowPage<TestRow>,
    builds: RowPage<TargetRow>,
    actions: RowPage<ActionRow>,
    /// The bars of the chart: for a test, one for each build that ran it; for any other target, one
    /// for each execution in `actions`.
    runs: Vec<TimedResult>,
    /// Inputs that caused cache misses although no action of the target reads them. Empty without
    /// `--reuse`.
    unread_inputs: Vec<UnreadInput>,
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.get_filtered_by_instance("/t", page);
    routes.get_filtered_by_instance("/t/case", case::page);
}

/// Expands the short forms of a Bazel label: `//a/b`, `a/b:b` and `@//a/b:b` are `//a/b:b`.
pub(crate) fn full_label(typed: &str) -> String {
    let in_main_repo = Some(typed.trim_start_matches('@')).filter(|rest| rest.starts_with("//"));
    let label = in_main_repo.unwrap_or(typed);
    match (label.contains("//"), label.contains(':')) {
        (true, false) if !label.ends_with("...") => {
            let package = label.trim_end_matches('/');
            format!("{package}:{}", crate::listings::file_name(package))
        }
        // Other tools have targets like `app:build`, which must stay as they are.
        (false, true) if label.starts_with(':') || label.contains('/') => format!("//{label}"),
        _ => label.to_owned(),
    }
}

async fn page(request: PageRequest) -> PageResult {
    let missing = || Error::bad_request("Name a target, as in /t?label=//app:main.");
    let label = request.url.get("label").ok_or_else(missing)?;
    let before = request.parsed("before")?.map(Timestamp);
    let index = request.index();
    let (tests, builds, actions) = tokio::try_join!(
        index.test_history(label, before, PAGE_ROWS),
        index.target_history(label, before, PAGE_ROWS),
        index.target_actions(label, before, PAGE_ROWS),
    )?;
    if tests.is_empty() && builds.is_empty() && actions.is_empty() && full_label(label) != label {
        return request.redirect(&urls::target(&full_label(label)));
    }
    let mut unread_inputs = Vec::new();
    if request.site.has_reuse {
        let rows = index.target_actions(label, before, unread::MAX_ROWS).await?;
        unread_inputs = unread::find_inputs(&request, &rows).await?;
    }
    let tests = RowPage::new(tests, PAGE_ROWS, |row| row.ts);
    let actions = RowPage::of_actions(actions, PAGE_ROWS);
    let (runs, noun) = if tests.rows.is_empty() {
        (actions.rows.iter().filter_map(|row| action_result(&row.0)).collect(), "run")
    } else {
        (test_results(&tests.rows), "build")
    };
    let history = TargetHistory {
        label: label.to_owned(),
        tests,
        builds: RowPage::new(builds, PAGE_ROWS, |row| row.ts),
        actions,
        headlines: results::headline(runs.iter(), noun).into_iter().collect(),
        runs,
        unread_inputs,
    };
    request.respond(&history, |history| draw(&request, history))
}

/// `None` unless the row is an execution or an upload that passed or failed.
fn action_result(row: &ActionRow) -> Option<TimedResult> {
    let outcome = match crate::listings::action_status(row).0 {
        Tone::Bad => ResultStatus::Failed,
        _ if row.exit_code == Some(0) && !row.failed() => ResultStatus::Passed,
        _ => return None,
    };
    let ran = matches!(row.outcome, bbb_rows::Outcome::Executed | bbb_rows::Outcome::Uploaded);
    Some(TimedResult {
        ts: row.ts,
        outcome,
        duration_us: row.exec_us,
        url: action_row_url(row).filter(|_| ran)?,
    })
}

/// One result for each build and configuration, newest first. Its duration is that of all attempts.
fn test_results(rows: &[AllColumns<TestRow>]) -> Vec<TimedResult> {
    let mut by_build: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for AllColumns(row) in rows {
        by_build.entry((row.ts, &row.invocation, &row.config)).or_default().push(row);
    }
    let run = |rows: Vec<&TestRow>| {
        let failed =
            |row: &&TestRow| matches!(row.status, TestStatus::Failed | TestStatus::Timeout);
        let outcome = if !bbb_trends::failed_test::passed(&rows)? {
            ResultStatus::Failed
        } else if rows.iter().any(failed) {
            ResultStatus::Flaky
        } else {
            ResultStatus::Passed
        };
        let row = rows.iter().find(|row| !row.cached)?;
        let duration_us = rows.iter().map(|row| row.duration_us).fold(0, u64::saturating_add);
        Some(TimedResult { ts: row.ts, outcome, duration_us, url: test_url(row) })
    };
    by_build.into_values().rev().filter_map(run).collect()
}

fn test_url(row: &TestRow) -> Url {
    urls::test(&row.invocation, &row.target, &row.config)
}

fn draw(request: &PageRequest, history: &TargetHistory) -> Page {
    let TargetHistory { label, tests, builds, runs, headlines, .. } = history;
    let page = Page::new(Nav::Builds, label)
        .crumb("Builds", &urls::build_list())
        .meta(builds.rows.first().map_or("", |row| &row.0.kind))
        .asset(chart::CSS)
        .action(html! { @if let Some(latest) = tests.rows.first() { a.button href=(test_url(&latest.0)) { "Cases" } } })
        .action(html! { @if !tests.rows.is_empty() { a.button href=(Url::new("/tests").with("q", label)) { "By day" } } })
        .action(html! { a.button href=(Url::new("/cost").with("target", label)) { "Cost" } })
        .action(copy_button("Copy label", label));
    let mut views = history_tabs(request, history);
    views.retain(|tab| tab.rows > 0);
    let chosen = views.iter().find(|tab| request.url.get("view") == Some(tab.name));
    let Some(HistoryTab { name: current, next, table, .. }) = chosen.or(views.first()) else {
        let hint = "Check the spelling and the case. A target appears here once a build names it or runs one of its actions.";
        return page.body(empty("Nothing is recorded for this target", hint));
    };
    let url = |view| urls::target(label).with("view", view);
    let mut tabs = Tabs::new();
    for HistoryTab { name, title, .. } in &views {
        tabs = tabs.tab(title, &url(name), name == current);
    }
    let next = next.map(|before| url(current).with("before", before.0));
    let title = if tests.rows.is_empty() {
        "Time of each action that ran"
    } else {
        "Duration in each build that ran it"
    };
    let mut page = page.tabs(tabs);
    if *current == "tests" || tests.rows.is_empty() && *current != "unread" {
        page =
            page.body(headline::draw(request, headlines)).body(results::chart(title, runs.iter()));
    }
    page.body(table).body(paging("Newest first", None, next))
}

struct HistoryTab {
    /// The value of the query parameter `view`.
    name: &'static str,
    title: &'static str,
    rows: usize,
    /// Where the next page begins.
    next: Option<Timestamp>,
    table: Table,
}

impl HistoryTab {
    fn of<R>(name: &'static str, title: &'static str, page: &RowPage<R>, table: Table) -> Self {
        Self { name, title, rows: page.rows.len(), next: page.next, table }
    }
}

fn history_tabs(request: &PageRequest, history: &TargetHistory) -> Vec<HistoryTab> {
    let TargetHistory { tests, builds, actions, unread_inputs, .. } = history;
    vec![
        HistoryTab::of("tests", "Test runs", tests, tests_table(&tests.rows)),
        HistoryTab::of("builds", "Builds", builds, builds_table(&builds.rows)),
        HistoryTab::of("actions", "Actions", actions, actions_table(request, &actions.rows)),
        HistoryTab {
            name: "unread",
            title: "Unread inputs",
            rows: unread_inputs.len(),
            next: None,
            table: unread::table(unread_inputs),
        },
    ]
}

fn builds_table(rows: &[AllColumns<TargetRow>]) -> Table {
    let columns = [
        Column::text("Result"),
        Column::text("Build"),
        Column::text("Configuration"),
        Column::number("Files"),
        Column::number("Size"),
        Column::number("When"),
    ];
    let mut table = Table::new("Builds", columns);
    for AllColumns(row) in rows {
        let result = match row.status {
            TargetStatus::Built => status(Tone::Good, "Built"),
            TargetStatus::Failed => status(Tone::Bad, "Failed"),
            TargetStatus::Skipped | TargetStatus::Unknown => status(Tone::Neutral, "Skipped"),
        };
        table.row(&[
            &result,
            &build_link(&row.invocation),
            &html! { code { (format::short(&row.config)) } },
            &format::count(row.output_files),
            &format::bytes(row.output_bytes),
            &time_ago(row.ts),
        ]);
    }
    table
}

fn tests_table(rows: &[AllColumns<TestRow>]) -> Table {
    let columns = [
        Column::main("Result"),
        Column::text("Build"),
        Column::text("Branch"),
        Column::text("Log"),
        Column::number("Duration"),
        Column::number("When"),
    ];
    let mut table = Table::new("Test runs", columns);
    for AllColumns(row) in rows {
        let (tone, label) = test_status(row.status);
        let result = html! {
            a href=(test_url(row)) { (status(tone, label)) }
            span.muted {
                @if row.cached { " cached" }
                @for (name, number) in [("run", row.run), ("shard", row.shard), ("attempt", row.attempt)] {
                    @if number > 1 { " " (name) " " (number) }
                }
            }
        };
        let log = bbb_action_diff::parse_digest(&row.digest_function, &row.log);
        let run = crate::secrets::TestRun::ended(&row.target, &row.invocation, row.ts);
        table.row(&[
            &result,
            &build_link(&row.invocation),
            &html! { (row.branch) " " code.muted { (format::short(&row.commit_sha)) } },
            &html! { @if let Some(log) = log { a href=(run.link(&urls::blob(&row.instance, &log, "test.log"))) { "test.log" } } },
            &format::micros(row.duration_us),
            &time_ago(row.ts),
        ]);
    }
    table
}

fn test_status(status: TestStatus) -> (Tone, &'static str) {
    match status {
        TestStatus::Passed => (Tone::Good, "Passed"),
        TestStatus::Flaky => (Tone::Warn, "Flaky"),
        TestStatus::Timeout => (Tone::Bad, "Timed out"),
        TestStatus::Failed => (Tone::Bad, "Failed"),
        TestStatus::RemoteFailure => (Tone::Bad, "Execution failed"),
        TestStatus::FailedToBuild => (Tone::Bad, "Failed to build"),
        TestStatus::Incomplete | TestStatus::Unknown => (Tone::Neutral, "Incomplete"),
    }
}

#[cfg(test)]
mod tests {
    use super::full_label;

    #[test]
    fn expands_short_labels_and_leaves_others() {
        for typed in ["//a/b", "//a/b/", "a/b:b", "@//a/b:b", "@@//a/b"] {
            assert_eq!(full_label(typed), "//a/b:b");
        }
        for typed in ["@repo//a:b", "app:build", "//...", "hello.bst"] {
            assert_eq!(full_label(typed), typed);
        }
    }
}
