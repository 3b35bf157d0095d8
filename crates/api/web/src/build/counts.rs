//! Describes the results of a build's targets and tests in a few words, for its overview and its
//! Markdown report.

use bbb_build_events::Counts;
use bbb_html::format;
use bbb_rows::BuildStatus;

use super::invocation::Invocation;

/// The note below the number of targets, such as `2 failed, 1 skipped`.
pub(super) fn of_targets(build: &Invocation, counts: &Counts) -> String {
    if counts.passed == counts.total && counts.total > 0 {
        return "all built".to_owned();
    }
    nonzero_counts(&not_passed(build, counts))
}

/// The note below the number of tests. Events do not say whether a target that failed in analysis
/// is a test, so only a build that passed can claim that all did.
pub(super) fn of_tests(build: &Invocation, counts: &Counts) -> String {
    if counts.passed == counts.total && build.summary.status == BuildStatus::Passed {
        return "all passed".to_owned();
    }
    nonzero_counts(&[&[(counts.passed, "passed")][..], &not_passed(build, counts)].concat())
}

/// The parts whose number is not zero, as a list.
pub(super) fn nonzero_counts(parts: &[(u64, &str)]) -> String {
    let present = parts.iter().filter(|(count, _)| *count > 0);
    present.map(|(n, what)| format!("{} {what}", format::count(*n))).collect::<Vec<_>>().join(", ")
}

fn not_passed(build: &Invocation, counts: &Counts) -> [(u64, &'static str); 5] {
    [
        (counts.flaky, "flaky"),
        (counts.failed - counts.failed_to_build, "failed"),
        (counts.failed_to_build, "failed to build"),
        (counts.skipped, "skipped"),
        (counts.pending, if build.is_running() { "pending" } else { "without a result" }),
    ]
}
