//! How builds and actions appear wherever they are listed.

use std::collections::HashSet;

use bbb_html::{Column, Table, Tone, Url, format, status, status_icon};
use bbb_rows::{ActionRow, BuildStatus, MissReason, Outcome, Row, Timestamp, Value};
use bbb_timeline::action_name;
use maud::{Markup, html};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::urls;

/// A row whose JSON has every column. The stored form leaves out the empty ones.
#[derive(Clone)]
pub(crate) struct AllColumns<R>(pub(crate) R);

impl<R: Row> Serialize for AllColumns<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(R::COLUMNS.len()))?;
        for (index, column) in R::COLUMNS.iter().enumerate() {
            match self.0.get(index) {
                Value::Null => map.serialize_entry(column.name, &()),
                Value::Bool(value) => map.serialize_entry(column.name, &value),
                Value::Int(value) => map.serialize_entry(column.name, &value),
                Value::Text(value) => map.serialize_entry(column.name, value),
            }?;
        }
        map.end()
    }
}

/// One page of rows, newest first.
#[derive(Serialize)]
#[serde(bound = "R: Row")]
pub(crate) struct Rows<R> {
    pub(crate) rows: Vec<AllColumns<R>>,
    /// The parameter `before` of the next page.
    pub(crate) next: Option<Timestamp>,
}

impl<R> Rows<R> {
    /// The page for a query that asked for `limit` rows.
    pub(crate) fn new(mut rows: Vec<R>, limit: usize, time: fn(&R) -> Timestamp) -> Self {
        let mut next = rows.last().map(time).filter(|_| rows.len() >= limit);
        // The limit may have cut through rows of one time. They all go to the next page.
        if next.is_some() && rows.first().map(time) != next {
            rows.retain(|row| Some(time(row)) != next);
            next = rows.last().map(time);
        }
        Self { rows: rows.into_iter().map(AllColumns).collect(), next }
    }
}

impl Rows<ActionRow> {
    /// Like `new`, without the failed lookups that led to one of the runs.
    pub(crate) fn of_actions(rows: Vec<ActionRow>, limit: usize) -> Self {
        let key = |row: &ActionRow| (row.invocation.clone(), row.action.clone());
        let ran: HashSet<_> = rows.iter().filter(|row| row.outcome.ran()).map(key).collect();
        let mut page = Self::new(rows, limit, |row| row.ts);
        page.rows
            .retain(|AllColumns(row)| row.outcome != Outcome::Miss || !ran.contains(&key(row)));
        page
    }
}

/// One line of a list of builds.
#[derive(Serialize)]
pub(crate) struct BuildListEntry {
    pub(crate) id: String,
    url: Url,
    pub(crate) status: BuildStatus,
    tool: String,
    command: String,
    pattern: String,
    user: String,
    repo: String,
    branch: String,
    commit: String,
    started_ms: i64,
    duration_ms: u64,
    pub(crate) cache_hits: u64,
    pub(crate) cache_misses: u64,
    tests_failed: u64,
    tests_failed_to_build: u64,
    tests_skipped: u64,
    has_events: bool,
}

impl From<bbb_row_index::Build> for BuildListEntry {
    fn from(build: bbb_row_index::Build) -> Self {
        let row = build.row;
        let is_running = row.status == BuildStatus::Running;
        let wall_us =
            if is_running { Timestamp::now().micros_since(row.started) } else { row.wall_us };
        Self {
            url: urls::build(&row.invocation),
            id: row.invocation,
            status: row.status,
            tool: row.tool,
            command: row.command,
            pattern: row.pattern,
            user: row.user_name,
            repo: row.repo,
            branch: row.branch,
            commit: row.commit_sha,
            started_ms: row.started.0 / 1000,
            duration_ms: wall_us / 1000,
            cache_hits: build.totals.hits,
            cache_misses: build.totals.misses(),
            tests_failed: row.tests_failed,
            tests_failed_to_build: row.tests_failed_to_build,
            tests_skipped: row.tests_skipped,
            has_events: !build.synthesised,
        }
    }
}

impl BuildListEntry {
    /// Such as `1 test failed, 2 tests failed to build`.
    fn failed_tests(&self) -> String {
        let unbuilt = self.tests_failed_to_build;
        let parts =
            [(self.tests_failed.saturating_sub(unbuilt), "failed"), (unbuilt, "failed to build")];
        let parts = parts.into_iter().filter(|part| part.0 > 0);
        let parts = parts.map(|(tests, how)| format!("{} {how}", format::plural(tests, "test")));
        parts.collect::<Vec<_>>().join(", ")
    }

    fn title(&self) -> String {
        if self.command.is_empty() {
            format!("{} {}", first_of([&self.tool, "Build"]), format::short(&self.id))
        } else {
            format::clip(&format!("{} {}", self.command, self.pattern), 90)
        }
    }
}

pub(crate) fn builds_table(builds: &[BuildListEntry]) -> Table {
    let columns = [
        Column::main("Build"),
        Column::text("User").wide_only(),
        Column::text("Branch").wide_only(),
        Column::number("Cache hits").wide_only(),
        Column::number("Duration"),
        Column::number("Started"),
    ];
    let mut table = Table::new("Builds", columns);
    for build in builds {
        let (tone, label) = build_status(build.status);
        let title = html! {
            (status_icon(tone, label)) a href=(build.url) { (build.title()) }
            @if build.tests_failed > 0 {
                span.sub { a.quiet href=(build.url.join("tests")) { (build.failed_tests()) } }
            }
            @if build.status == BuildStatus::Retried { span.sub { "Repeated by Bazel" } }
        };
        let branch = html! {
            (filter_link("branch", &build.branch)) " "
            @if !build.commit.is_empty() {
                a.quiet href=(urls::history().with("commit", &build.commit)) { code.muted { (format::short(&build.commit)) } }
            }
        };
        table.row(&[
            &title,
            &filter_link("user", &build.user),
            &branch,
            &quiet_link(
                &build.url.join("cache"),
                format::percent(build.cache_hits, build.cache_hits + build.cache_misses),
            ),
            &quiet_link(&build.url.join("timing"), format::millis(build.duration_ms)),
            &html! { span.muted { (format::ago(build.started_ms)) } },
        ]);
    }
    table
}

fn filter_link(name: &str, value: &str) -> Markup {
    if value.is_empty() {
        return html! { span.muted { (format::NONE) } };
    }
    quiet_link(&urls::history().with(name, value), format::clip(value, 28))
}

/// A number or a word that opens what is behind it. A dash or an empty text has nothing behind it.
pub(crate) fn quiet_link(url: &Url, text: impl AsRef<str>) -> Markup {
    let text = text.as_ref();
    html! { @if text.is_empty() || text == format::NONE { (text) } @else { a.quiet href=(url) { (text) } } }
}

pub(crate) fn actions_table(rows: &[AllColumns<ActionRow>]) -> Table {
    let columns = [
        Column::main("Action"),
        Column::text("Result"),
        Column::text("Why not cached").wide_only(),
        Column::text("Build").wide_only(),
        Column::text("Worker").wide_only(),
        Column::number("Run time").wide_only(),
        Column::number("When"),
    ];
    let mut table = Table::new("Actions", columns);
    for AllColumns(row) in rows {
        let Some(url) = run_url(row) else { continue };
        let (tone, label) = action_status(row);
        let file = action_name(&row.source, &row.output);
        let name = first_of([&file, &row.target, format::short(&row.action)]);
        table.row(&[
            &html! { a href=(url) { (name) } " " span.muted { (row.mnemonic) } },
            &status(tone, label),
            &html! { @if row.outcome.ran() { a href=(url.join("why")) { (miss_label(row.miss_reason)) } } },
            &build_link(&row.invocation),
            &row.worker,
            &html! { @if row.exec_us > 0 { (format::micros(row.exec_us)) } },
            &when(row.ts),
        ]);
    }
    table
}

/// The page of the action, showing this very request.
pub(crate) fn run_url(row: &ActionRow) -> Option<Url> {
    Some(urls::action(&row.instance, &bbb_action_diff::action_digest(row)?).with("at", row.ts.0))
}

pub(crate) fn build_link(id: &str) -> Markup {
    html! { @if !id.is_empty() { a.mono href=(urls::build(id)) { (format::short(id)) } } }
}

pub(crate) fn when(time: Timestamp) -> Markup {
    html! { span.muted { (format::ago(time.0 / 1000)) } }
}

/// The first text that is not empty.
pub(crate) fn first_of<const N: usize>(texts: [&str; N]) -> &str {
    texts.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(crate) fn build_status(status: BuildStatus) -> (Tone, &'static str) {
    match status {
        BuildStatus::Running => (Tone::Running, "Running"),
        BuildStatus::Passed => (Tone::Good, "Passed"),
        BuildStatus::Failed => (Tone::Bad, "Failed"),
        BuildStatus::Cancelled => (Tone::Neutral, "Cancelled"),
        BuildStatus::Disconnected => (Tone::Warn, "Disconnected"),
        BuildStatus::Retried => (Tone::Neutral, "Retried"),
        BuildStatus::Unknown => (Tone::Neutral, "Outcome not reported"),
    }
}

pub(crate) fn action_status(row: &ActionRow) -> (Tone, &'static str) {
    const CANCELLED: u64 = 1;
    const DEADLINE_EXCEEDED: u64 = 4;
    match (row.status, row.outcome) {
        (CANCELLED, _) => (Tone::Neutral, "Cancelled"),
        (DEADLINE_EXCEEDED, _) => (Tone::Bad, "Timed out"),
        _ if found_no_worker(row) => (Tone::Bad, "No worker"),
        _ if row.failed() => (Tone::Bad, "Failed"),
        (_, Outcome::Hit) => (Tone::Good, "Cached"),
        (_, Outcome::Miss) => (Tone::Neutral, "Not cached"),
        (_, Outcome::Executed) => (Tone::Good, "Executed"),
        (_, Outcome::Merged) => (Tone::Good, "Merged"),
        (_, Outcome::Uploaded) => (Tone::Good, "Ran locally"),
        (_, Outcome::Unknown) => (Tone::Neutral, "Unknown"),
    }
}

/// Whether the scheduler refused the action because no worker matched it.
pub(crate) fn found_no_worker(row: &ActionRow) -> bool {
    const FAILED_PRECONDITION: u64 = 9;
    row.status == FAILED_PRECONDITION && row.attempts == 0
}

pub(crate) fn miss_label(reason: MissReason) -> &'static str {
    match reason {
        MissReason::New => "No earlier run",
        MissReason::Input => "Input changed",
        MissReason::Command => "Command changed",
        MissReason::Env => "Environment changed",
        MissReason::Platform => "Platform changed",
        MissReason::Config => "Other configuration",
        MissReason::Evicted => "Evicted",
        MissReason::Incomplete => "Output evicted",
        MissReason::NotCacheable => "Not cacheable",
        MissReason::Skipped => "Cache skipped",
        MissReason::FailedBefore => "Failed before",
        MissReason::Concurrent => "Still running",
        MissReason::Unknown => "Not known",
    }
}
