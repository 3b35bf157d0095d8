//! `/t?label=`: the history of one target across builds, with a tab each for its test runs, builds and actions.

mod case;
mod runs;
mod unread;

use std::collections::BTreeMap;

use bbb_html::{
    Column, Nav, Page, Table, Tabs, Tone, Url, chart, copy_button, empty, format, paging, status,
};
use bbb_rows::{ActionRow, TargetRow, TargetStatus, TestRow, TestStatus, Timestamp};
use maud::html;
use serde::Serialize;

use self::runs::{Run, RunOutcome};
use self::unread::UnreadInput;
use crate::conclusion::{self, Conclusion};
use crate::error::Error;
use crate::listings::{AllColumns, RowPage, actions_table, build_link, run_url, time_ago};
use crate::routes::Routes;
use crate::urls;
use crate::visit::{Answer, Visit};

const PAGE_ROWS: usize = 100;

#[derive(Serialize)]
struct TargetHistory {
    label: String,
    tests: RowPage<TestRow>,
    builds: RowPage<TargetRow>,
    actions: RowPage<ActionRow>,
    /// The builds among `tests` that ran the test, or for another target the runs among `actions`.
    runs: Vec<Run>,
    /// Empty without `--reuse`.
    unread_inputs: Vec<UnreadInput>,
    conclusions: Vec<Conclusion>,
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.by_instance("/t", page);
    routes.by_instance("/t/case", case::page);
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
        // Other tools have targets like `app:build`.
        (false, true) if label.starts_with(':') || label.contains('/') => format!("//{label}"),
        _ => label.to_owned(),
    }
}

async fn page(visit: Visit) -> Answer {
    let missing = || Error::bad_request("Name a target, as in /t?label=//app:main.");
    let label = visit.url.get("label").ok_or_else(missing)?;
    let before = visit.parsed("before")?.map(Timestamp);
    let index = visit.index();
    let (tests, builds, actions) = tokio::try_join!(
        index.test_history(label, before, PAGE_ROWS),
        index.target_history(label, before, PAGE_ROWS),
        index.target_actions(label, before, PAGE_ROWS),
    )?;
    if tests.is_empty() && builds.is_empty() && actions.is_empty() && full_label(label) != label {
        return visit.redirect(&urls::target(&full_label(label)));
    }
    let mut unread_inputs = Vec::new();
    if visit.site.has_reuse {
        let rows = index.target_actions(label, before, unread::MAX_ROWS).await?;
        unread_inputs = unread::among(&visit, &rows).await?;
    }
    let tests = RowPage::new(tests, PAGE_ROWS, |row| row.ts);
    let actions = RowPage::of_actions(actions, PAGE_ROWS);
    let (runs, noun) = if tests.rows.is_empty() {
        (actions.rows.iter().filter_map(|row| action_run(&row.0)).collect(), "run")
    } else {
        (test_runs(&tests.rows), "build")
    };
    let history = TargetHistory {
        label: label.to_owned(),
        tests,
        builds: RowPage::new(builds, PAGE_ROWS, |row| row.ts),
        actions,
        conclusions: runs::conclusion(runs.iter(), noun).into_iter().collect(),
        runs,
        unread_inputs,
    };
    visit.answer(&history, |history| draw(&visit, history))
}

/// `None` unless the row is an execution or an upload that passed or failed.
fn action_run(row: &ActionRow) -> Option<Run> {
    let outcome = match crate::listings::action_status(row).0 {
        Tone::Bad => RunOutcome::Failed,
        _ if row.exit_code == Some(0) && !row.failed() => RunOutcome::Passed,
        _ => return None,
    };
    let ran = matches!(row.outcome, bbb_rows::Outcome::Executed | bbb_rows::Outcome::Uploaded);
    Some(Run { ts: row.ts, outcome, duration_us: row.exec_us, url: run_url(row).filter(|_| ran)? })
}

/// One run for each build and configuration, newest first. Its duration is that of all attempts.
fn test_runs(rows: &[AllColumns<TestRow>]) -> Vec<Run> {
    let mut by_build: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for AllColumns(row) in rows {
        by_build.entry((row.ts, &row.invocation, &row.config)).or_default().push(row);
    }
    let run = |rows: Vec<&TestRow>| {
        let failed =
            |row: &&TestRow| matches!(row.status, TestStatus::Failed | TestStatus::Timeout);
        let outcome = if !bbb_trends::failed_test::passed(&rows)? {
            RunOutcome::Failed
        } else if rows.iter().any(failed) {
            RunOutcome::Flaky
        } else {
            RunOutcome::Passed
        };
        let row = rows.iter().find(|row| !row.cached)?;
        let duration_us = rows.iter().map(|row| row.duration_us).fold(0, u64::saturating_add);
        Some(Run { ts: row.ts, outcome, duration_us, url: test_url(row) })
    };
    by_build.into_values().rev().filter_map(run).collect()
}

fn test_url(row: &TestRow) -> Url {
    urls::test(&row.invocation, &row.target, &row.config)
}

fn draw(visit: &Visit, history: &TargetHistory) -> Page {
    let TargetHistory { label, tests, builds, actions, runs, unread_inputs, conclusions } = history;
    let page = Page::new(Nav::Builds, label)
        .crumb("Builds", &urls::history())
        .meta(builds.rows.first().map_or("", |row| &row.0.kind))
        .asset(chart::CSS)
        .action(html! { @if let Some(latest) = tests.rows.first() { a.button href=(test_url(&latest.0)) { "Cases" } } })
        .action(html! { @if !tests.rows.is_empty() { a.button href=(Url::new("/tests").with("q", label)) { "By day" } } })
        .action(html! { a.button href=(Url::new("/cost").with("target", label)) { "Cost" } })
        .action(copy_button("Copy label", label));
    // For each tab: its value of `view`, its title, its number of rows, where its next page begins, and its table.
    let mut views = vec![
        ("tests", "Test runs", tests.rows.len(), tests.next, tests_table(&tests.rows)),
        ("builds", "Builds", builds.rows.len(), builds.next, builds_table(&builds.rows)),
        (
            "actions",
            "Actions",
            actions.rows.len(),
            actions.next,
            actions_table(visit, &actions.rows),
        ),
        ("unread", "Unread inputs", unread_inputs.len(), None, unread::table(unread_inputs)),
    ];
    views.retain(|(_, _, rows, ..)| *rows > 0);
    let chosen = views.iter().find(|(name, ..)| visit.url.get("view") == Some(name));
    let Some((current, _, _, next, table)) = chosen.or(views.first()) else {
        let hint = "Check the spelling and the case. A target appears here once a build names it or runs one of its actions.";
        return page.body(empty("Nothing is recorded for this target", hint));
    };
    let url = |view| urls::target(label).with("view", view);
    let mut tabs = Tabs::new();
    for (name, title, ..) in &views {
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
            page.body(conclusion::draw(visit, conclusions)).body(runs::chart(title, runs.iter()));
    }
    page.body(table).body(paging("Newest first", None, next))
}

fn builds_table(rows: &[AllColumns<TargetRow>]) -> Table {
    let columns = [
        Column::text("Result"),
        Column::text("Build"),
        Column::text("Configuration").wide_only(),
        Column::number("Files").wide_only(),
        Column::number("Size").wide_only(),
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
        Column::text("Branch").wide_only(),
        Column::text("Log").wide_only(),
        Column::number("Duration").wide_only(),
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
        table.row(&[
            &result,
            &build_link(&row.invocation),
            &html! { (row.branch) " " code.muted { (format::short(&row.commit_sha)) } },
            &html! { @if let Some(log) = log { a href=(urls::blob(&row.instance, &log, "test.log")) { "test.log" } } },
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
