//! The words and tones (icon and colour) with which pages show the status of a build or action, and
//! the reason for a cache miss.

use bbb_html::Tone;
use bbb_rows::{ActionRow, BuildStatus, CANCELLED, MissReason, Outcome};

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
    const DEADLINE_EXCEEDED: u64 = 4;
    match (row.status, row.outcome) {
        (CANCELLED, _) => (Tone::Neutral, "Cancelled"),
        (DEADLINE_EXCEEDED, _) => (Tone::Bad, "Timed out"),
        _ if found_no_worker(row) => (Tone::Bad, "No worker"),
        _ if row.failed() => (Tone::Bad, "Failed"),
        _ if row.reuse == bbb_rows::Reuse::Served => (Tone::Good, "Reused"),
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
        MissReason::Tools => "Tools changed",
        MissReason::Unknown => "Not known",
    }
}
