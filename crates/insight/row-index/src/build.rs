//! Maintains the SQLite tables behind the build list, from invocation rows and action rows.
//!
//! `build_days` has a summary for each invocation id and day, so that days load and unload
//! independently. `builds` is derived from it, with a row for each invocation attempt. A client
//! that sends no build events gets a row that is synthesised from its actions.

mod invocation_summary;
pub(crate) mod owners;
pub(crate) mod repeated_ids;
pub(crate) mod retries;

use bbb_row_archive::Day;
use bbb_rows::{
    ActionRow, BuildStatus, CALL_TOOL, Cell, InvocationAttemptId, InvocationRow, Outcome, Reuse,
    Value,
};
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

pub(crate) use self::invocation_summary::InvocationSummary;
use crate::sqlite::{insert, json_column, to_json, values_of};

/// The columns of `builds` that sum up action rows, without their prefix `a_`.
pub(crate) const TOTALS: [&str; 15] = [
    "hits",
    "miss_rows",
    "executed",
    "merged",
    "uploaded",
    "failed",
    "queue_us",
    "fetch_us",
    "exec_us",
    "upload_us",
    "saved_us",
    "cpu_us",
    "reused",
    "cancelled",
    "call_us",
];

/// Lists the instances of each attempt (`run`) whose invocation id has rows in several instances,
/// so that it can be hidden from readers who may not see them all. A `NULL` instance means that
/// there may be more.
const MULTI_INSTANCE_SCHEMA: &str = "
    CREATE TABLE mixed_builds (run TEXT, instance TEXT);
    CREATE INDEX mixed_builds_by_run ON mixed_builds (run);";

/// One invocation attempt. Its `row.invocation` is an [`InvocationAttemptId`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The last row from its build events, or one made from its action rows.
    pub row: InvocationRow,
    /// Whether no build events are known. The status is then `Failed` if an action failed,
    /// otherwise `Unknown`, or `Passed` for a call.
    pub synthesised: bool,
    /// The sums of its action rows. If other attempts have the same invocation id, the counts that
    /// the client reported.
    pub totals: ActionTotals,
}

/// The sums of action rows. Each time is the sum of the column with its name. The row of a call
/// counts only in `failed` and `call_us`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ActionTotals {
    /// Rows with the outcome `hit`.
    pub hits: u64,
    /// Rows with the outcome `miss`; see [`ActionTotals::misses`].
    pub miss_rows: u64,
    /// Rows with the outcome `executed`, unless they were cancelled.
    pub executed: u64,
    /// Rows with the outcome `merged`, unless they were cancelled.
    pub merged: u64,
    /// Rows with the outcome `uploaded`.
    pub uploaded: u64,
    /// Rows whose execution or command failed. A cancellation is no failure.
    pub failed: u64,
    /// Time in the queue.
    pub queue_us: u64,
    /// Time spent on inputs.
    pub fetch_us: u64,
    /// Time that commands ran.
    pub exec_us: u64,
    /// Time spent on outputs.
    pub upload_us: u64,
    /// Running time of reused results.
    pub saved_us: u64,
    /// CPU time of commands.
    pub cpu_us: u64,
    /// Those of `hits` that are the results of other actions.
    #[serde(default)]
    pub reused: u64,
    /// Rows of executions that were cancelled.
    #[serde(default)]
    pub cancelled: u64,
    /// Time that the commands of calls ran.
    #[serde(default)]
    pub call_us: u64,
}

impl ActionTotals {
    /// The number of actions that ran to their end, here or on the client.
    pub fn runs(&self) -> u64 {
        self.executed + self.merged + self.uploaded
    }

    /// The number of rows.
    pub fn rows(&self) -> u64 {
        self.hits + self.miss_rows + self.runs() + self.cancelled
    }

    /// The number of cache misses.
    pub fn misses(&self) -> u64 {
        bbb_rows::misses(self.miss_rows.saturating_sub(self.reused), self.runs() + self.cancelled)
    }

    pub(crate) fn of(row: &ActionRow) -> Self {
        let failed = (row.failed() && !row.cancelled()).into();
        if row.is_call() {
            return Self { failed, call_us: row.exec_us, ..Self::default() };
        }
        let is = |outcome| u64::from(row.outcome == outcome && !row.cancelled());
        Self {
            hits: is(Outcome::Hit),
            miss_rows: is(Outcome::Miss),
            executed: is(Outcome::Executed),
            merged: is(Outcome::Merged),
            uploaded: is(Outcome::Uploaded),
            failed,
            queue_us: row.queue_us,
            fetch_us: row.fetch_us,
            exec_us: row.exec_us,
            upload_us: row.upload_us,
            saved_us: row.saved_us,
            cpu_us: row.cpu_us,
            reused: (row.reuse == Reuse::Served).into(),
            cancelled: row.cancelled().into(),
            call_us: 0,
        }
    }

    pub(crate) fn add(&mut self, mut other: Self) {
        for (sum, term) in self.fields().into_iter().zip(other.fields()) {
            *sum = sum.saturating_add(*term);
        }
    }

    pub(crate) fn subtract(&mut self, mut other: Self) {
        for (sum, term) in self.fields().into_iter().zip(other.fields()) {
            *sum = sum.saturating_sub(*term);
        }
    }

    /// In the order of [`TOTALS`].
    fn fields(&mut self) -> [&mut u64; TOTALS.len()] {
        [
            &mut self.hits,
            &mut self.miss_rows,
            &mut self.executed,
            &mut self.merged,
            &mut self.uploaded,
            &mut self.failed,
            &mut self.queue_us,
            &mut self.fetch_us,
            &mut self.exec_us,
            &mut self.upload_us,
            &mut self.saved_us,
            &mut self.cpu_us,
            &mut self.reused,
            &mut self.cancelled,
            &mut self.call_us,
        ]
    }
}

impl Build {
    /// Whether it is a call of `run`. A call is listed among the builds, and never counted as one.
    pub fn is_call(&self) -> bool {
        self.row.tool == CALL_TOOL
    }

    /// Fills the columns that follow from the totals.
    fn completed(mut self) -> Self {
        // The events of a call end with its command, and `run` can fail after that.
        if self.is_call() && self.row.status == BuildStatus::Passed && self.totals.failed > 0 {
            self.row.status = BuildStatus::Failed;
        }
        let Self { row, synthesised: true, totals } = &mut self else { return self };
        row.wall_us = row.ts.micros_since(row.started);
        row.actions = totals.hits + totals.misses();
        row.remote_hits = totals.hits;
        row.remote_runs = totals.executed + totals.merged;
        row.local_runs = totals.uploaded;
        if totals.failed > 0 {
            row.status = BuildStatus::Failed;
        }
        self
    }
}

/// The tables that relate builds to each other.
pub(crate) fn schema() -> String {
    [owners::SCHEMA, repeated_ids::SCHEMA, retries::SCHEMA, MULTI_INSTANCE_SCHEMA].concat()
}

/// The build with this [`InvocationAttemptId`].
pub(crate) fn get(db: &Connection, id: &str) -> rusqlite::Result<Option<Build>> {
    let InvocationAttemptId { invocation, start_ms } = InvocationAttemptId::parse(id);
    let builds =
        read_summary(db, invocation)?.map(InvocationSummary::into_builds).unwrap_or_default();
    let is_wanted =
        |build: &Build| start_ms.is_none_or(|ms| ms == invocation_summary::start_ms(&build.row));
    builds.into_iter().rfind(is_wanted).map(|build| with_status(db, build)).transpose()
}

pub(crate) fn add(
    db: &Connection,
    day: Day,
    mut summary: InvocationSummary,
) -> rusqlite::Result<()> {
    let id = summary.row.invocation.clone();
    let mut select =
        db.prepare_cached("SELECT known FROM build_days WHERE invocation = ? AND day = ?")?;
    if let Some(earlier) = select.query_row((&id, day.0), |row| json_column(row, 0)).optional()? {
        let later = std::mem::replace(&mut summary, earlier);
        summary.merge(later);
    }
    db.prepare_cached("REPLACE INTO build_days VALUES (?, ?, ?)")?.execute((
        &id,
        day.0,
        to_json(&summary)?,
    ))?;
    update_listing(db, &id)
}

pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
    let mut delete =
        db.prepare_cached("DELETE FROM build_days WHERE day = ? RETURNING invocation")?;
    let ids = delete.query_map([day.0], |row| row.get(0))?.collect::<Result<Vec<String>, _>>()?;
    ids.iter().try_for_each(|id| update_listing(db, id))
}

/// The summaries of all days for an invocation id, merged.
pub(crate) fn read_summary(
    db: &Connection,
    invocation: &str,
) -> rusqlite::Result<Option<InvocationSummary>> {
    let mut select =
        db.prepare_cached("SELECT known FROM build_days WHERE invocation = ? ORDER BY day DESC")?;
    let mut days =
        select.query_map([invocation], |row| json_column::<InvocationSummary>(row, 0))?;
    let Some(mut summary) = days.next().transpose()? else { return Ok(None) };
    while !summary.is_full()
        && let Some(earlier) = days.next()
    {
        let later = std::mem::replace(&mut summary, earlier?);
        summary.merge(later);
    }
    Ok(Some(summary))
}

/// Sets the status `Retried` if Bazel repeated the build.
pub(crate) fn with_status(db: &Connection, mut build: Build) -> rusqlite::Result<Build> {
    if retries::next(db, &build.row)?.is_some() {
        build.row.status = BuildStatus::Retried;
    }
    Ok(build)
}

/// Brings the rows of an invocation id in `builds` up to date.
fn update_listing(db: &Connection, invocation: &str) -> rusqlite::Result<()> {
    let summary = read_summary(db, invocation)?;
    let instances = summary.as_ref().map(InvocationSummary::instances).unwrap_or_default();
    let contested = summary.as_ref().filter(|summary| summary.non_owner_totals().next().is_some());
    owners::replace(db, invocation, contested.into_iter().flat_map(InvocationSummary::owners))?;
    let builds = summary.map(InvocationSummary::into_builds).unwrap_or_default();
    let former = repeated_ids::replace(db, invocation, &builds)?;
    for id in former.iter().map(String::as_str).chain([invocation]) {
        db.prepare_cached("DELETE FROM builds WHERE invocation = ?")?.execute([id])?;
        db.prepare_cached("DELETE FROM mixed_builds WHERE run = ?")?.execute([id])?;
        retries::remove(db, id)?;
    }
    for Build { row, synthesised, mut totals } in builds {
        // The columns of `builds` (see `database.rs`): `day`, `synthesised`, the totals, then those
        // of the row.
        let first = [Value::Int(Day::of(row.ts).0), Value::Bool(synthesised)];
        let totals = totals.fields().map(|sum| *sum);
        let values = first.into_iter().chain(totals.iter().map(Cell::to_value));
        insert(db, "builds", values.chain(values_of(&row)))?;
        retries::add(db, &row)?;
        for instance in instances.iter().filter(|_| instances.len() > 1) {
            let mut insert = db.prepare_cached("INSERT INTO mixed_builds VALUES (?, ?)")?;
            insert.execute((&row.invocation, instance))?;
        }
    }
    Ok(())
}
