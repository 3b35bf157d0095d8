//! The report behind `/summary`: the totals of one week beside those of the week before, and the
//! first entries of the reports on flaky tests, savings and capacity.

mod movement;

use bbb_row_index::rollup::TESTS;
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::builds::{self, BuildSelection, ScanPurpose};
use crate::capacity::{self, AcceptableWait, Pool};
use crate::cost::{ClusterTotals, Spending};
use crate::flaky::{self, FlakyTest};
use crate::period::{Day, Period};
use crate::price::Prices;
use crate::savings::{self, Saving};
use crate::slowdown::{self, SlowdownDetector, TimeChange};
use crate::test_history::Results;
use crate::times::{TimeSums, Times};
pub use movement::{MetricChange, WeeklyMetric};

/// The length of each list.
const MAX_ITEMS: usize = 3;

/// The summary of a week. [`weeks`] and [`advice`] can run in parallel.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The value of `--price`.
    pub prices: Option<Prices>,
    /// The totals of both weeks, and what changed between them.
    #[serde(flatten)]
    pub weeks: Weeks,
    /// The flaky tests, savings and pools of the later week.
    #[serde(flatten)]
    pub advice: Advice,
}

/// Two weeks in comparison.
#[derive(Debug, Serialize)]
pub struct Weeks {
    /// The seven days that the summary is about.
    pub week: Week,
    /// The week before.
    pub previous: Week,
    /// The figures that differ clearly between them, the most important first.
    pub moved: Vec<MetricChange>,
    /// The first slowdown of the week: the largest that lasts, or the latest.
    pub change: Option<TimeChange>,
    /// Further slowdowns.
    pub other_changes: Vec<TimeChange>,
}

/// The first lines of three other reports.
#[derive(Debug, Serialize)]
pub struct Advice {
    /// The flaky tests that cost the most time.
    pub flaky: Vec<FlakyTest>,
    /// The largest savings.
    pub savings: Vec<Saving>,
    /// The busiest pools, with the slots for the default wait.
    pub pools: Vec<Pool>,
}

/// The totals of seven days.
#[derive(Debug, Serialize)]
pub struct Week {
    /// The seven days that the totals cover.
    pub period: Period,
    /// The number of builds and the distribution of their durations.
    pub times: Times,
    /// Hits in the action cache.
    pub hits: u64,
    /// Lookups in the action cache that found no result.
    pub misses: u64,
    /// The numbers of passed, failed and cached test results.
    pub tests: Results,
    /// Resources and their cost.
    pub spending: Spending,
}

/// The seven days that end with `to`, and the seven before.
pub fn weeks(db: &Connection, to: Day, prices: Option<&Prices>) -> Result<Weeks> {
    let period = Period::new(to, 7);
    let all = BuildSelection::default();
    let mut detector = SlowdownDetector::default();
    let mut week = |period: Period| -> Result<Week> {
        let mut sums = TimeSums::default();
        builds::scan(db, period.range(), ScanPurpose::Times, |build| {
            if all.includes(build) {
                sums.add(build);
                detector.add(build);
            }
        })?;
        let ClusterTotals { usage, used } = ClusterTotals::read(db, period.range())?;
        Ok(Week {
            period,
            times: sums.times(),
            hits: usage.hits,
            misses: usage.misses(),
            tests: Results::of(&TESTS.total(db, period.range())?),
            spending: Spending::new(used, prices),
        })
    };
    let previous = week(period.previous())?;
    let week = week(period)?;
    let mut changes = slowdown::since(db, &all, &detector, period.from)?.into_iter();
    let moved = movement::between(&previous, &week);
    Ok(Weeks { week, previous, moved, change: changes.next(), other_changes: changes.collect() })
}

/// The advice for the seven days that end with `to`.
pub fn advice(db: &Connection, to: Day, prices: Option<&Prices>) -> Result<Advice> {
    let period = Period::new(to, 7);
    Ok(Advice {
        flaky: first(flaky::report(db, period, "")?.tests),
        savings: first(savings::report(db, period, prices)?.savings),
        pools: capacity::pools(db, period, AcceptableWait::default(), MAX_ITEMS)?,
    })
}

fn first<T>(mut items: Vec<T>) -> Vec<T> {
    items.truncate(MAX_ITEMS);
    items
}
