//! Picks the metrics that the weekly summary reports as changed. A week-over-week change must be
//! large enough to matter, and pass a z-test so that noise is not reported.

use serde::Serialize;

use super::Week;
use crate::times::Times;

/// The standard errors by which a figure must move.
const MIN_Z_SCORE: f64 = 3.5;
/// The least change of a median: ln 1.1.
const MIN_MEDIAN_LOG_RATIO: f64 = 0.095;
/// The least change of a sum or of the 95th percentile: ln 1.25.
const MIN_LOG_RATIO: f64 = 0.22;
/// The least change of a share.
const MIN_RATE_DIFFERENCE: f64 = 0.03;
/// Fewer builds say little about a week.
const MIN_BUILDS: u64 = 10;
/// The standard errors of a median and of a 95th percentile, relative to that of a mean, for normal
/// values.
const MEDIAN_ERROR_FACTOR: f64 = 1.25;
const P95_ERROR_FACTOR: f64 = 2.1;
/// The interquartile range of a normal distribution.
const IQR_IN_STD_DEVS: f64 = 1.35;
/// The assumed standard deviation of the hit rate among builds.
const HIT_RATE_STD_DEV: f64 = 0.25;
/// The relative standard deviation that each build adds to a Poisson count.
const COUNT_STD_DEV: f64 = 1.0;

/// A figure of a week, from the most important to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WeeklyMetric {
    /// The share of builds that failed.
    Failed,
    /// The median time of a build.
    Median,
    /// The 95th percentile of build times.
    P95,
    /// The hit rate of the action cache.
    HitRate,
    /// The cost, or the slot time if there are no prices.
    Spending,
    /// The number of builds.
    Builds,
}

/// A figure that changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MetricChange {
    /// The figure that differs between the two weeks.
    pub figure: WeeklyMetric,
    /// True if it is higher than in the week before, false if lower.
    pub rose: bool,
}

/// The inputs of the z-test for one figure.
struct ChangeTest {
    figure: WeeklyMetric,
    change: f64,
    /// The least change that matters.
    min_change: f64,
    /// The figure's variation among builds.
    std_dev: f64,
}

/// The figures that changed significantly, the most important first.
pub(super) fn between(before: &Week, after: &Week) -> Vec<MetricChange> {
    let weeks = [before, after];
    if weeks.iter().any(|week| week.times.builds < MIN_BUILDS) {
        return Vec::new();
    }
    let both = |of: fn(&Week) -> f64| weeks.map(of);
    let builds @ [builds_before, builds_after] = both(|week| week.times.builds as f64);
    // The standard error of a difference, for a value that varies by 1 among builds.
    let unit_error = (1.0 / builds_before + 1.0 / builds_after).sqrt();
    let std_dev = log_std_dev(&before.times).max(log_std_dev(&after.times));
    let log_ratio = |[before, after]: [f64; 2]| (after / before).ln();
    let difference = |[before, after]: [f64; 2]| after - before;
    let failed = both(|week| week.times.failed as f64 / week.times.builds as f64);
    let failed_mean =
        (before.times.failed + after.times.failed) as f64 / (builds_before + builds_after);
    let failed_std_dev = (failed_mean * (1.0 - failed_mean)).sqrt();
    let hit_rates = both(|week| week.hits as f64 / (week.hits + week.misses) as f64);
    let spent = both(|week| week.spending.cost.unwrap_or(week.spending.used.slot_us as f64));
    let figures = [
        ChangeTest {
            figure: WeeklyMetric::Failed,
            change: difference(failed),
            min_change: MIN_RATE_DIFFERENCE,
            std_dev: failed_std_dev,
        },
        ChangeTest {
            figure: WeeklyMetric::Median,
            change: log_ratio(both(|week| week.times.p50_us as f64)),
            min_change: MIN_MEDIAN_LOG_RATIO,
            std_dev: MEDIAN_ERROR_FACTOR * std_dev,
        },
        ChangeTest {
            figure: WeeklyMetric::P95,
            change: log_ratio(both(|week| week.times.p95_us as f64)),
            min_change: MIN_LOG_RATIO,
            std_dev: P95_ERROR_FACTOR * std_dev,
        },
        ChangeTest {
            figure: WeeklyMetric::HitRate,
            change: difference(hit_rates),
            min_change: MIN_RATE_DIFFERENCE,
            std_dev: HIT_RATE_STD_DEV,
        },
        ChangeTest {
            figure: WeeklyMetric::Spending,
            change: log_ratio(spent),
            min_change: MIN_LOG_RATIO,
            std_dev: COUNT_STD_DEV + std_dev / 2.0,
        },
        ChangeTest {
            figure: WeeklyMetric::Builds,
            change: log_ratio(builds),
            min_change: MIN_LOG_RATIO,
            std_dev: COUNT_STD_DEV,
        },
    ];
    let moved = |ChangeTest { figure, change, min_change, std_dev }| {
        let is_significant = change.is_finite()
            && change.abs() >= min_change.max(MIN_Z_SCORE * std_dev * unit_error);
        is_significant.then_some(MetricChange { figure, rose: change > 0.0 })
    };
    figures.into_iter().filter_map(moved).collect()
}

/// The standard deviation of the logarithms of the build times, estimated from their quartiles.
fn log_std_dev(times: &Times) -> f64 {
    (times.p75_us.max(1) as f64 / times.p25_us.max(1) as f64).ln() / IQR_IN_STD_DEVS
}
