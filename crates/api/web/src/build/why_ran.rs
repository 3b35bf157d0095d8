//! Shows why the actions of a build ran instead of coming from the cache, for its overview, its tab
//! Cache and comparisons.
//!
//! `bbb-misses` groups the misses by root cause, such as a changed file or variable. That analysis
//! runs in the background, so pages wait only briefly and then refresh.

use std::sync::Arc;
use std::time::Duration;

use bbb_html::{Column, Table, Tone, Url, format};
use bbb_misses::{ComparedWith, MissGroup, MissSentence, Misses};
use bbb_timeline::ActionSet;
use maud::html;

use super::invocation::Invocation;
use super::labels::{self, or_dash, reason_key};
use crate::diff;
use crate::error::Result;
use crate::headline::{Headline, Sentence};
use crate::memo::{DataVersion, blocking};
use crate::request::PageRequest;
use crate::site::Site;

/// How long a JSON request waits for the analysis of misses, and a page that cannot do without it.
pub(super) const MAX_ANALYSIS_WAIT: Duration = Duration::from_secs(5);
/// How long a browser waits. Its page then refreshes until the answer is there.
const BROWSER_WAIT: Duration = Duration::from_millis(250);
/// The analysis of a build with more action rows takes longer than [`BROWSER_WAIT`], so a browser
/// gets only an answer that is ready.
const MAX_AWAITED_ROWS: u64 = 5000;
const LARGE_BUILD_BROWSER_WAIT: Duration = Duration::from_millis(10);
/// The kind of the headline that stands in while the analysis runs.
const PENDING: &str = "why_pending";
/// How many causes of a group its row names.
const LISTED_CAUSES: usize = 5;

/// The actions of a build with their miss reasons. The node that records an action gives a
/// provisional reason, which the analysis may correct.
pub(super) struct ExplainedActions {
    pub(super) actions: Arc<ActionSet>,
    /// `None` while the analysis runs. The reasons are then those that the recording nodes gave.
    pub(super) misses: Option<Arc<Misses>>,
}

impl ExplainedActions {
    pub(super) async fn load(site: &Site, build: &Invocation, max_wait: Duration) -> Result<Self> {
        let (actions, misses) = tokio::join!(build.actions(site), build.misses(site, max_wait));
        let mut actions = actions?;
        // A correction is a reason that differs from the one that the recording node gave.
        if let Some(misses) = misses.clone().filter(|misses| misses.corrections() > 0) {
            // The version depends on both counts. The rotation keeps their bits apart.
            let number = build.version(actions.rows).number ^ misses.corrections().rotate_left(24);
            let version = DataVersion { number, growing: false };
            let corrected = blocking(move || {
                actions.with_reasons(|ts, hash| misses.get(ts, hash).map(|row| row.reason))
            });
            let key = format!("{} explained", build.id());
            actions = site.build_memos.actions.get(&key, version, corrected).await?;
        }
        Ok(Self { actions, misses })
    }
}

/// How long this request waits for the analysis of the build's misses.
pub(super) fn max_wait(request: &PageRequest, build: &Invocation) -> Duration {
    if !request.wants_html() {
        MAX_ANALYSIS_WAIT
    } else if build.summary.action_rows() > MAX_AWAITED_ROWS {
        LARGE_BUILD_BROWSER_WAIT
    } else {
        BROWSER_WAIT
    }
}

/// Whether a page with these headlines should refresh.
pub(super) fn is_pending(headlines: &[Headline]) -> bool {
    headlines.iter().any(|headline| headline.kind == PENDING)
}

/// The headlines for the overview.
pub(super) async fn headlines(request: &PageRequest, build: &Invocation) -> Vec<Headline> {
    let misses = build.misses(&request.site, max_wait(request, build)).await;
    cause_headlines(request, misses.as_deref(), ComparedWith::EarlierVersions, |_| {
        Some(build.url("cache"))
    })
}

/// One sentence for each of the largest groups. Causes reveal other builds, which a restricted
/// visitor must not see.
pub(super) fn cause_headlines(
    request: &PageRequest,
    misses: Option<&Misses>,
    compared_with: ComparedWith,
    evidence: impl Fn(Option<&MissGroup>) -> Option<Url>,
) -> Vec<Headline> {
    if request.is_restricted() {
        return Vec::new();
    }
    let Some(misses) = misses else {
        let text = Sentence::new("Why actions ran is not known yet.");
        return vec![Headline { kind: PENDING, tone: Tone::Waiting, text, url: evidence(None) }];
    };
    let to_headline = |sentence: MissSentence<'_>| Headline {
        kind: match sentence.group {
            Some(group) if group.causes.is_empty() => "why_reason",
            Some(_) => "why_cause",
            None => "why_other",
        },
        tone: Tone::Info,
        url: evidence(sentence.group),
        text: sentence.text,
    };
    misses.sentences(compared_with).into_iter().map(to_headline).collect()
}

/// The list of the actions of a group.
pub(super) fn actions_url(build: &Invocation, group: &MissGroup) -> Url {
    match group.causes.first() {
        Some(cause) => build.url("actions").with("cause", cause),
        None => build.url("actions").with("reason", reason_key(group.reason)),
    }
}

/// The page with the differences of the first action of a group.
pub(super) fn first_diff_url(
    build: &Invocation,
    actions: &ActionSet,
    group: &MissGroup,
) -> Option<Url> {
    let (ts, digest) = &group.first;
    let action =
        actions.ended_at(*ts).find(|action| digest.starts_with(action.digest.hex().as_str()))?;
    Some(labels::why_url(build.id(), action))
}

pub(super) fn cause_table(build: &Invocation, actions: &ActionSet, groups: &[&MissGroup]) -> Table {
    let columns = [Column::main("Change"), Column::number("Actions"), Column::number("Run time")];
    let mut table = Table::new("Root causes", columns);
    for group in groups {
        let left_out = group.causes.len().saturating_sub(LISTED_CAUSES) as u64;
        table.row(&[
            &html! {
                @for cause in group.causes.iter().take(LISTED_CAUSES) { div { (diff::cause(cause)) } }
                @if left_out > 0 { div { "and " (format::plural(left_out, "other change")) } }
                @if let Some(url) = first_diff_url(build, actions, group) {
                    span.sub { a href=(url) { "Differences of the first action" } }
                }
            },
            &html! { a href=(actions_url(build, group)) { (format::count(group.actions)) } },
            &or_dash(group.exec_us, format::micros),
        ]);
    }
    table
}
