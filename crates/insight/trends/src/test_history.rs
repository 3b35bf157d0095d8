//! The report behind `/tests`: test results by day, slow tests, tests near their timeout, and tests
//! that never fail.

use bbb_row_index::rollup::{Merge, TESTS, TestTotals};
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::arithmetic::scaled;
use crate::period::{Day, Period};
use crate::ranking::{MAX_ROWS, TopN, contains_ignoring_case};

/// The fewest runs after which a test counts as never failing.
pub const MIN_RUNS: u64 = 20;
/// The percentage of its timeout from which a test is near it.
pub const NEAR_TIMEOUT_PERCENT: u64 = 75;

/// The tests of a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// The text that the tests' labels contain.
    #[serde(skip)]
    pub filter: String,
    /// The number of tests.
    pub tests: u64,
    /// How many of them had a failed run.
    pub failing: u64,
    /// The results of all of them.
    pub total: Results,
    /// The first day of each column of `grid`.
    pub days: Vec<Day>,
    /// The tests that failed most, then those that ran most.
    pub grid: Vec<GridRow>,
    /// By mean time.
    pub slowest: Vec<TestTimes>,
    /// Tests that timed out or nearly did, the nearest first.
    pub near_timeout: Vec<TestTimes>,
    /// Tests with many runs and no failure, by their total time.
    pub never_failed: Vec<TestTimes>,
}

/// Numbers of results. Each attempt of each shard counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Results {
    /// Runs that passed.
    pub passed: u64,
    /// Runs that failed or timed out.
    pub failed: u64,
    /// Results from a cache.
    pub cached: u64,
}

/// One test by day or week.
#[derive(Debug, Serialize)]
pub struct GridRow {
    /// The test's label, such as `//app:test`.
    pub target: String,
    /// One for each of the report's `days`.
    pub results: Vec<Results>,
}

/// The times of one test.
#[derive(Debug, Serialize)]
pub struct TestTimes {
    /// The test's label, such as `//app:test`.
    pub target: String,
    /// Runs, without cached results.
    pub runs: u64,
    /// The time of all runs.
    pub total_us: u64,
    /// The mean time of a run.
    pub mean_us: u64,
    /// The longest run that passed.
    pub longest_us: u64,
    /// The time of the pass that came nearest to its own timeout.
    pub nearest_us: u64,
    /// That timeout, or without a pass the longest one; 0 if not known.
    pub timeout_us: u64,
    /// Runs that timed out.
    pub timeouts: u64,
}

/// The tests whose label contains `filter`.
pub fn report(db: &Connection, period: Period, filter: &str) -> Result<Report> {
    let days: Vec<_> = period.steps().iter().map(|step| Day(step.start)).collect();
    let mut tests = 0;
    let mut failing = 0;
    let mut total = TestTotals::default();
    let mut grid = TopN::new(MAX_ROWS);
    let [mut slowest, mut never_failed] = [MAX_ROWS; 2].map(TopN::new);
    let mut near_timeout = TopN::new(MAX_ROWS);
    let add = |steps: &mut Vec<TestTotals>, day, totals| {
        steps.resize_with(days.len(), TestTotals::default);
        steps[period.step_of(day)].merge(&totals);
    };
    TESTS.fold(db, period.range(), add, |target, steps| {
        if !contains_ignoring_case(&target, filter) {
            return;
        }
        let mut sum = TestTotals::default();
        steps.iter().for_each(|step| sum.merge(step));
        tests += 1;
        failing += u64::from(sum.failed.count > 0);
        total.merge(&sum);
        let row =
            || GridRow { target: target.clone(), results: steps.iter().map(Results::of).collect() };
        grid.offer((sum.failed.count, sum.passed.count, sum.cached), &target, row);
        let make = || TestTimes::of(&target, &sum);
        let test = make();
        slowest.offer(test.mean_us, &target, make);
        let percent_of_timeout = scaled(100, test.nearest_us, test.timeout_us);
        if percent_of_timeout >= NEAR_TIMEOUT_PERCENT || test.timeouts > 0 {
            near_timeout.offer((percent_of_timeout, test.timeouts), &target, make);
        }
        if sum.failed.count == 0 && test.runs >= MIN_RUNS {
            never_failed.offer(test.total_us, &target, make);
        }
    })?;
    Ok(Report {
        period,
        filter: filter.to_owned(),
        tests,
        failing,
        total: Results::of(&total),
        days,
        grid: grid.into_vec(),
        slowest: slowest.into_vec(),
        near_timeout: near_timeout.into_vec(),
        never_failed: never_failed.into_vec(),
    })
}

impl Results {
    pub(crate) fn of(totals: &TestTotals) -> Self {
        Self { passed: totals.passed.count, failed: totals.failed.count, cached: totals.cached }
    }
}

impl TestTimes {
    fn of(target: &str, totals: &TestTotals) -> Self {
        let (_, nearest_us, timeout_us) = totals.nearest_timeout.0;
        let mut runs = totals.passed;
        runs.merge(&totals.failed);
        Self {
            target: target.to_owned(),
            runs: runs.count,
            total_us: runs.sum,
            mean_us: runs.mean(),
            longest_us: totals.longest_us.0,
            nearest_us,
            timeout_us,
            timeouts: totals.timeouts,
        }
    }
}
