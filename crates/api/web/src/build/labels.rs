//! The words and tones for states, and the table cells that several pages share.

use bbb_build_events::{TargetStatus, TestStatus};
use bbb_html::{Tone, Url, format, status, status_icon};
use bbb_rows::{BuildStatus, Outcome};
use bbb_timeline::{Action, BuildSummary, Progress};
use maud::{Markup, Render, html};

use crate::parts::{build_status, miss_label};
use crate::urls;
use crate::visit::Visit;

/// A state as an icon and a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Label(pub(super) Tone, pub(super) &'static str);

impl Label {
    pub(super) fn icon(self) -> Markup {
        status_icon(self.0, self.1)
    }

    /// Sorts what needs attention first.
    pub(super) fn urgency(self) -> u8 {
        match self.0 {
            Tone::Bad => 0,
            Tone::Warn => 1,
            Tone::Running | Tone::Waiting => 2,
            Tone::Good => 3,
            Tone::Neutral | Tone::Info => 4,
        }
    }
}

impl Render for Label {
    fn render(&self) -> Markup {
        status(self.0, self.1)
    }
}

/// In JSON a label is its word in snake case, such as `timed_out`.
impl serde::Serialize for Label {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.1.to_lowercase().replace(' ', "_"))
    }
}

pub(super) fn build(status: BuildStatus) -> Label {
    let (tone, word) = build_status(status);
    Label(tone, word)
}

pub(super) fn target(status: TargetStatus) -> Label {
    match status {
        TargetStatus::Pending => Label(Tone::Waiting, "Pending"),
        TargetStatus::Built => Label(Tone::Good, "Built"),
        TargetStatus::Failed => Label(Tone::Bad, "Failed"),
        TargetStatus::Skipped => Label(Tone::Neutral, "Skipped"),
    }
}

pub(super) fn test(status: TestStatus) -> Label {
    match status {
        TestStatus::Pending => Label(Tone::Waiting, "Pending"),
        TestStatus::Passed => Label(Tone::Good, "Passed"),
        TestStatus::Flaky => Label(Tone::Warn, "Flaky"),
        TestStatus::Timeout => Label(Tone::Bad, "Timed out"),
        TestStatus::Failed => Label(Tone::Bad, "Failed"),
        TestStatus::Incomplete => Label(Tone::Neutral, "Incomplete"),
        TestStatus::RemoteFailure => Label(Tone::Bad, "Remote failure"),
        TestStatus::FailedToBuild => Label(Tone::Bad, "Failed to build"),
    }
}

pub(super) fn action(action: &Action) -> Label {
    const DEADLINE_EXCEEDED: u64 = 4;
    match action.outcome {
        _ if action.progress == Some(Progress::Queued) => Label(Tone::Waiting, "Queued"),
        _ if action.progress == Some(Progress::Preparing) => Label(Tone::Running, "Preparing"),
        _ if action.progress == Some(Progress::Running) => Label(Tone::Running, "Running"),
        _ if action.cancelled() => Label(Tone::Neutral, "Cancelled"),
        _ if action.status == DEADLINE_EXCEEDED => Label(Tone::Bad, "Timed out"),
        _ if action.failed => Label(Tone::Bad, "Failed"),
        Outcome::Hit => Label(Tone::Good, "Cached"),
        Outcome::Executed | Outcome::Merged if action.exit_code.is_none() => {
            Label(Tone::Neutral, "End unknown")
        }
        Outcome::Executed => Label(Tone::Good, "Executed"),
        Outcome::Merged => Label(Tone::Good, "Merged"),
        Outcome::Uploaded => Label(Tone::Good, "Ran locally"),
        Outcome::Miss | Outcome::Unknown => Label(Tone::Neutral, "Not cached"),
    }
}

/// The page of an action's run in `build`.
pub(super) fn action_url(build: &str, action: &Action) -> Url {
    urls::action(&action.instance, &action.digest).with("build", build)
}

pub(super) fn why_url(build: &str, action: &Action) -> Url {
    urls::why(&action.instance, &action.digest).with("build", build)
}

/// An action's state and name, above its kind and output.
pub(super) fn action_cell(visit: &Visit, build: &str, row: &Action) -> Markup {
    html! {
        (action(row).icon())
        @if row.outcome == Outcome::Miss {
            (row.name())
        } @else {
            (visit.link(&action_url(build, row), row.name()))
        }
        span.sub { (joined(&[&row.mnemonic, &row.detail()])) }
    }
}

/// The reason for a miss, linked to its proof.
pub(super) fn why_cell(visit: &Visit, build: &str, action: &Action) -> Markup {
    html! {
        @if action.outcome.ran() { (visit.link(&why_url(build, action), miss_label(action.miss_reason))) }
    }
}

/// A build's state and title as a link to `url`, above its origin.
pub(super) fn build_cell(summary: &BuildSummary, url: &Url) -> Markup {
    let origin = &summary.origin;
    html! {
        (build(summary.status).icon())
        a href=(url) { (summary.title()) }
        span.sub { (joined(&[&origin.user, &origin.branch, format::short(&origin.commit)])) }
    }
}

/// The parts that are not empty, with dots between them.
pub(super) fn joined(parts: &[&str]) -> String {
    parts.iter().copied().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" · ")
}

/// A quantity for which 0 means "not known" or "does not apply".
pub(super) fn or_dash(value: u64, show: fn(u64) -> String) -> String {
    if value == 0 { format::NONE.to_owned() } else { show(value) }
}
