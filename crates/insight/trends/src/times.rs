//! The report behind `/trends`: how long builds take, what they wait for, and when they became
//! slower.

use bbb_row_index::rollup::Histogram;
use bbb_rows::BuildStatus;
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::builds::{self, BuildSelection, Dimension, ScanPurpose, ScannedBuild, WallTimeSplit};
use crate::period::{Day, Period};
use crate::ranking::{BoundedGroups, MAX_ROWS, TopN};
use crate::slowdown::{self, SlowdownDetector, TimeChange};

/// Build times over a period.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The days covered.
    pub period: Period,
    /// All selected builds.
    pub total: Times,
    /// By day or week.
    pub series: Vec<StepTimes>,
    /// What `groups` are grouped by.
    pub by: Dimension,
    /// The groups whose builds took the most time in all.
    pub groups: Vec<GroupTimes>,
    /// What changed on the day that was asked for, or else the first slowdown: the largest that
    /// lasts, or the latest.
    pub change: Option<TimeChange>,
    /// Further slowdowns, those that last first.
    pub other_changes: Vec<TimeChange>,
    /// Whether there are enough days with builds to find a slowdown.
    pub has_trend: bool,
}

/// The wall times of some finished builds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Times {
    /// The number of builds.
    pub builds: u64,
    /// How many of them failed.
    pub failed: u64,
    /// The sum of the builds' wall times.
    pub total_us: u64,
    /// The 25th percentile.
    pub p25_us: u64,
    /// The median wall time. Like the other percentiles, it comes from a histogram.
    pub p50_us: u64,
    /// The 75th percentile.
    pub p75_us: u64,
    /// The 95th percentile.
    pub p95_us: u64,
    /// The mean wall time, split by what the user waited for.
    pub mean: WallTimeSplit,
}

/// The builds of a day or week.
#[derive(Debug, Serialize)]
pub struct StepTimes {
    /// The day, or the first day of the week.
    pub day: Day,
    /// The wall times of the builds that ended on that day or in that week.
    #[serde(flatten)]
    pub times: Times,
}

/// The builds of one value of a [`Dimension`].
#[derive(Debug, Serialize)]
pub struct GroupTimes {
    /// Empty if the client did not send it.
    pub name: String,
    /// The wall times of the group's builds.
    #[serde(flatten)]
    pub times: Times,
}

/// The times of the selected builds, and what changed on `day` if one is given.
pub fn report(
    db: &Connection,
    period: Period,
    selection: &BuildSelection,
    by: Dimension,
    day: Option<Day>,
) -> Result<Report> {
    let mut total = TimeSums::default();
    let mut steps: Vec<_> =
        period.steps().iter().map(|days| (Day(days.start), TimeSums::default())).collect();
    let mut groups = BoundedGroups::<TimeSums>::default();
    let mut detector = SlowdownDetector::default();
    builds::scan(db, slowdown::days_to_examine(period), ScanPurpose::Times, |build| {
        if selection.includes(build) {
            detector.add(build);
            if build.day >= period.from.0 {
                total.add(build);
                let (_, step) = &mut steps[period.step_of(build.day)];
                step.add(build);
                groups.update(build.get(by), |group| group.add(build));
            }
        }
    })?;
    let mut top = TopN::new(MAX_ROWS);
    for (name, sums) in groups.iter() {
        let score = (sums.wall_us.sum(), sums.wall_us.count());
        top.offer(score, name, || GroupTimes { name: name.to_owned(), times: sums.times() });
    }
    let mut changes = match day {
        Some(day) => vec![slowdown::on_day(db, selection, &detector, day)?],
        None => slowdown::since(db, selection, &detector, period.from)?,
    }
    .into_iter();
    Ok(Report {
        period,
        total: total.times(),
        series: steps
            .iter()
            .map(|(day, sums)| StepTimes { day: *day, times: sums.times() })
            .collect(),
        by,
        groups: top.into_vec(),
        change: changes.next(),
        other_changes: changes.collect(),
        has_trend: detector.has_trend(),
    })
}

/// Accumulates builds into [`Times`].
#[derive(Default)]
pub(crate) struct TimeSums {
    wall_us: Histogram,
    failed: u64,
    waits: WallTimeSplit,
}

impl TimeSums {
    pub(crate) fn add(&mut self, build: &ScannedBuild<'_>) {
        self.wall_us.add(build.wall_us);
        self.failed += u64::from(build.status == BuildStatus::Failed);
        self.waits.add(build.waits());
    }

    pub(crate) fn times(&self) -> Times {
        let builds = self.wall_us.count();
        let [p25_us, p50_us, p75_us, p95_us] =
            [25, 50, 75, 95].map(|it| self.wall_us.percentile(it));
        let mean = self.waits.per(builds);
        Times {
            builds,
            failed: self.failed,
            total_us: self.wall_us.sum(),
            p25_us,
            p50_us,
            p75_us,
            p95_us,
            mean,
        }
    }
}
