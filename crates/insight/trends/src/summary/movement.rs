//! For the weekly summary: decides which figures differ between two weeks by enough to matter, and by more than
//! chance.

use serde::Serialize;

use super::Week;
use crate::times::Times;

/// The standard errors by which a figure must move.
const MIN_Z: f64 = 3.5;
/// The least change of a median: ln 1.1.
const MIN_MEDIAN_SHIFT: f64 = 0.095;
/// The least change of a sum or of the 95th percentile: ln 1.25.
const MIN_SHIFT: f64 = 0.22;
/// The least change of a share.
const MIN_SHARE_SHIFT: f64 = 0.03;
/// Fewer builds say little about a week.
const MIN_BUILDS: u64 = 10;

/// A figure of a week, from the most important to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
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
pub struct Movement {
    /// The figure that differs between the two weeks.
    pub figure: Figure,
    /// True if it is higher than in the week before, false if lower.
    pub rose: bool,
}

/// The figures that changed significantly, the most important first.
pub(super) fn between(before: &Week, after: &Week) -> Vec<Movement> {
    let weeks = [before, after];
    if weeks.iter().any(|week| week.times.builds < MIN_BUILDS) {
        return Vec::new();
    }
    let both = |of: fn(&Week) -> f64| weeks.map(of);
    let builds = both(|week| week.times.builds as f64);
    // The standard error of a difference, for a value that varies by 1 among builds.
    let error = (1.0 / builds[0] + 1.0 / builds[1]).sqrt();
    let spread = log_spread(&before.times).max(log_spread(&after.times));
    let log_shift = |[before, after]: [f64; 2]| (after / before).ln();
    let shift = |[before, after]: [f64; 2]| after - before;
    let failed = both(|week| week.times.failed as f64 / week.times.builds as f64);
    let failed_mean = (before.times.failed + after.times.failed) as f64 / (builds[0] + builds[1]);
    let failed_spread = (failed_mean * (1.0 - failed_mean)).sqrt();
    let hit_rates = both(|week| week.hits as f64 / (week.hits + week.misses) as f64);
    let spent = both(|week| week.spending.cost.unwrap_or(week.spending.used.slot_us as f64));
    // The figure, its change, the least change that matters, and its variation among builds.
    // For normal values, a median has 1.25 times the standard error of a mean, and a 95th percentile 2.1 times.
    let figures = [
        (Figure::Failed, shift(failed), MIN_SHARE_SHIFT, failed_spread),
        (
            Figure::Median,
            log_shift(both(|week| week.times.p50_us as f64)),
            MIN_MEDIAN_SHIFT,
            1.25 * spread,
        ),
        (Figure::P95, log_shift(both(|week| week.times.p95_us as f64)), MIN_SHIFT, 2.1 * spread),
        (Figure::HitRate, shift(hit_rates), MIN_SHARE_SHIFT, 0.25),
        (Figure::Spending, log_shift(spent), MIN_SHIFT, 1.0 + spread / 2.0),
        (Figure::Builds, log_shift(builds), MIN_SHIFT, 1.0),
    ];
    let moved = |(figure, change, least, spread): (Figure, f64, f64, f64)| {
        let is_clear = change.is_finite() && change.abs() >= least.max(MIN_Z * spread * error);
        is_clear.then_some(Movement { figure, rose: change > 0.0 })
    };
    figures.into_iter().filter_map(moved).collect()
}

/// The standard deviation of the logarithms of the times, from their quartiles. Those of a normal distribution are
/// 1.35 standard deviations apart.
fn log_spread(times: &Times) -> f64 {
    (times.p75_us.max(1) as f64 / times.p25_us.max(1) as f64).ln() / 1.35
}
