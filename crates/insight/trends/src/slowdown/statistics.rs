//! The statistics with which `slowdown` compares two groups of builds: moments, a t-test, and the
//! adjustment for kinds of builds.
//!
//! Build times are skewed, so all values here are logarithms, and a difference (*shift*) stands for
//! a factor. Pairs are `[before, after]`.

use std::collections::HashMap;
use std::iter::Sum;

/// The least slowdown worth reporting: ln 1.15.
pub(super) const MIN_SHIFT: f64 = 0.14;
/// The least t statistic. It is high because many flags and commits are tested.
const MIN_T: f64 = 4.5;
/// The fewest builds on each side of a comparison.
pub(super) const MIN_BUILDS: f64 = 3.0;
/// Builds of one kind share repository, command, pattern, role and whether they failed. All kinds
/// with fewer builds than this are treated as one.
const MIN_BUILDS_OF_KIND: f64 = 8.0;
/// How often [`KindOffsets::of`] alternates between estimating the effects of kinds and of periods.
const BASELINE_ROUNDS: usize = 6;

pub(super) fn log_time(wall_us: u64) -> f64 {
    (wall_us.max(1000) as f64).ln()
}

/// The count, sum and sum of squares of some values, from which mean and variance follow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moments {
    pub(super) count: f64,
    sum: f64,
    squares: f64,
}

impl Moments {
    pub(super) fn add(&mut self, value: f64) {
        *self = self.with(Self { count: 1.0, sum: value, squares: value * value });
    }

    /// The moments of both sets of values together.
    pub(super) fn with(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            sum: self.sum + other.sum,
            squares: self.squares + other.squares,
        }
    }

    /// The moments of the values that remain if `part` is taken out.
    pub(super) fn without(self, part: Self) -> Self {
        self.with(Self { count: -part.count, sum: -part.sum, squares: -part.squares })
    }

    /// With `offset` added to each value.
    pub(super) fn shifted(self, offset: f64) -> Self {
        let squares = self.squares + offset * (2.0 * self.sum + self.count * offset);
        Self { count: self.count, sum: self.sum + self.count * offset, squares }
    }

    /// The variance within groups that may have different means.
    pub(super) fn pooled_variance(groups: impl IntoIterator<Item = Self>) -> f64 {
        let mut deviations = 0.0;
        let mut freedom = 0.0;
        for group in groups.into_iter().filter(|group| group.count > 0.0) {
            deviations += group.squares - group.sum * group.mean();
            freedom += group.count - 1.0;
        }
        deviations.max(0.0) / f64::max(freedom, 1.0)
    }

    pub(super) fn mean(self) -> f64 {
        self.sum / self.count.max(1.0)
    }

    /// The geometric mean of the times.
    pub(super) fn typical_us(self) -> u64 {
        self.mean().exp() as u64
    }
}

impl Sum for Moments {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Self::with)
    }
}

/// The median. Of an even number of values it is the upper one, and of none it is 0.
pub(super) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// The difference of the means: the logarithm of the factor by which builds became slower.
pub(super) fn shift([before, after]: [Moments; 2]) -> f64 {
    after.mean() - before.mean()
}

/// The standard error of [`shift`], if both sides have enough builds.
pub(super) fn shift_error(sides @ [before, after]: [Moments; 2]) -> Option<f64> {
    let error = (Moments::pooled_variance(sides) * (1.0 / before.count + 1.0 / after.count)).sqrt();
    (before.count.min(after.count) >= MIN_BUILDS).then_some(error)
}

/// The [`shift`], if it is a slowdown worth reporting and significant by Student's t-test.
pub(super) fn slowdown(sides: [Moments; 2]) -> Option<f64> {
    let least = MIN_SHIFT.max(MIN_T * shift_error(sides)?);
    Some(shift(sides)).filter(|shift| *shift >= least)
}

/// The sum of squares that the split explains, if it is a [`slowdown`].
pub(super) fn separation(sides @ [fast, slow]: [Moments; 2]) -> Option<f64> {
    slowdown(sides).map(|shift| shift * shift * fast.count * slow.count / (fast.count + slow.count))
}

/// The differences between kinds of builds, so that a change of their mix is no slowdown.
pub(super) struct KindOffsets {
    /// The position in `offsets`. Rare kinds share position 0.
    positions: HashMap<u64, usize>,
    offsets: Vec<f64>,
}

impl KindOffsets {
    /// Learns from the times by kind of several periods.
    ///
    /// Kinds are compared within a period, so that a kind that is frequent on slow days does not
    /// look slow.
    pub(super) fn of(periods: impl Iterator<Item = impl Iterator<Item = (u64, Moments)>>) -> Self {
        let periods: Vec<Vec<_>> = periods.map(Iterator::collect).collect();
        let mut counts: HashMap<u64, f64> = HashMap::new();
        periods
            .iter()
            .flatten()
            .for_each(|(kind, times)| *counts.entry(*kind).or_default() += times.count);
        let frequent = counts
            .into_iter()
            .filter(|&(_, count)| count >= MIN_BUILDS_OF_KIND)
            .map(|(kind, _)| kind);
        let positions: HashMap<_, _> = frequent.zip(1..).collect();
        let position =
            |(kind, times): &(u64, Moments)| (positions.get(kind).copied().unwrap_or(0), *times);
        let periods: Vec<Vec<_>> =
            periods.iter().map(|cells| cells.iter().map(position).collect()).collect();
        let all: Moments = periods.iter().flatten().map(|&(_, times)| times).sum();
        let mut levels = vec![all.mean(); periods.len()];
        let mut offsets = Vec::new();
        for _ in 0..BASELINE_ROUNDS {
            let mut kinds = vec![Moments::default(); positions.len() + 1];
            for (cells, level) in periods.iter().zip(&levels) {
                cells
                    .iter()
                    .for_each(|&(at, times)| kinds[at] = kinds[at].with(times.shifted(-level)));
            }
            offsets = kinds.into_iter().map(Moments::mean).collect();
            for (cells, level) in periods.iter().zip(&mut levels) {
                *level = cells
                    .iter()
                    .map(|&(at, times)| times.shifted(-offsets[at]))
                    .sum::<Moments>()
                    .mean();
            }
        }
        Self { positions, offsets }
    }

    /// How much slower than the average kind this one is.
    pub(super) fn offset(&self, kind: u64) -> f64 {
        self.offsets[self.positions.get(&kind).copied().unwrap_or(0)]
    }
}
