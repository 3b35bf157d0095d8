//! The headline that helps to estimate a running build's duration: how long recent successful
//! builds with the same command and targets took.

use bbb_html::{Tone, format};
use bbb_row_index::BuildFilter;
use bbb_rows::{BuildStatus, InvocationRow, Timestamp};
use bbb_timeline::BuildSummary;
use tokio::time::timeout;

use super::invocation::Invocation;
use crate::headline::{Headline, Sentence};
use crate::request::PageRequest;
use crate::{live, urls};

const LOOKBACK_US: i64 = 14 * 86_400_000_000;
/// The most builds that are read, and the most of them that count.
const MAX_READ: usize = 50;
const MAX_COUNTED: usize = 10;
/// Fewer builds do not show what is usual.
const MIN_FOR_WARNING: usize = 5;

/// `None` if no similar build is found in time, or if the visitor may not see the whole cluster and
/// so must not learn of other builds.
pub(super) async fn headline(request: &PageRequest, build: &Invocation) -> Option<Headline> {
    let summary = &build.summary;
    if request.is_restricted() || summary.pattern.is_empty() {
        return None;
    }
    let filter = BuildFilter {
        command: Some(summary.command.clone()),
        text: Some(summary.pattern.clone()),
        repo: Some(summary.origin.repo.clone()),
        status: Some(BuildStatus::Passed),
        since: Some(Timestamp(Timestamp::now().0 - LOOKBACK_US)),
        without_calls: true,
        ..BuildFilter::default()
    };
    let found = timeout(live::MAX_WAIT, request.site.index.builds(&filter, None, MAX_READ));
    let found = found.await.ok()?.ok()?;
    let rows = found.builds.iter().map(|build| &build.row);
    let rows = rows.filter(|row| !row.may_be_another_project(build.events.workspace_folder()));
    let (tone, text) = describe(summary, rows)?;
    let url = urls::build_list().with("status", "passed").with("command", &summary.command);
    let url = url.with("pattern", &summary.pattern).with("repo", &summary.origin.repo);
    Some(Headline { kind: "similar_builds", tone, text, url: Some(url) })
}

/// `passed` has the latest build first.
fn describe<'a>(
    build: &BuildSummary,
    passed: impl Iterator<Item = &'a InvocationRow>,
) -> Option<(Tone, Sentence)> {
    // A developer's build mostly reuses earlier work, and a CI job's may not, so the role (CI or
    // local) must match too.
    let similar = passed.filter(|row| {
        row.pattern == build.pattern
            // The query's filter by repository matches every build if the repository is empty.
            && row.repo.is_empty() == build.origin.repo.is_empty()
            && row.instance == build.instance
            && row.role == build.origin.role
    });
    let mut times_us: Vec<_> = similar.take(MAX_COUNTED).map(|row| row.wall_us).collect();
    times_us.sort_unstable();
    let count = times_us.len();
    let longest_us = *times_us.last()?;
    let [shortest, median, longest] =
        [0, count / 2, count - 1].map(|at| format::micros(times_us[at]));
    let text = match count {
        1 => format!("The last similar build that passed took {longest}"),
        2 => format!("The last 2 similar builds that passed took {shortest} and {longest}"),
        _ => format!(
            "The last {count} similar builds that passed took {shortest} to {longest}, typically {median}"
        ),
    };
    if build.duration_ms.saturating_mul(1000) <= longest_us {
        return Some((Tone::Info, Sentence::new(text + ".")));
    }
    let tone = if count >= MIN_FOR_WARNING { Tone::Warn } else { Tone::Info };
    Some((tone, Sentence::new(text + "; this one has already run longer.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_builds_of_the_same_pattern_and_role() {
        let row = |(pattern, role, seconds): (&str, &str, u64)| InvocationRow {
            pattern: pattern.into(),
            role: role.into(),
            wall_us: seconds * 1_000_000,
            ..InvocationRow::default()
        };
        let rows = [
            ("//a", "", 30),
            ("//a/b", "", 1),
            ("//a", "CI", 900),
            ("//a", "", 10),
            ("//a", "", 12),
        ];
        let sentence = |duration_ms| {
            let build =
                BuildSummary { pattern: "//a".into(), duration_ms, ..BuildSummary::default() };
            describe(&build, rows.map(row).iter()).unwrap().1.to_string()
        };
        let usual = "The last 3 similar builds that passed took 10.0 s to 30.0 s, typically 12.0 s";
        assert_eq!(sentence(30_000), format!("{usual}."));
        assert_eq!(sentence(31_000), format!("{usual}; this one has already run longer."));
        assert!(describe(&BuildSummary::default(), rows.map(row).iter()).is_none());
    }
}
