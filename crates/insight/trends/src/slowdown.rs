//! Finds when builds became slower, whether they still are, and what else changed then, for `/trends` and
//! `/summary`.
//!
//! `fit` reduces the daily build times to a few levels and slopes. `detect` finds the *rises* among them: sudden
//! *steps* and gradual changes. `evidence` reads the builds before and after a rise, and `cluster`, `inputs` and
//! `commit` look for causes in those. Causes are correlations, ordered by how specific their evidence is.

mod cause;
mod cluster;
mod commit;
mod detect;
mod evidence;
mod fit;
mod inputs;
mod split;
mod statistics;
mod workers;

use std::ops::Range;

use bbb_row_index::rollup::Histogram;
use rusqlite::{Connection, Result};
use serde::Serialize;

pub use cause::{Cause, CauseKind, Unit};
pub(crate) use detect::SlowdownDetector;
pub(crate) use workers::slow_workers;

use crate::builds::Selection;
use crate::period::{Day, Period};
use detect::{ComparedDays, Rise};
use evidence::ComparedBuilds;

/// The most slowdowns in a report.
const MAX_CHANGES: usize = 3;
/// Two weeks show whether a slow day recurs every week.
const MIN_EXAMINED_DAYS: i64 = 14;

/// A step whose day is less certain may be a gradual change.
const MAX_SUDDEN_DAYS: i64 = 5;

/// Later builds compared with earlier ones. Pairs are `[before, after]`.
#[derive(Debug, Serialize)]
pub struct TimeChange {
    /// The first day after a step, or of a gradual change.
    pub day: Day,
    /// The first and last day on which a step may have happened, as far as the noise lets one tell. Else `day` twice.
    pub possible_days: [Day; 2],
    /// How the times changed.
    pub shape: ChangeShape,
    /// Whether builds became significantly slower.
    pub slower: bool,
    /// By how much a typical build became slower; 0 unless `slower`.
    pub percent: u64,
    /// Whether builds of the same kind became slower. Otherwise the mix of builds changed.
    pub like_for_like: bool,
    /// The first day on which builds were fast again.
    pub ended: Option<Day>,
    /// The first and last day of the builds compared.
    pub days: [[Day; 2]; 2],
    /// The number of builds compared.
    pub builds: [u64; 2],
    /// Their median wall time.
    pub p50_us: [u64; 2],
    /// What else changed, the most likely cause first. Of the slowdowns that ended, only a report's first has any.
    pub causes: Vec<Cause>,
}

/// How build times changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeShape {
    /// From one day to the next.
    Step,
    /// Over many days, or on days that the noise hides.
    Gradual,
    /// No step begins on the day that was asked for. It is compared with the week before it.
    Day,
}

/// The days whose builds a [`SlowdownDetector`] needs to judge `period`.
pub(crate) fn days_to_examine(period: Period) -> Range<i64> {
    let days = period.range();
    days.start.min(days.end - MIN_EXAMINED_DAYS)..days.end
}

/// The slowdowns from `earliest` on: those that last by size, then those that ended, the latest first.
pub(crate) fn since(
    db: &Connection,
    selection: &Selection,
    detector: &SlowdownDetector,
    earliest: Day,
) -> Result<Vec<TimeChange>> {
    let mut rises = detector.rises();
    rises.retain(|rise| match rise.shape {
        ChangeShape::Gradual => rise.window[1].end > earliest.0,
        _ => rise.day >= earliest.0,
    });
    let mut changes: Vec<TimeChange> = Vec::new();
    for rise in rises.iter().take(MAX_CHANGES) {
        let mut change = TimeChange::of(rise, detector.times(&rise.window));
        if rise.ended.is_none() || changes.is_empty() {
            change.causes =
                causes(db, rise, &ComparedBuilds::gather(db, selection, &rise.window)?)?;
        }
        changes.push(change);
    }
    // The comparison for a gradual change spans the steps, and so finds their causes too.
    let steps = changes.iter().filter(|change| change.shape == ChangeShape::Step);
    let taken: Vec<_> =
        steps.flat_map(|step| &step.causes).map(|it| (it.kind, it.name.clone())).collect();
    for change in changes.iter_mut().filter(|change| change.shape == ChangeShape::Gradual) {
        change.causes.retain(|cause| !taken.contains(&(cause.kind, cause.name.clone())));
    }
    Ok(changes)
}

/// The step that begins on `day`, or else that day beside the week before it.
pub(crate) fn on_day(
    db: &Connection,
    selection: &Selection,
    detector: &SlowdownDetector,
    Day(day): Day,
) -> Result<TimeChange> {
    let step = detector
        .rises()
        .into_iter()
        .find(|rise| rise.shape == ChangeShape::Step && rise.day == day);
    let window: ComparedDays =
        step.as_ref().map_or([day - 7..day, day..day + 1], |step| step.window.clone());
    let evidence = ComparedBuilds::gather(db, selection, &window)?;
    let rise = step.unwrap_or_else(|| {
        let adjusted = statistics::slowdown(evidence.adjusted);
        let size = adjusted.or(statistics::slowdown(evidence.overall)).unwrap_or(0.0);
        let like_for_like = adjusted.is_some() || size == 0.0;
        Rise {
            shape: ChangeShape::Day,
            day,
            possible_days: [day; 2],
            window,
            size,
            like_for_like,
            ended: None,
        }
    });
    let mut change = TimeChange::of(&rise, evidence.wall_us.clone());
    if change.slower {
        change.causes = causes(db, &rise, &evidence)?;
    }
    Ok(change)
}

impl TimeChange {
    fn of(rise: &Rise, wall_us: [Histogram; 2]) -> Self {
        Self {
            day: Day(rise.day),
            possible_days: rise.possible_days.map(Day),
            shape: rise.shape,
            slower: rise.size > 0.0,
            percent: (rise.size.exp_m1() * 100.0).round() as u64,
            like_for_like: rise.like_for_like,
            ended: rise.ended.map(Day),
            days: rise.window.each_ref().map(|days| [Day(days.start), Day(days.end - 1)]),
            builds: wall_us.each_ref().map(Histogram::count),
            p50_us: wall_us.each_ref().map(|times| times.percentile(50)),
            causes: Vec::new(),
        }
    }
}

/// The likely causes of a rise, the most specific first.
fn causes(db: &Connection, rise: &Rise, evidence: &ComparedBuilds) -> Result<Vec<Cause>> {
    if !rise.like_for_like {
        return Ok(inputs::workload(evidence).into_iter().collect());
    }
    let mut causes = cluster::causes(db, &rise.window, evidence)?;
    causes.extend(inputs::branch_or_user(evidence));
    // Between the ends of a gradual change, any new flag or commit separates fast from slow builds.
    let is_sudden = rise.shape != ChangeShape::Gradual
        && rise.possible_days[1] - rise.possible_days[0] < MAX_SUDDEN_DAYS;
    if is_sudden {
        let is_explained = causes.iter().any(|cause| {
            cause.kind.is_infrastructure()
                || matches!(cause.kind, CauseKind::Fetching | CauseKind::Uploading)
        });
        causes.extend(inputs::settings(evidence, is_explained));
    }
    if is_sudden && rise.shape == ChangeShape::Step && commit::can_explain(&causes) {
        causes.extend(commit::first_slow(evidence));
    }
    causes.sort_by_key(|cause| cause.kind);
    Ok(causes)
}
