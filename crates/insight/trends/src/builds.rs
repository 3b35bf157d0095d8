//! Scans the builds of some days in the row index, each with its usage of the cluster. The reports
//! on build times and costs are sums over this scan.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use bbb_row_index::rollup::{BUILDS, BuildUsage, Merge};
use bbb_rows::BuildStatus;
use hashbrown::HashMap;
use rusqlite::{Connection, Result};
use serde::Serialize;

use crate::arithmetic::scaled;
use crate::period::DAY_US;

/// The longest time that one build counts for. Clients report these times, and a wrong one must not
/// distort the sums.
pub(crate) const MAX_WALL_US: i64 = 7 * DAY_US;

/// A property by which builds are selected and grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Dimension {
    /// The command, such as `test`.
    Command,
    /// The branch of the sources, as the client reported it.
    Branch,
    /// The repository's URL, as the client reported it.
    Repo,
    /// The name of the user who ran the build, or else its verified identity.
    User,
    /// `ci` or `local`.
    Role,
    /// The target patterns of the command, such as `//...`.
    Pattern,
}

/// The builds that have all of these values, ignoring ASCII case.
#[derive(Clone, Debug, Default)]
pub struct BuildSelection(pub Vec<(Dimension, String)>);

impl BuildSelection {
    /// Whether the build is selected, and ran to its end so that its time means something.
    pub(crate) fn includes(&self, build: &ScannedBuild<'_>) -> bool {
        matches!(build.status, BuildStatus::Passed | BuildStatus::Failed | BuildStatus::Unknown)
            && self.0.iter().all(|(by, wanted)| build.get(*by).eq_ignore_ascii_case(wanted))
    }
}

/// Wall time, split by what the user waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct WallTimeSplit {
    /// Waiting in the queue for a free slot.
    pub queue_us: u64,
    /// Workers fetching inputs.
    pub fetch_us: u64,
    /// Commands running.
    pub run_us: u64,
    /// Workers storing outputs.
    pub upload_us: u64,
    /// The client loading and analysing.
    pub analysis_us: u64,
    /// The rest, such as downloads and actions that the cluster did not see.
    pub other_us: u64,
}

impl WallTimeSplit {
    /// The fields in their order.
    pub fn parts(self) -> [u64; 6] {
        [self.queue_us, self.fetch_us, self.run_us, self.upload_us, self.analysis_us, self.other_us]
    }

    pub(crate) fn add(&mut self, other: Self) {
        *self = Self::from_parts(std::array::from_fn(|at| self.parts()[at] + other.parts()[at]));
    }

    pub(crate) fn per(self, builds: u64) -> Self {
        Self::from_parts(self.parts().map(|part| part / builds.max(1)))
    }

    fn from_parts(
        [queue_us, fetch_us, run_us, upload_us, analysis_us, other_us]: [u64; 6],
    ) -> Self {
        Self { queue_us, fetch_us, run_us, upload_us, analysis_us, other_us }
    }
}

/// One build during a [`scan`]. It borrows its text from the current SQLite row.
pub(crate) struct ScannedBuild<'a> {
    /// The day on which it ended.
    pub(crate) day: i64,
    pub(crate) command: &'a str,
    pub(crate) branch: &'a str,
    pub(crate) repo: &'a str,
    pub(crate) user: &'a str,
    pub(crate) pattern: &'a str,
    role: &'a str,
    pub(crate) status: BuildStatus,
    pub(crate) wall_us: u64,
    analysis_us: u64,
    pub(crate) commit: &'a str,
    pub(crate) tool_version: &'a str,
    pub(crate) flags: &'a str,
    /// The sums over its actions and transfers.
    pub(crate) cluster: &'a BuildUsage,
}

impl ScannedBuild<'_> {
    pub(crate) fn get(&self, dimension: Dimension) -> &str {
        match dimension {
            Dimension::Command => self.command,
            Dimension::Branch => self.branch,
            Dimension::Repo => self.repo,
            Dimension::User => self.user,
            Dimension::Role if self.role.eq_ignore_ascii_case("ci") => "ci",
            Dimension::Role => "local",
            Dimension::Pattern => self.pattern,
        }
    }

    /// A hash that is equal for builds whose times can be compared. These share repository,
    /// command, pattern and role. Failed builds are a separate kind, because they may end early.
    pub(crate) fn kind(&self) -> u64 {
        let failed = self.status == BuildStatus::Failed;
        let kind = (self.repo, self.command, self.pattern, self.get(Dimension::Role), failed);
        BuildHasherDefault::<DefaultHasher>::new().hash_one(kind)
    }

    /// Actions overlap, so the time in which they were under way is divided in the ratio of their
    /// phases.
    pub(crate) fn waits(&self) -> WallTimeSplit {
        let usage = &self.cluster.usage;
        let analysis_us = self.analysis_us.min(self.wall_us);
        let rest = self.wall_us - analysis_us;
        let all_phases = usage.work_us().saturating_add(usage.queue_us);
        let in_progress_us = rest.min(self.cluster.span_us()).min(all_phases);
        let phases = [usage.queue_us, usage.fetch_us, usage.exec_us, usage.upload_us]
            .map(|phase| scaled(in_progress_us, phase, all_phases));
        let other_us = rest.saturating_sub(phases.iter().sum());
        let [queue_us, fetch_us, run_us, upload_us] = phases;
        WallTimeSplit { queue_us, fetch_us, run_us, upload_us, analysis_us, other_us }
    }
}

/// What a scan is for, which decides what it reads.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ScanPurpose {
    /// Only the usage on the scanned days, so that it adds up to their total.
    Cost,
    /// Also what a build did before the first midnight.
    Times,
    /// Also commit, version and flags, which are most of a row's bytes.
    Causes,
}

/// Visits the builds that ended on `days`, oldest first. Holds the sums of two days at a time.
pub(crate) fn scan(
    db: &Connection,
    days: Range<i64>,
    purpose: ScanPurpose,
    mut visit: impl FnMut(&ScannedBuild<'_>),
) -> Result<()> {
    let cause_columns =
        if purpose == ScanPurpose::Causes { ", commit_sha, tool_version, flags" } else { "" };
    // The time of a call includes that of the builds of its command, which must count once.
    let without_calls = if purpose == ScanPurpose::Cost { "" } else { "AND tool IS NOT 'run'" };
    let mut select = db.prepare_cached(&format!(
        "SELECT invocation, command, branch, repo, coalesce(nullif(user_name, ''), identity), pattern,
            status, wall_us, analysis_us, role {cause_columns}
         FROM builds WHERE ts >= ?1 AND ts < ?2 {without_calls} ORDER BY ts"
    ))?;
    // Usage is summed by day, so a build that ran across midnight has a part in the day before its
    // end.
    let [mut day_before, mut this_day] = <[DayUsage; 2]>::default();
    if purpose != ScanPurpose::Cost {
        day_before.read(db, days.start - 1)?;
    }
    let no_usage = BuildUsage::default();
    for day in days {
        this_day.read(db, day)?;
        let mut rows = select.query([day * DAY_US, (day + 1) * DAY_US])?;
        while let Some(row) = rows.next()? {
            let text = |at: usize| -> Result<&str> {
                Ok(row.get_ref(at)?.as_str_or_null()?.unwrap_or(""))
            };
            let cause_text = |at| if purpose == ScanPurpose::Causes { text(at) } else { Ok("") };
            let time =
                |at: usize| row.get(at).map(|us: i64| us.clamp(0, MAX_WALL_US).unsigned_abs());
            let id = text(0)?;
            let cluster = match (this_day.get(id), day_before.get(id).map(|it| &*it)) {
                (Some(usage), earlier) => {
                    earlier.inspect(|earlier| usage.merge(earlier));
                    usage
                }
                (None, earlier) => earlier.unwrap_or(&no_usage),
            };
            visit(&ScannedBuild {
                day,
                command: text(1)?,
                branch: text(2)?,
                repo: text(3)?,
                user: text(4)?,
                pattern: text(5)?,
                status: BuildStatus::parse(text(6)?),
                wall_us: time(7)?,
                analysis_us: time(8)?,
                role: text(9)?,
                commit: cause_text(10)?,
                tool_version: cause_text(11)?,
                flags: cause_text(12)?,
                cluster,
            });
        }
        std::mem::swap(&mut day_before, &mut this_day);
    }
    Ok(())
}

/// The usage of each build on one day.
#[derive(Default)]
struct DayUsage {
    /// By a randomly seeded hash of the id. A map with the ids and usages themselves outgrows the
    /// processor's caches, and makes a scan half as long again.
    positions: HashMap<u64, usize>,
    usages: Vec<BuildUsage>,
}

impl DayUsage {
    fn read(&mut self, db: &Connection, day: i64) -> Result<()> {
        self.positions.clear();
        self.usages.clear();
        BUILDS.on_day(db, day, |id, usage| {
            self.positions.insert(self.positions.hasher().hash_one(id), self.usages.len());
            self.usages.push(usage);
        })
    }

    fn get(&mut self, id: &str) -> Option<&mut BuildUsage> {
        self.usages.get_mut(*self.positions.get(&self.positions.hasher().hash_one(id))?)
    }
}
