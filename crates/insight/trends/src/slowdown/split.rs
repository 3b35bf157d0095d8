//! Fits a single step function to a series of daily values by weighted least squares, and says how
//! certain the step's day and height are. `detect` confirms and dates slowdowns with it.

use std::ops::RangeInclusive;

use super::{AFTER, BEFORE};

/// A step on another day is plausible if its error is at most so many variances larger.
const PLAUSIBLE_ERROR: f64 = 7.0;

pub(super) struct Sample {
    pub(super) value: f64,
    /// The inverse of the variance of `value`.
    pub(super) weight: f64,
}

/// A division of samples into an earlier and a later level.
pub(super) struct StepFit {
    /// The position of the first later sample.
    pub(super) at: usize,
    /// The positions that fit about as well.
    pub(super) plausible: RangeInclusive<usize>,
    /// The weighted means of the earlier and of the later samples.
    pub(super) levels: [f64; 2],
    /// The weighted squared error.
    pub(super) error: f64,
    /// The rise in standard errors.
    pub(super) z: f64,
}

impl StepFit {
    /// `None` for fewer than two samples.
    pub(super) fn best(samples: &[Sample]) -> Option<Self> {
        let all: Vec<_> = (1..samples.len()).map(|at| Self::at(samples, at)).collect();
        let least = all.iter().map(|split| split.error).min_by(f64::total_cmp)?;
        let mut close_to_best =
            all.iter().filter(|it| it.error <= least + PLAUSIBLE_ERROR).map(|it| it.at);
        let first = close_to_best.next()?;
        let plausible = first..=close_to_best.next_back().unwrap_or(first);
        all.into_iter().find(|split| split.error <= least).map(|best| Self { plausible, ..best })
    }

    pub(super) fn at(samples: &[Sample], at: usize) -> Self {
        let sides = <[_; 2]>::from(samples.split_at(at));
        let weights = sides.map(|side| side.iter().map(|sample| sample.weight).sum::<f64>());
        let mean = |side: usize| {
            sides[side].iter().map(|it| it.value * it.weight).sum::<f64>() / weights[side]
        };
        let levels = [mean(BEFORE), mean(AFTER)];
        let error = |side: usize| {
            sides[side].iter().map(|it| it.weight * (it.value - levels[side]).powi(2)).sum::<f64>()
        };
        let z = (levels[AFTER] - levels[BEFORE])
            / (1.0 / weights[BEFORE] + 1.0 / weights[AFTER]).sqrt();
        Self { at, plausible: at..=at, levels, error: error(BEFORE) + error(AFTER), z }
    }
}

/// The weighted squared error of the best straight line through samples at equal distances.
pub(super) fn line_error(samples: &[Sample]) -> f64 {
    let sum = |of: &dyn Fn(f64, f64) -> f64| -> f64 {
        samples
            .iter()
            .zip(0_u32..)
            .map(|(&Sample { value: y, weight }, x)| weight * of(x.into(), y))
            .sum()
    };
    let [mean_x, mean_y] = [sum(&|x, _| x), sum(&|_, y| y)].map(|total| total / sum(&|_, _| 1.0));
    let slope = sum(&|x, y| (x - mean_x) * (y - mean_y)) / sum(&|x, _| (x - mean_x).powi(2));
    sum(&|x, y| (y - mean_y - slope * (x - mean_x)).powi(2))
}
