//! Finds when builds became slower, whether they still are, and what else changed then, for
//! `/trends` and `/summary`.
//!
//! `fit` reduces the daily build times to a few levels and slopes. `detect` finds the regressions
//! among them, sudden or gradual. `evidence` reads the builds before and after a regression, and
//! `cluster`, `inputs` and `commit` look for causes in those. Causes are correlations, ordered by
//! how specific their evidence is.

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

use crate::builds::BuildSelection;
use crate::period::{Day, Period};
use detect::{ComparedDays, Regression};
use evidence::ComparedBuilds;

/// Indices into the `[before, after]` pairs that describe the two sides of a slowdown.
const BEFORE: usize = 0;
const AFTER: usize = 1;

/// The most slowdowns in a report.
const MAX_CHANGES: usize = 3;
/// The fewest days that are examined. Two weeks show whether a slow day recurs every week.
const MIN_EXAMINED_DAYS: i64 = 14;

/// A step counts as sudden only if it can be dated to within this many days.
const MAX_SUDDEN_DAYS: i64 = 5;

/// Later builds compared with earlier ones. Pairs are `[before, after]`.
#[derive(Debug, Serialize)]
pub struct TimeChange {
    /// The first day after a step, or of a gradual change.
    pub day: Day,
    /// The first and last day on which a step may have happened, as far as the noise lets one tell.
    /// Else `day` twice.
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
    /// What else changed, the most likely cause first. Of the slowdowns that ended, only a report's
    /// first has any.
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

/// The slowdowns from `earliest` on: those that still last, the largest first, then those that
/// ended, the latest first.
pub(crate) fn since(
    db: &Connection,
    selection: &BuildSelection,
    detector: &SlowdownDetector,
    earliest: Day,
) -> Result<Vec<TimeChange>> {
    let mut regressions = detector.regressions();
    regressions.retain(|regression| match regression.shape {
        ChangeShape::Gradual => regression.window[AFTER].end > earliest.0,
        _ => regression.day >= earliest.0,
    });
    let mut changes: Vec<TimeChange> = Vec::new();
    for regression in regressions.iter().take(MAX_CHANGES) {
        let mut change = TimeChange::of(regression, detector.times(&regression.window));
        if regression.ended.is_none() || changes.is_empty() {
            change.causes = causes(
                db,
                regression,
                &ComparedBuilds::gather(db, selection, &regression.window)?,
            )?;
        }
        changes.push(change);
    }
    // The comparison for a gradual change spans the steps, and so finds their causes too. They are
    // listed only for the steps.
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
    selection: &BuildSelection,
    detector: &SlowdownDetector,
    Day(day): Day,
) -> Result<TimeChange> {
    let step = detector
        .regressions()
        .into_iter()
        .find(|regression| regression.shape == ChangeShape::Step && regression.day == day);
    let window: ComparedDays =
        step.as_ref().map_or([day - 7..day, day..day + 1], |step| step.window.clone());
    let evidence = ComparedBuilds::gather(db, selection, &window)?;
    let regression = step.unwrap_or_else(|| {
        let adjusted = statistics::slowdown(evidence.adjusted);
        let size = adjusted.or(statistics::slowdown(evidence.overall)).unwrap_or(0.0);
        let like_for_like = adjusted.is_some() || size == 0.0;
        Regression {
            shape: ChangeShape::Day,
            day,
            possible_days: [day; 2],
            window,
            size,
            like_for_like,
            ended: None,
        }
    });
    let mut change = TimeChange::of(&regression, evidence.wall_us.clone());
    if change.slower {
        change.causes = causes(db, &regression, &evidence)?;
    }
    Ok(change)
}

impl TimeChange {
    fn of(regression: &Regression, wall_us: [Histogram; 2]) -> Self {
        Self {
            day: Day(regression.day),
            possible_days: regression.possible_days.map(Day),
            shape: regression.shape,
            slower: regression.size > 0.0,
            percent: (regression.size.exp_m1() * 100.0).round() as u64,
            like_for_like: regression.like_for_like,
            ended: regression.ended.map(Day),
            days: regression.window.each_ref().map(|days| [Day(days.start), Day(days.end - 1)]),
            builds: wall_us.each_ref().map(Histogram::count),
            p50_us: wall_us.each_ref().map(|times| times.percentile(50)),
            causes: Vec::new(),
        }
    }
}

/// The likely causes of a regression, the most specific first.
fn causes(
    db: &Connection,
    regression: &Regression,
    evidence: &ComparedBuilds,
) -> Result<Vec<Cause>> {
    if !regression.like_for_like {
        return Ok(inputs::workload(evidence).into_iter().collect());
    }
    let mut causes = cluster::causes(db, &regression.window, evidence)?;
    causes.extend(inputs::branch_or_user(evidence));
    // Between the ends of a gradual change, any new flag or commit separates fast from slow builds,
    // so these are blamed only for a sudden change.
    let [first_day, last_day] = regression.possible_days;
    let is_sudden =
        regression.shape != ChangeShape::Gradual && last_day - first_day < MAX_SUDDEN_DAYS;
    if is_sudden {
        let is_explained_by_cluster = causes.iter().any(|cause| {
            cause.kind.is_infrastructure()
                || matches!(cause.kind, CauseKind::Fetching | CauseKind::Uploading)
        });
        causes.extend(inputs::settings(evidence, is_explained_by_cluster));
    }
    if is_sudden && regression.shape == ChangeShape::Step && commit::can_explain(&causes) {
        causes.extend(commit::first_slow(evidence));
    }
    causes.sort_by_key(|cause| cause.kind);
    Ok(causes)
}
