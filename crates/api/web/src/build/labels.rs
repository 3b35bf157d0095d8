//! How a build's pages name things: the status of a build, target, test or action, and the table
//! cells and links of actions.

use bbb_build_events::{TargetStatus, TestStatus};
use bbb_html::{Tone, Url, format, status, status_icon};
use bbb_rows::{BuildStatus, MissReason, Outcome};
use bbb_timeline::{Action, BuildSummary, Progress};
use maud::{Html, Output, ToHtml, html};

use crate::headline::Sentence;
use crate::listings::{build_status, miss_label};
use crate::request::PageRequest;
use crate::urls;

/// The longest name that a sentence quotes.
pub(super) const MAX_NAME_CHARS: usize = 120;

/// A state as an icon and a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StatusLabel {
    pub(super) tone: Tone,
    pub(super) text: &'static str,
}

impl StatusLabel {
    fn new(tone: Tone, text: &'static str) -> Self {
        Self { tone, text }
    }

    pub(super) fn icon(self) -> Html {
        status_icon(self.tone, self.text)
    }

    /// A sort key that puts failures first.
    pub(super) fn urgency(self) -> u8 {
        match self.tone {
            Tone::Bad => 0,
            Tone::Warn => 1,
            Tone::Running | Tone::Waiting => 2,
            Tone::Good => 3,
            Tone::Neutral | Tone::Info => 4,
        }
    }
}

impl ToHtml for StatusLabel {
    fn append_html_to(&self, output: &mut Output) {
        output.push(status(self.tone, self.text));
    }
}

/// In JSON a label is its word in snake case, such as `timed_out`.
impl serde::Serialize for StatusLabel {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text.to_lowercase().replace(' ', "_"))
    }
}

pub(super) fn build(status: BuildStatus) -> StatusLabel {
    let (tone, word) = build_status(status);
    StatusLabel::new(tone, word)
}

/// Like [`build`], but tells a queued call from a running one.
pub(super) fn summary(summary: &BuildSummary) -> StatusLabel {
    let queued = StatusLabel::new(Tone::Waiting, "Queued");
    if summary.wait_reason.is_some() { queued } else { build(summary.status) }
}

pub(super) fn target(status: TargetStatus) -> StatusLabel {
    match status {
        TargetStatus::Pending => StatusLabel::new(Tone::Waiting, "Pending"),
        TargetStatus::Built => StatusLabel::new(Tone::Good, "Built"),
        TargetStatus::Failed => StatusLabel::new(Tone::Bad, "Failed"),
        TargetStatus::Skipped => StatusLabel::new(Tone::Neutral, "Skipped"),
    }
}

pub(super) fn test(status: TestStatus) -> StatusLabel {
    match status {
        TestStatus::Pending => StatusLabel::new(Tone::Waiting, "Pending"),
        TestStatus::Passed => StatusLabel::new(Tone::Good, "Passed"),
        TestStatus::Flaky => StatusLabel::new(Tone::Warn, "Flaky"),
        TestStatus::Timeout => StatusLabel::new(Tone::Bad, "Timed out"),
        TestStatus::Failed => StatusLabel::new(Tone::Bad, "Failed"),
        TestStatus::Incomplete => StatusLabel::new(Tone::Neutral, "Incomplete"),
        TestStatus::RemoteFailure => StatusLabel::new(Tone::Bad, "Remote failure"),
        TestStatus::FailedToBuild => StatusLabel::new(Tone::Bad, "Failed to build"),
    }
}

/// An action's status. "Merged" means that the request joined an equal action in flight.
pub(super) fn action(action: &Action) -> StatusLabel {
    const DEADLINE_EXCEEDED: u64 = 4;
    match action.outcome {
        _ if action.progress == Some(Progress::Queued) => StatusLabel::new(Tone::Waiting, "Queued"),
        _ if action.progress == Some(Progress::Preparing) => {
            StatusLabel::new(Tone::Running, "Preparing")
        }
        _ if action.progress == Some(Progress::Running) => {
            StatusLabel::new(Tone::Running, "Running")
        }
        _ if action.cancelled() => StatusLabel::new(Tone::Neutral, "Cancelled"),
        _ if action.status == DEADLINE_EXCEEDED => StatusLabel::new(Tone::Bad, "Timed out"),
        _ if action.failed => StatusLabel::new(Tone::Bad, "Failed"),
        Outcome::Hit => StatusLabel::new(Tone::Good, "Cached"),
        Outcome::Executed | Outcome::Merged if action.exit_code.is_none() => {
            StatusLabel::new(Tone::Neutral, "End unknown")
        }
        Outcome::Executed => StatusLabel::new(Tone::Good, "Executed"),
        Outcome::Merged => StatusLabel::new(Tone::Good, "Merged"),
        Outcome::Uploaded => StatusLabel::new(Tone::Good, "Ran locally"),
        Outcome::Miss | Outcome::Unknown => StatusLabel::new(Tone::Neutral, "Not cached"),
    }
}

/// The page of this very request of `build`, which may have made several for the action.
pub(super) fn action_url(build: &str, action: &Action) -> Url {
    let at = if action.progress.is_some() { action.start_us } else { action.end_us() };
    urls::action(&action.instance, &action.digest).with("build", build).with("at", at)
}

pub(super) fn why_url(build: &str, action: &Action) -> Url {
    action_url(build, action).join("why")
}

/// An action's state and name, above its kind and output.
pub(super) fn action_cell(request: &PageRequest, build: &str, row: &Action) -> Html {
    html! {
        (action(row).icon())
        @if row.outcome == Outcome::Miss {
            (row.name())
        } @else {
            (request.link(&action_url(build, row), row.name()))
        }
        span.sub { (joined(&[&row.mnemonic, &row.detail()])) }
    }
}

/// The reason for a miss, linked to the action's "Why not cached" tab.
pub(super) fn why_cell(request: &PageRequest, build: &str, action: &Action) -> Html {
    html! {
        @if action.outcome.ran() { (request.link(&why_url(build, action), miss_label(action.miss_reason))) }
    }
}

/// A build's status and title as a link to `url`, above its user, branch and commit.
pub(super) fn build_cell(summary: &BuildSummary, url: &Url) -> Html {
    let origin = &summary.origin;
    html! {
        (self::summary(summary).icon())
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

/// The value of the parameter `reason` that selects the misses with this reason.
pub(super) fn reason_key(reason: MissReason) -> &'static str {
    if reason == MissReason::Unknown { "unknown" } else { reason.as_str() }
}

/// Appends an action's file and target, as in "`main.c` of `//app:app`". The file is left out if it
/// is unknown or only repeats the target's name.
pub(super) fn name_action(sentence: Sentence, action: &Action) -> Sentence {
    let [name, detail] =
        [action.name(), action.detail()].map(|it| format::clip(&it, MAX_NAME_CHARS));
    let repeats_label =
        action.source.is_empty() && detail.split('.').next() == name.rsplit(':').next();
    if detail.is_empty() || repeats_label {
        return sentence.name(name);
    }
    sentence.name(detail).words(" of ").name(name)
}
