//! The banner that links a build to its other attempts: builds with the same invocation id, and
//! Bazel's own retries after the cache lost a file.

use bbb_html::{Tone, Url, banner};
use bbb_rows::{BuildStatus, InvocationAttemptId};
use maud::{Html, html};
use serde::Serialize;

use super::labels;
use crate::urls;

/// One attempt to run the build's command.
#[derive(Clone, Debug, Serialize)]
pub(super) struct InvocationAttempt {
    id: String,
    url: Url,
    status: BuildStatus,
    /// Whether this is the build that the page shows.
    current: bool,
}

/// The attempts among `builds`, or none if there is only one. The page shows `current`, whose
/// status is `status`.
pub(super) fn list(
    builds: &[bbb_row_index::Build],
    current: &str,
    status: BuildStatus,
) -> Vec<InvocationAttempt> {
    let attempt = |build: &bbb_row_index::Build| {
        let id = build.row.invocation.clone();
        let current = id == current;
        let status = if current { status } else { build.row.status };
        InvocationAttempt { url: urls::build(&id), id, status, current }
    };
    builds.iter().filter(|_| builds.len() > 1).map(attempt).collect()
}

/// Says why there are several attempts, and links to the others.
pub(super) fn draw(attempts: &[InvocationAttempt]) -> Html {
    let Some(position) = attempts.iter().position(|attempt| attempt.current) else {
        return html! {};
    };
    let title = format!("Attempt {} of {}", position + 1, attempts.len());
    let is_retried = |attempt: &InvocationAttempt| attempt.status == BuildStatus::Retried;
    // An attempt's id includes a start time only if that is needed to tell it from another attempt.
    let shares_id =
        attempts.iter().any(|attempt| InvocationAttemptId::parse(&attempt.id).start_ms.is_some());
    let detail = html! {
        @if attempts.iter().any(is_retried) { "The cache had lost a file, so Bazel repeated the build. " }
        @if shares_id { "Several runs were given the same invocation id. " }
        span.attempts {
            @for (attempt, number) in attempts.iter().zip(1..).filter(|(it, _)| !it.current) {
                @let label = labels::build(attempt.status);
                span { (label.icon()) a href=(attempt.url) { "Attempt " (number) ": " (label.text.to_lowercase()) } }
            }
        }
    };
    banner(Tone::Info, &title, detail)
}
