//! Finds the clearest step up in build times.

use std::collections::BTreeMap;
use std::ops::Range;

use super::statistics::{Baseline, Moments, log_time, separation};
use crate::builds::Build;
use crate::period::Day;

/// The days with builds that a day is compared with. A week, so that Mondays are not slowdowns.
const DAYS_BEFORE: usize = 7;
/// Fewer days could be a weekend.
const MIN_DAYS_BEFORE: usize = 3;
const MAX_DAYS_AFTER: usize = 3;
/// The builds of a day that are kept. A day with more is thinned evenly.
const MAX_BUILDS_PER_DAY: usize = 2048;
/// How far the slow days must exceed the slowest day before: ln 1.05.
const MARGIN: f64 = 0.05;

/// The days before and after a change.
pub(crate) type Window = [Range<i64>; 2];

/// Compares one day with the week before it.
pub(crate) fn window_of(Day(day): Day) -> Window {
    [day - DAYS_BEFORE as i64..day, day..day + 1]
}

#[derive(Default)]
pub(crate) struct Detector {
    days: BTreeMap<i64, DaySample>,
}

#[derive(Default)]
struct DaySample {
    seen: usize,
    halvings: u32,
    /// Kind and time.
    builds: Vec<(u64, f64)>,
}

impl Detector {
    pub(crate) fn add(&mut self, build: &Build<'_>) {
        let day = self.days.entry(build.day).or_default();
        if day.seen.trailing_zeros() >= day.halvings {
            if day.builds.len() == MAX_BUILDS_PER_DAY {
                day.builds = day.builds.iter().step_by(2).copied().collect();
                day.halvings += 1;
            }
            day.builds.push((build.kind(), log_time(build.wall_us)));
        }
        day.seen += 1;
    }

    /// The clearest slowdown from `earliest` on: of comparable builds, or else of all builds.
    pub(crate) fn clearest(&self, earliest: Day) -> Option<Window> {
        let baseline = Baseline::of(self.days.values().flat_map(|day| &day.builds).copied());
        let adjusted = self.daily(|kind, time| baseline.adjust(kind, time));
        clearest_step(&adjusted, MIN_DAYS_BEFORE, earliest)
            .or_else(|| clearest_step(&self.daily(|_, time| time), DAYS_BEFORE, earliest))
    }

    fn daily(&self, value: impl Fn(u64, f64) -> f64) -> Vec<(i64, Moments)> {
        let sum = |sample: &DaySample| {
            let mut moments = Moments::default();
            sample.builds.iter().for_each(|&(kind, time)| moments.add(value(kind, time)));
            moments
        };
        self.days.iter().map(|(day, sample)| (*day, sum(sample))).collect()
    }
}

fn clearest_step(days: &[(i64, Moments)], min_before: usize, earliest: Day) -> Option<Window> {
    let sum = |days: &[(i64, Moments)]| {
        days.iter().map(|day| day.1).fold(Moments::default(), Moments::with)
    };
    let mut steps = Vec::new();
    for first in (min_before..days.len()).filter(|&first| days[first].0 >= earliest.0) {
        let (day, times) = days[first];
        let before = &days[first.saturating_sub(DAYS_BEFORE)..first];
        let slowest_before = before.iter().map(|day| day.1.mean()).fold(0.0, f64::max);
        for last in first..days.len().min(first + MAX_DAYS_AFTER) {
            let [fast, slow] = [sum(before), sum(&days[first..=last])];
            let begins_here = times.mean() >= fast.mean().midpoint(slow.mean());
            if begins_here && slow.mean() > slowest_before + MARGIN {
                let window = [before[0].0..day, day..days[last].0 + 1];
                steps.extend(separation([fast, slow]).map(|score| (score, window)));
            }
        }
    }
    steps.into_iter().max_by(|a, b| a.0.total_cmp(&b.0)).map(|step| step.1)
}
