//! Suggests what to do about a failed build, for its overview and its Markdown report: repeat its
//! failed tests, or compare it with the last green build.

use std::collections::BTreeSet;

use bbb_html::{Url, format, section};
use bbb_row_index::BuildFilter;
use bbb_rows::spelling::DEFAULT_BRANCHES;
use bbb_rows::{BuildStatus, InvocationRow, Timestamp};
use maud::{Html, html};
use serde::Serialize;

use super::invocation::Invocation;
use super::repeat::RepeatCommand;
use crate::request::PageRequest;
use crate::urls;

/// With more failed tests, no command for them is offered, because it could exceed a system's limit
/// for command lines.
const MAX_REPEATED_TESTS: usize = 200;
/// How far back a build that passed is looked for, and among how many.
const MAX_AGE_MS: i64 = 30 * 86_400_000;
const EXAMINED_BUILDS: usize = 100;
/// Among how many of the failed test's results that build is looked for.
const EXAMINED_RESULTS: usize = 1000;

#[derive(Default, Serialize)]
pub(super) struct NextSteps {
    /// The number of tests that failed, also those that failed to build.
    pub(super) failed_tests: u64,
    pub(super) repeat_failed_tests: Option<RepeatCommand>,
    pub(super) last_green: Option<GreenBuild>,
}

/// The latest build that passed before this one.
#[derive(Serialize)]
pub(super) struct GreenBuild {
    id: String,
    /// The failed build's branch, or else a default branch.
    pub(super) branch: String,
    pub(super) commit: String,
    start_ms: i64,
    /// The page that compares it with the failed build.
    pub(super) url: Url,
}

impl NextSteps {
    pub(super) async fn of(request: &PageRequest, build: &Invocation) -> Self {
        if build.summary.status != BuildStatus::Failed {
            return Self::default();
        }
        let events = &build.events;
        let failed = events.tests.iter().filter(|test| test.status.is_failure());
        let labels: BTreeSet<_> = failed.map(|test| &test.label).collect();
        let repeat = (1..=MAX_REPEATED_TESTS)
            .contains(&labels.len())
            .then(|| RepeatCommand::of_targets(events, &events.command, labels.iter().copied()));
        Self {
            failed_tests: labels.len() as u64,
            repeat_failed_tests: repeat.flatten(),
            last_green: last_green(request, build, labels.first().copied()).await,
        }
    }

    /// The heading of `repeat_failed_tests`.
    pub(super) fn repeat_title(&self) -> String {
        match self.failed_tests {
            1 => "Repeat the failed test".to_owned(),
            count => format!("Repeat the {count} failed tests"),
        }
    }

    pub(super) fn draw(&self) -> Html {
        let compare = html! { @if let Some(green) = &self.last_green { div.row {
            a.button href=(green.url) { "Compare with the last green build" }
            span.muted {
                (format::clip(&green.branch, 48)) " " code { (format::short(&green.commit)) } " "
                (format::ago(green.start_ms))
            }
        } } };
        match &self.repeat_failed_tests {
            Some(repeat) => section(&self.repeat_title(), html! { (repeat) (compare) }),
            None => compare,
        }
    }
}

/// Searches the build's branch, then the default branches; without a known branch, the user's own
/// builds. It must have a result of the `failed_test`. A visitor who may not see the whole cluster
/// gets `None`.
async fn last_green(
    request: &PageRequest,
    build: &Invocation,
    failed_test: Option<&String>,
) -> Option<GreenBuild> {
    if request.is_restricted() || build.summary.command.is_empty() {
        return None;
    }
    let this = &build.summary;
    let origin = &this.origin;
    let time = |ms: i64| Some(Timestamp(ms.saturating_mul(1000)));
    let mut with_test = BTreeSet::new();
    if let Some(label) = failed_test {
        let results = request.site.index.test_history(label, time(this.start_ms), EXAMINED_RESULTS);
        with_test.extend(results.await.ok()?.into_iter().map(|result| result.invocation));
    }
    let defaults = DEFAULT_BRANCHES.into_iter().filter(|_| !origin.branch.is_empty());
    for branch in std::iter::once(&*origin.branch).chain(defaults) {
        let filter = BuildFilter {
            repo: Some(origin.repo.clone()),
            branch: Some(branch.to_owned()),
            user: branch.is_empty().then(|| origin.user.clone()),
            command: Some(this.command.clone()),
            status: Some(BuildStatus::Passed),
            since: time(this.start_ms - MAX_AGE_MS),
            until: time(this.start_ms),
            without_calls: true,
            ..BuildFilter::default()
        };
        let found = request.site.index.builds(&filter, None, EXAMINED_BUILDS).await.ok()?.builds;
        let rows = found.into_iter().map(|found| found.row).filter(|row| row.invocation != this.id);
        // An empty filter matches every value, but a build without a repository or branch should be
        // compared only with another such build.
        let rows = rows.filter(|row| row.repo.is_empty() == origin.repo.is_empty());
        let rows = rows.filter(|row| !row.may_be_another_project(build.events.workspace_folder()));
        let rows = rows.filter(|row| row.branch.is_empty() == branch.is_empty());
        let rows = rows.filter(|row| failed_test.is_none() || with_test.contains(&row.invocation));
        // The latest build of the same targets, or else the latest of any.
        if let Some(row) = rows.min_by_key(|row| row.pattern != this.pattern) {
            return Some(GreenBuild::new(row, &this.id));
        }
    }
    None
}

impl GreenBuild {
    fn new(row: InvocationRow, failed: &str) -> Self {
        Self {
            url: urls::compare(&row.invocation, failed),
            id: row.invocation,
            branch: row.branch,
            commit: row.commit_sha,
            start_ms: row.started.0 / 1000,
        }
    }
}
