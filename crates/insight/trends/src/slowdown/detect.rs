//! Change-point detection on daily build times: finds sudden and gradual regressions in the curve
//! from `fit`, tests their significance, and says whether each has ended.
//!
//! All times are logarithms of build durations. They are adjusted for the [kind of
//! build](ScannedBuild::kind), so that a change in the mix of builds is told apart from builds that
//! became slower.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bbb_row_index::rollup::{Histogram, Merge};

use super::ChangeShape;
use super::fit::{self, Level};
use super::split::{Sample, StepFit, line_error};
use super::statistics::{KindOffsets, MIN_BUILDS, MIN_SHIFT, Moments, log_time, median};
use super::{AFTER, BEFORE};
use crate::builds::ScannedBuild;

/// The most days with builds on each side of a comparison.
const MAX_SIDE_DAYS: usize = 7;
/// The fewest days before a step, a sudden rise. Fewer could be just a weekend.
const MIN_SIDE_DAYS: usize = 3;
/// The days after a step are extended until they have so many builds.
const ENOUGH_BUILDS: f64 = 200.0;
/// The kinds of builds that one day tells apart. Further ones share the kind 0.
const MAX_KINDS_PER_DAY: usize = 512;
/// The standard errors by which the days after a rise must be slower than those before it.
const MIN_Z_SCORE: f64 = 3.5;
/// A rise is gradual if a slope fits it better than one step, by this much squared error in units
/// of the variance.
const MIN_SLOPE_EVIDENCE: f64 = 4.0;
/// A step is dated exactly only if it fits better than a slope by this much, in the same unit.
const MIN_STEP_EVIDENCE: f64 = 2.0;
/// By how many days on each side the day of any other step is uncertain.
const SLOPE_MARGIN_DAYS: usize = 3;
/// A day with less than this share of the usual builds is quiet.
const QUIET_SHARE: f64 = 0.5;
/// Levels this close are equal, for finding where a gradual rise begins and ends.
const SAME_LEVEL: f64 = 0.0001;

/// The days before and after a change.
pub(super) type ComparedDays = [Range<i64>; 2];

/// A slowdown, before its causes are known. Days are counted from 1970; see `TimeChange` for the
/// fields.
#[derive(Debug)]
pub(super) struct Regression {
    pub(super) shape: ChangeShape,
    pub(super) day: i64,
    pub(super) possible_days: [i64; 2],
    pub(super) window: ComparedDays,
    /// The logarithm of the factor by which builds became slower.
    pub(super) size: f64,
    pub(super) like_for_like: bool,
    pub(super) ended: Option<i64>,
}

/// Collects the times of builds by day and kind.
#[derive(Default)]
pub(crate) struct SlowdownDetector {
    days: BTreeMap<i64, DayTimes>,
}

#[derive(Default)]
struct DayTimes {
    wall_us: Histogram,
    by_kind: HashMap<u64, Moments>,
}

impl SlowdownDetector {
    pub(crate) fn add(&mut self, build: &ScannedBuild<'_>) {
        let day = self.days.entry(build.day).or_default();
        let kind = build.kind();
        let has_space = day.by_kind.len() < MAX_KINDS_PER_DAY || day.by_kind.contains_key(&kind);
        day.by_kind
            .entry(if has_space { kind } else { 0 })
            .or_default()
            .add(log_time(build.wall_us));
        day.wall_us.add(build.wall_us);
    }

    /// Whether there are enough days to find a slowdown.
    pub(crate) fn has_trend(&self) -> bool {
        self.days.len() > MIN_SIDE_DAYS
    }

    /// The slowdowns: first those that still last, the largest first; then those that ended, the
    /// latest first.
    pub(super) fn regressions(&self) -> Vec<Regression> {
        let cells =
            self.days.values().map(|day| day.by_kind.iter().map(|(kind, times)| (*kind, *times)));
        let baseline = KindOffsets::of(cells);
        let adjusted = self.fit_series(|kind| baseline.offset(kind));
        let mut regressions = adjusted.regressions();
        // A rise of all builds together is a change of their mix, unless comparable builds account
        // for it.
        let mut of_mix = self.fit_series(|_| 0.0).regressions();
        of_mix.retain(|mix| {
            let overlaps = |regression: &Regression| {
                regression.window[BEFORE].end <= mix.window[AFTER].end
                    && mix.window[BEFORE].start <= regression.window[AFTER].start
            };
            // The mix of builds also drifts by chance, so it must show twice the least reportable
            // slowdown.
            mix.size >= 2.0 * MIN_SHIFT
                && adjusted.shift(&mix.window) < MIN_SHIFT
                && !regressions.iter().any(overlaps)
        });
        regressions.extend(
            of_mix.into_iter().map(|regression| Regression { like_for_like: false, ..regression }),
        );
        let ended = |regression: &Regression| regression.ended.unwrap_or(i64::MAX);
        regressions.sort_by(|a, b| ended(b).cmp(&ended(a)).then(b.size.total_cmp(&a.size)));
        regressions
    }

    pub(super) fn times(&self, window: &ComparedDays) -> [Histogram; 2] {
        window.clone().map(|days| {
            let mut times = Histogram::default();
            self.days.range(days).for_each(|(_, day)| times.merge(&day.wall_us));
            times
        })
    }

    /// `offset` is what to subtract from the times of a kind.
    fn fit_series(&self, offset: impl Fn(u64) -> f64) -> FittedSeries {
        let sum = |day: &DayTimes| {
            day.by_kind.iter().map(|(kind, times)| times.shifted(-offset(*kind))).sum()
        };
        let days: Vec<_> = self
            .days
            .iter()
            .map(|(number, day)| fit::DailyTimes { number: *number, times: sum(day) })
            .collect();
        FittedSeries { levels: fit::levels(&days), days }
    }
}

/// The days with builds, and the level of each. Positions are indices into both.
struct FittedSeries {
    days: Vec<fit::DailyTimes>,
    levels: Vec<Level>,
}

/// A sudden change up or down, between the level at one position and that at a later one.
#[derive(Clone, Copy)]
struct Jump {
    from: usize,
    to: usize,
}

impl FittedSeries {
    fn regressions(&self) -> Vec<Regression> {
        let jumps = self.jumps();
        let step = |at: usize| {
            let first = at.checked_sub(1).map_or(0, |earlier| jumps[earlier].to);
            let end = jumps.get(at + 1).map_or(self.days.len(), |later| later.from + 1);
            self.step(jumps[at], first..end)
        };
        (0..jumps.len()).filter_map(step).chain(self.gradual(&jumps)).collect()
    }

    /// A change in the middle of a day takes two days, and is one jump.
    fn jumps(&self) -> Vec<Jump> {
        let mut jumps: Vec<Jump> = Vec::new();
        for to in (1..self.levels.len()).filter(|&at| self.levels[at].begins) {
            let jump = Jump { from: to - 1, to };
            match jumps.last_mut() {
                Some(last)
                    if last.to == jump.from && self.height(*last) * self.height(jump) > 0.0 =>
                {
                    last.to = to;
                }
                _ => jumps.push(jump),
            }
        }
        jumps.retain(|jump| self.height(*jump).abs() >= MIN_SHIFT);
        jumps
    }

    /// The slowdown at a jump, if that goes up and is significant. `between` are the positions
    /// between the neighbouring jumps.
    fn step(&self, Jump { from, to }: Jump, between: Range<usize>) -> Option<Regression> {
        let week = (from + 1).saturating_sub(MAX_SIDE_DAYS)..from + 1;
        // The week's median counts too, so that the return from a few fast days is not taken for a
        // slowdown.
        let usual = median(week.clone().map(|at| self.value(at))).max(self.value(from));
        let size = self.value(to) - usual;
        let before = week.start.max(between.start)..week.end;
        let mut after = from + 1..(from + 1 + MIN_SIDE_DAYS).min(between.end);
        while after.end < between.end
            && after.len() < MAX_SIDE_DAYS
            && self.builds(&after) < ENOUGH_BUILDS
        {
            after.end += 1;
        }
        let surrounding = before.start..between.end.min(from + 1 + MAX_SIDE_DAYS);
        let samples = self.samples(surrounding.clone());
        let is_clear = size >= MIN_SHIFT
            && week.len() >= MIN_SIDE_DAYS
            && self.builds(&after) >= MIN_BUILDS
            && StepFit::at(&samples, before.len()).z >= MIN_Z_SCORE;
        let split = StepFit::best(&samples).filter(|_| is_clear)?;
        let mut possible = [
            (surrounding.start + split.plausible.start()).min(from + 1),
            (surrounding.start + split.plausible.end()).max(to),
        ];
        if line_error(&samples) < split.error + MIN_STEP_EVIDENCE {
            possible = self.widened(possible, &surrounding);
        }
        let regression = self.regression(
            ChangeShape::Step,
            from + 1,
            [before, after],
            size,
            self.end(to, usual, size),
        );
        Some(Regression { possible_days: self.days_between(possible), ..regression })
    }

    /// The largest rise that remains when the jumps are taken out.
    fn gradual(&self, jumps: &[Jump]) -> Option<Regression> {
        let mut smooth = vec![0.0];
        for at in 1..self.levels.len() {
            let in_jump = jumps.iter().any(|jump| jump.from < at && at <= jump.to);
            smooth.push(
                smooth[at - 1] + if in_jump { 0.0 } else { self.value(at) - self.value(at - 1) },
            );
        }
        let mut lowest = 0;
        // The largest rise so far: its size, and its first and last position.
        let (mut size, mut first, mut last) = (0.0, 0, 0);
        for (at, &level) in smooth.iter().enumerate() {
            if level <= smooth[lowest] + SAME_LEVEL {
                lowest = at;
            } else if level - smooth[lowest] > size + SAME_LEVEL {
                (size, first, last) = (level - smooth[lowest], lowest, at);
            }
        }
        // Slopes on both sides of a jump down are no rise.
        if size < MIN_SHIFT || self.value(last) - self.value(first) < MIN_SHIFT {
            return None;
        }
        let span = first..last + 1;
        let without_jumps = |at: usize| Sample {
            value: smooth[at] + self.residual(at),
            weight: self.levels[at].weight,
        };
        let split = StepFit::best(&span.clone().map(without_jumps).collect::<Vec<_>>())?;
        let error: f64 =
            span.clone().map(|at| self.levels[at].weight * self.residual(at).powi(2)).sum();
        // The start of a slope is its least certain point, so the usual level is the mean before
        // the best split.
        let usual = self.value(first) + split.levels[BEFORE] - smooth[first];
        let end = self.end(last, usual, self.value(last) - usual);
        if split.z < MIN_Z_SCORE {
            return None;
        }
        if split.error < error + MIN_SLOPE_EVIDENCE {
            return self.uncertain_step(&split, span, end);
        }
        let side = (span.len() / 3).clamp(1, MAX_SIDE_DAYS);
        let sides = [first..first + side, span.end - side..span.end];
        Some(self.regression(ChangeShape::Gradual, first, sides, size, end))
    }

    /// A rise within `span` that one step explains as well as a slope does.
    fn uncertain_step(
        &self,
        split: &StepFit,
        span: Range<usize>,
        end: Option<usize>,
    ) -> Option<Regression> {
        let [first, last] =
            [split.plausible.start(), split.plausible.end()].map(|at| span.start + at);
        let before = span.start.max(first.saturating_sub(MAX_SIDE_DAYS))..first;
        let after = last..span.end.min(last + MAX_SIDE_DAYS);
        let size = split.levels[AFTER] - split.levels[BEFORE];
        let regression =
            self.regression(ChangeShape::Step, span.start + split.at, [before, after], size, end);
        let possible_days = self.days_between(self.widened([first, last], &span));
        (size >= MIN_SHIFT).then_some(Regression { possible_days, ..regression })
    }

    /// The first position after `slow` from which a rise by `size` above `usual` is gone.
    fn end(&self, slow: usize, usual: f64, size: f64) -> Option<usize> {
        let is_fast = |at: &usize| self.value(*at) < usual + (size / 2.0).min(MIN_SHIFT);
        (slow..self.levels.len()).find(is_fast)
    }

    fn regression(
        &self,
        shape: ChangeShape,
        first: usize,
        sides: [Range<usize>; 2],
        size: f64,
        end: Option<usize>,
    ) -> Regression {
        let day = |at: usize| self.days[at].number;
        let window = sides.map(|side| day(side.start)..day(side.end - 1) + 1);
        let possible_days = [day(first); 2];
        let ended = end.map(day);
        Regression {
            shape,
            day: day(first),
            possible_days,
            window,
            size,
            like_for_like: true,
            ended,
        }
    }

    /// The positions of a step that may as well be a slope.
    fn widened(&self, [first, last]: [usize; 2], within: &Range<usize>) -> [usize; 2] {
        let end = within.end.min(self.days.len());
        [
            first.saturating_sub(SLOPE_MARGIN_DAYS).max(within.start + 1).min(first),
            (last + SLOPE_MARGIN_DAYS).min(end - 1).max(last),
        ]
    }

    /// The days on which a step before one of these positions may have happened. The range includes
    /// the quiet days just before, which have too few builds to rule it out.
    fn days_between(&self, [mut first, last]: [usize; 2]) -> [i64; 2] {
        let usual_builds = median(self.days.iter().map(|day| day.times.count));
        while first > 1 && self.days[first - 1].times.count < usual_builds * QUIET_SHARE {
            first -= 1;
        }
        [self.days[first - 1].number + 1, self.days[last].number]
    }

    fn samples(&self, positions: Range<usize>) -> Vec<Sample> {
        self.levels[positions]
            .iter()
            .map(|level| Sample { value: level.observed, weight: level.weight })
            .collect()
    }

    fn residual(&self, at: usize) -> f64 {
        self.levels[at].observed - self.value(at)
    }

    /// How much slower the later builds of `window` are.
    fn shift(&self, window: &ComparedDays) -> f64 {
        let times = |days: &Range<i64>| {
            self.days
                .iter()
                .filter(|day| days.contains(&day.number))
                .map(|day| day.times)
                .sum::<Moments>()
        };
        times(&window[AFTER]).mean() - times(&window[BEFORE]).mean()
    }

    fn value(&self, at: usize) -> f64 {
        self.levels[at].value
    }

    fn height(&self, jump: Jump) -> f64 {
        self.value(jump.to) - self.value(jump.from)
    }

    fn builds(&self, positions: &Range<usize>) -> f64 {
        self.days[positions.clone()].iter().map(|day| day.times.count).sum()
    }
}
