//! Compares build times. They are skewed, so all values here are logarithms.

use std::collections::HashMap;

/// The least slowdown worth reporting: ln 1.15.
const MIN_SHIFT: f64 = 0.14;
/// The least t statistic. It is high because every day of a year is tested.
const MIN_T: f64 = 4.5;
/// The fewest builds on each side of a comparison.
const MIN_BUILDS: f64 = 3.0;
/// Rarer kinds of builds are compared with each other.
const MIN_BUILDS_OF_KIND: f64 = 8.0;

pub(super) fn log_time(wall_us: u64) -> f64 {
    (wall_us.max(1000) as f64).ln()
}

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

    pub(super) fn with(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            sum: self.sum + other.sum,
            squares: self.squares + other.squares,
        }
    }

    pub(super) fn without(self, part: Self) -> Self {
        self.with(Self { count: -part.count, sum: -part.sum, squares: -part.squares })
    }

    pub(super) fn mean(self) -> f64 {
        self.sum / self.count.max(1.0)
    }

    /// The geometric mean of the times.
    pub(super) fn typical_us(self) -> u64 {
        self.mean().exp() as u64
    }

    fn squared_deviations(self) -> f64 {
        self.squares - self.sum * self.mean()
    }
}

/// The sum of squares that the split explains, if `slow` is significantly slower by Student's t-test.
pub(super) fn separation([fast, slow]: [Moments; 2]) -> Option<f64> {
    let shift = slow.mean() - fast.mean();
    if fast.count.min(slow.count) < MIN_BUILDS || shift < MIN_SHIFT {
        return None;
    }
    let count = fast.count + slow.count;
    let explained = shift * shift * fast.count * slow.count / count;
    let variance = (fast.squared_deviations() + slow.squared_deviations()) / (count - 2.0);
    (explained >= MIN_T * MIN_T * variance).then_some(explained)
}

/// Removes the differences between kinds of builds, so that a change of their mix is no slowdown.
#[derive(Default)]
pub(super) struct Baseline {
    kinds: HashMap<u64, Moments>,
    rare: Moments,
    all: Moments,
}

impl Baseline {
    /// Learns from the kind and the time of each build.
    pub(super) fn of(builds: impl Iterator<Item = (u64, f64)>) -> Self {
        let mut baseline = Self::default();
        for (kind, time) in builds {
            baseline.kinds.entry(kind).or_default().add(time);
            baseline.all.add(time);
        }
        let rare = baseline.kinds.extract_if(|_, times| times.count < MIN_BUILDS_OF_KIND);
        baseline.rare = rare.map(|(_, times)| times).fold(Moments::default(), Moments::with);
        baseline
    }

    /// The time as if the build were of an average kind.
    pub(super) fn adjust(&self, kind: u64, time: f64) -> f64 {
        time - self.kinds.get(&kind).unwrap_or(&self.rare).mean() + self.all.mean()
    }
}
