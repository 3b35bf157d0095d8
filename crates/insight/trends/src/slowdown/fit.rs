//! Reduces daily build times to a few constant or linear pieces, without noise and the weekly
//! seasonality. `detect` looks for slowdowns in the result. All times are logarithms of build
//! durations.
//!
//! The method is optimal partitioning: the pieces minimise the weighted squared error plus a
//! penalty for each.

use std::ops::Range;

use super::statistics::{Moments, median};

/// By how much a further piece must reduce the squared error, in variances. It is high because
/// every day is a candidate.
const PIECE_PENALTY: f64 = 16.0;
/// The same for giving a piece a slope.
const SLOPE_PENALTY: f64 = 7.0;
/// Fewer days cannot tell a slope from a step.
const MIN_SLOPE_DAYS: usize = 6;
/// The least standard deviation between days, however many builds they have.
const MIN_DAILY_NOISE: f64 = 0.025;
/// A smaller difference between a weekday and the others is left in the noise.
const MIN_WEEKDAY_EFFECT: f64 = 0.06;
/// A difference between neighbouring days counts as noise up to this multiple of the median
/// difference.
const MAX_NOISE_IN_MEDIANS: f64 = 4.5;

/// The build times of one day.
pub(super) struct DailyTimes {
    /// Days since 1970.
    pub(super) number: i64,
    pub(super) times: Moments,
}

/// The fitted logarithm of the build time on one day.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    pub(super) value: f64,
    /// Whether the day is the first of a piece.
    pub(super) begins: bool,
    /// The measured value, without the weekly seasonality.
    pub(super) observed: f64,
    /// The inverse of the variance of `observed`.
    pub(super) weight: f64,
}

/// A level for each of `days`, which are in order and have builds.
pub(super) fn levels(days: &[DailyTimes]) -> Vec<Level> {
    let means: Vec<_> = days.iter().map(|day| day.times.mean()).collect();
    let rough = |at| median(means[around(at, days.len())].iter().copied());
    let rough: Vec<_> = (0..days.len()).map(rough).collect();
    // A step distorts the rough level around it, so the seasonality is estimated again from the
    // first fit.
    let first: Vec<_> = partition(&points(days, &rough)).iter().map(|level| level.value).collect();
    partition(&points(days, &first))
}

/// The positions of a week with `at` in its middle, among `count` days.
fn around(at: usize, count: usize) -> Range<usize> {
    at.saturating_sub(3)..count.min(at + 4)
}

struct DailyMean {
    day: i64,
    value: f64,
    /// The inverse of the variance of `value`.
    weight: f64,
}

/// The daily means without the weekly seasonality that they have around `usual`.
fn points(days: &[DailyTimes], usual: &[f64]) -> Vec<DailyMean> {
    let weekly_effects = weekday_effects(days, usual);
    let values: Vec<_> =
        days.iter().map(|day| day.times.mean() - weekly_effects[weekday(day.number)]).collect();
    // A fault that slows only some builds also spreads their times, so the variance is that of the
    // days around.
    let within = |at: usize| {
        Moments::pooled_variance(days[around(at, days.len())].iter().map(|day| day.times))
    };
    let sampling: Vec<_> = (0..days.len()).map(|at| within(at) / days[at].times.count).collect();
    let between = variance_between_days(&values, &sampling);
    let point = |at: usize| DailyMean {
        day: days[at].number,
        value: values[at],
        weight: 1.0 / (sampling[at] + between),
    };
    (0..days.len()).map(point).collect()
}

/// For each weekday, the median distance from `usual`. A day that was slow only once has none.
fn weekday_effects(days: &[DailyTimes], usual: &[f64]) -> [f64; 7] {
    std::array::from_fn(|wanted| {
        let same = days.iter().zip(usual).filter(|(day, _)| weekday(day.number) == wanted);
        let mut distances: Vec<_> = same.map(|(day, usual)| day.times.mean() - usual).collect();
        if distances.len() < 2 {
            return 0.0;
        }
        if distances.len() % 2 == 0 {
            // Of the two middle values, this selects the one nearer to zero.
            distances.push(0.0);
        }
        Some(median(distances)).filter(|effect| effect.abs() >= MIN_WEEKDAY_EFFECT).unwrap_or(0.0)
    })
}

fn weekday(day: i64) -> usize {
    day.rem_euclid(7) as usize
}

/// How much neighbouring days differ beyond what their few builds explain. Steps are left out as
/// outliers. `sampling` is the variance of each value that its number of builds explains.
fn variance_between_days(values: &[f64], sampling: &[f64]) -> f64 {
    let pairs = || {
        (1..values.len())
            .map(|at| ((values[at] - values[at - 1]).abs(), sampling[at] + sampling[at - 1]))
    };
    let limit = MAX_NOISE_IN_MEDIANS * median(pairs().map(|(difference, _)| difference));
    let mut excess = 0.0;
    let mut weights = f64::MIN_POSITIVE;
    for (difference, sampled) in pairs().filter(|&(difference, _)| difference <= limit) {
        let weight = 1.0 / (sampled + limit * limit / 10.0 + MIN_DAILY_NOISE.powi(2));
        excess += weight * (difference * difference - sampled);
        weights += weight;
    }
    // A difference has the variance of two days.
    (excess / weights / 2.0).max(MIN_DAILY_NOISE.powi(2))
}

/// The cheapest partition of some leading points, and its last piece.
#[derive(Default)]
struct Partition {
    cost: f64,
    piece: Range<usize>,
    line: Line,
}

fn partition(points: &[DailyMean]) -> Vec<Level> {
    // Indexed by the number of leading points.
    let mut best = vec![Partition::default()];
    for end in 1..=points.len() {
        let mut sums = RegressionSums::default();
        let mut least = Partition { cost: f64::INFINITY, piece: 0..end, line: Line::default() };
        for start in (0..end).rev() {
            sums.add(points[start].day - points[end - 1].day, &points[start]);
            let (line, cost) = sums.best_line(end - start >= MIN_SLOPE_DAYS);
            let cost = best[start].cost + PIECE_PENALTY + cost;
            if cost < least.cost {
                least = Partition { cost, piece: start..end, line };
            }
        }
        best.push(least);
    }
    let mut levels = Vec::new();
    let mut end = points.len();
    while end > 0 {
        let Partition { piece, line, .. } = &best[end];
        let value =
            |at: usize| line.last + line.slope * (points[at].day - points[end - 1].day) as f64;
        levels.extend(piece.clone().rev().map(|at| Level {
            value: value(at),
            begins: at == piece.start,
            observed: points[at].value,
            weight: points[at].weight,
        }));
        end = piece.start;
    }
    levels.reverse();
    levels
}

#[derive(Clone, Copy, Default)]
struct Line {
    /// The value on the last day of its piece.
    last: f64,
    /// Per day.
    slope: f64,
}

/// The weighted sums of a least-squares fit of values `y` to days `x`.
#[derive(Default)]
struct RegressionSums {
    weight: f64,
    x: f64,
    y: f64,
    xx: f64,
    xy: f64,
    yy: f64,
}

impl RegressionSums {
    fn add(&mut self, day: i64, &DailyMean { value: y, weight, .. }: &DailyMean) {
        let x = day as f64;
        self.weight += weight;
        self.x += weight * x;
        self.y += weight * y;
        self.xx += weight * x * x;
        self.xy += weight * x * y;
        self.yy += weight * y * y;
    }

    /// The constant or the sloped line, whichever costs less, and that cost.
    fn best_line(&self, may_slope: bool) -> (Line, f64) {
        let [mean_x, mean_y] = [self.x / self.weight, self.y / self.weight];
        let error = self.yy - self.y * mean_y;
        let covariance = self.xy - self.x * mean_y;
        let slope = if may_slope { covariance / (self.xx - self.x * mean_x) } else { 0.0 };
        if slope * covariance > SLOPE_PENALTY {
            (
                Line { last: mean_y - slope * mean_x, slope },
                error - slope * covariance + SLOPE_PENALTY,
            )
        } else {
            (Line { last: mean_y, slope: 0.0 }, error)
        }
    }
}
