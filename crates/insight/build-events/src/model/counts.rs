//! Targets and tests by result, as Bazel's summary counts them. Pages and the row of an
//! invocation use these counts.

use serde::Serialize;

use super::{Build, TargetStatus, TestStatus};

/// How many targets or tests have each result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// The sum of `passed`, `failed`, `flaky`, `pending` and `skipped`.
    pub total: u64,
    /// Built, or passed at the first attempt.
    pub passed: u64,
    /// Failed in any way.
    pub failed: u64,
    /// The tests among `failed` that could not be built.
    pub failed_to_build: u64,
    /// Passed at a later attempt.
    pub flaky: u64,
    /// Without a result so far.
    pub pending: u64,
    /// Incompatible with the platform, or the build ended first.
    pub skipped: u64,
}

/// The counts of a whole build, even if its lists are cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub(crate) targets: Counts,
    pub(crate) targets_without_aspects: Counts,
    pub(crate) tests: Counts,
}

impl Counts {
    /// Adds `change` targets with this status.
    pub(crate) fn count_target(&mut self, status: TargetStatus, change: i64) {
        let like = match status {
            TargetStatus::Built => TestStatus::Passed,
            TargetStatus::Failed => TestStatus::Failed,
            TargetStatus::Pending => TestStatus::Pending,
            TargetStatus::Skipped => TestStatus::Incomplete,
        };
        self.count_test(like, change);
    }

    /// Adds `change` tests with this status.
    pub(crate) fn count_test(&mut self, status: TestStatus, change: i64) {
        let result = match status {
            TestStatus::Passed => &mut self.passed,
            TestStatus::Flaky => &mut self.flaky,
            TestStatus::Pending => &mut self.pending,
            TestStatus::Incomplete => &mut self.skipped,
            _ => &mut self.failed,
        };
        let unbuilt = (status == TestStatus::FailedToBuild).then_some(&mut self.failed_to_build);
        for count in [&mut self.total, result].into_iter().chain(unbuilt) {
            *count = count.saturating_add_signed(change);
        }
    }
}

impl Build {
    /// The top-level targets by result.
    pub const fn target_counts(&self) -> Counts {
        self.totals.targets
    }

    /// The tests by result.
    pub const fn test_counts(&self) -> Counts {
        self.totals.tests
    }
}
