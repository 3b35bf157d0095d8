//! The table of builds on the front page and on `/i`, and the JSON form of its entries.

use bbb_html::{Column, Table, Tone, Url, format, status_icon};
use bbb_rows::{BuildStatus, CALL_TOOL, Timestamp};
use maud::{Html, html};
use serde::Serialize;

use super::cells::{first_non_empty, quiet_link};
use super::statuses::build_status;
use crate::{live, site::Site, urls};

/// One line of a list of builds.
#[derive(Serialize)]
pub(crate) struct BuildListEntry {
    pub(crate) id: String,
    url: Url,
    pub(crate) status: BuildStatus,
    tool: String,
    command: String,
    pattern: String,
    exit_code: Option<i64>,
    build_id: String,
    group: String,
    user: String,
    identity: String,
    host: String,
    workspace_folder: String,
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
    /// Whether it is a call that waits for a worker.
    #[serde(skip)]
    is_queued: bool,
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
            exit_code: row.exit_code,
            build_id: row.build_id,
            group: row.build_group,
            user: row.user_name,
            identity: row.identity,
            host: row.host,
            workspace_folder: row.workspace_folder,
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
            is_queued: false,
        }
    }
}

impl BuildListEntry {
    /// The entries of `builds`, for which the scheduler says which calls are queued.
    pub(crate) async fn all(site: &Site, builds: Vec<bbb_row_index::Build>) -> Vec<Self> {
        let mut entries = Vec::from_iter(builds.into_iter().map(Self::from));
        let open = entries.iter().filter(|entry| live::is_open_call(&entry.tool, entry.status));
        let ids = open.map(|entry| &*entry.id).collect();
        let queued = live::queued_calls(site, ids).await;
        for entry in &mut entries {
            entry.is_queued = queued.contains_key(&entry.id);
        }
        entries
    }

    pub(crate) fn is_call(&self) -> bool {
        self.tool == CALL_TOOL
    }

    /// Such as `1 test failed, 2 tests failed to build`.
    fn failed_tests(&self) -> String {
        let unbuilt = self.tests_failed_to_build;
        let parts =
            [(self.tests_failed.saturating_sub(unbuilt), "failed"), (unbuilt, "failed to build")];
        let parts = parts.into_iter().filter(|(tests, _)| *tests > 0);
        let parts = parts.map(|(tests, how)| format!("{} {how}", format::plural(tests, "test")));
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Whether this is a call, and its command has started `build`.
    fn has_started(&self, build: &Self) -> bool {
        self.is_call()
            && !build.is_call()
            && (&build.build_id, &build.identity) == (&self.id, &self.identity)
    }

    fn title(&self) -> String {
        if self.command.is_empty() {
            format!("{} {}", first_non_empty([&self.tool, "Build"]), format::short(&self.id))
        } else if self.is_call() {
            format::clip(&format!("{CALL_TOOL} -- {} {}", self.command, self.pattern), 90)
        } else {
            format::clip(&format!("{} {}", self.command, self.pattern), 90)
        }
    }
}

pub(crate) fn builds_table(builds: &[BuildListEntry]) -> Table {
    let columns = [
        Column::main("Build"),
        Column::text("User"),
        Column::text("Branch"),
        Column::number("Cache hits"),
        Column::number("Duration"),
        Column::number("Started"),
    ];
    let mut table = Table::new("Builds", columns);
    for build in builds {
        let (tone, label) =
            if build.is_queued { (Tone::Waiting, "Queued") } else { build_status(build.status) };
        let title = html! {
            (status_icon(tone, label)) a href=(build.url) { (build.title()) }
            @if build.tests_failed > 0 {
                span.sub { a.quiet href=(build.url.join("tests")) { (build.failed_tests()) } }
            }
            @if let Some(call) = builds.iter().find(|call| call.has_started(build)) {
                span.sub { "Started by the call " a.quiet href=(call.url) { (format::short(&call.id)) } }
            }
            @if build.status == BuildStatus::Retried { span.sub { "Repeated by Bazel" } }
        };
        let branch = html! {
            (filter_link("branch", &build.branch)) " "
            @if !build.commit.is_empty() {
                a.quiet href=(urls::build_list().with("commit", &build.commit)) { code.muted { (format::short(&build.commit)) } }
            }
        };
        let duration = format::millis(build.duration_ms);
        let (hit_rate, duration) = if build.is_call() {
            (html! { span.muted { (format::NONE) } }, html! { (duration) })
        } else {
            let lookups = build.cache_hits + build.cache_misses;
            let hit_rate = format::percent(build.cache_hits, lookups);
            (
                quiet_link(&build.url.join("cache"), hit_rate),
                quiet_link(&build.url.join("timing"), duration),
            )
        };
        table.row(&[
            &title,
            &html! {
                (filter_link("user", &build.user))
                @if !build.identity.is_empty() {
                    span.sub title=(build.identity) { "Verified as " (filter_link("identity", &build.identity)) }
                }
            },
            &branch,
            &hit_rate,
            &duration,
            &html! { span.muted { (format::ago(build.started_ms)) } },
        ]);
    }
    table
}

/// A value as a link to the builds that have it.
pub(crate) fn filter_link(name: &str, value: &str) -> Html {
    if value.is_empty() {
        return html! { span.muted { (format::NONE) } };
    }
    quiet_link(&urls::build_list().with(name, value), format::clip(value, 28))
}
