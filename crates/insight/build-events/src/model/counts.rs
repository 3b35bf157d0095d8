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

impl Build {
    /// The top-level targets by result.
    pub fn target_counts(&self) -> Counts {
        let mut counts = Counts { total: self.targets.len() as u64, ..Counts::default() };
        for target in &self.targets {
            match target.status {
                TargetStatus::Built => counts.passed += 1,
                TargetStatus::Failed => counts.failed += 1,
                TargetStatus::Pending => counts.pending += 1,
                TargetStatus::Skipped => counts.skipped += 1,
            }
        }
        counts
    }

    /// The tests by result.
    pub fn test_counts(&self) -> Counts {
        let mut counts = Counts { total: self.tests.len() as u64, ..Counts::default() };
        for test in &self.tests {
            counts.failed_to_build += u64::from(test.status == TestStatus::FailedToBuild);
            match test.status {
                TestStatus::Passed => counts.passed += 1,
                TestStatus::Flaky => counts.flaky += 1,
                TestStatus::Pending => counts.pending += 1,
                TestStatus::Incomplete => counts.skipped += 1,
                _ => counts.failed += 1,
            }
        }
        counts
    }
}
