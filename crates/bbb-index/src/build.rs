//! Builds: what the rows of an invocation add up to, with or without build events.

use bbb_facts::{ActionRow, BuildStatus, Cell, InvocationRow, Outcome, Value};
use bbb_journal::Day;
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

use crate::database::{TOTALS, insert, json_column, to_json, values_of};

/// The gRPC status of an execution that its client gave up.
const CANCELLED: u64 = 1;

/// One invocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The last row from its build events, or one made from its action rows.
    pub row: InvocationRow,
    /// Whether no build events are known. The status is then `Failed` if an action failed, otherwise `Unknown`.
    pub synthesised: bool,
    /// The sums of its action rows.
    pub totals: ActionTotals,
}

/// The sums of action rows. Each time is the sum of the column with its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ActionTotals {
    /// Rows with the outcome `hit`.
    pub hits: u64,
    /// Rows with the outcome `miss`; see [`ActionTotals::misses`].
    pub miss_rows: u64,
    /// Rows with the outcome `executed`.
    pub executed: u64,
    /// Rows with the outcome `merged`.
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
}

impl ActionTotals {
    /// The number of cache misses.
    pub fn misses(&self) -> u64 {
        bbb_facts::misses(self.miss_rows, self.executed + self.merged + self.uploaded)
    }

    fn of(row: &ActionRow) -> Self {
        let is = |outcome| u64::from(row.outcome == outcome);
        Self {
            hits: is(Outcome::Hit),
            miss_rows: is(Outcome::Miss),
            executed: is(Outcome::Executed),
            merged: is(Outcome::Merged),
            uploaded: is(Outcome::Uploaded),
            failed: (row.failed() && row.status != CANCELLED).into(),
            queue_us: row.queue_us,
            fetch_us: row.fetch_us,
            exec_us: row.exec_us,
            upload_us: row.upload_us,
            saved_us: row.saved_us,
            cpu_us: row.cpu_us,
        }
    }

    fn add(&mut self, mut other: Self) {
        for (sum, term) in self.fields().into_iter().zip(other.fields()) {
            *sum = sum.saturating_add(*term);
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
        ]
    }
}

impl Build {
    /// A build of which one action is known.
    pub(crate) fn of_action(action: &ActionRow) -> Self {
        let row = InvocationRow {
            ts: action.ts,
            started: action.started(),
            instance: action.instance.clone(),
            node: action.node.clone(),
            invocation: action.invocation.clone(),
            build_id: action.build_id.clone(),
            tool: action.tool.clone(),
            tool_version: action.tool_version.clone(),
            ..InvocationRow::default()
        };
        Self { row, synthesised: true, totals: ActionTotals::of(action) }
    }

    pub(crate) fn add_action(&mut self, action: &ActionRow) {
        self.totals.add(ActionTotals::of(action));
        if self.synthesised {
            self.row.ts = self.row.ts.max(action.ts);
            self.row.started = self.row.started.min(action.started());
        }
    }

    /// Adds what other rows say about the same invocation.
    pub(crate) fn merge(&mut self, other: Self) {
        self.totals.add(other.totals);
        if self.synthesised && other.synthesised {
            self.row.ts = self.row.ts.max(other.row.ts);
            self.row.started = self.row.started.min(other.row.started);
        } else if other.authority() >= self.authority() {
            self.row = other.row;
            self.synthesised = other.synthesised;
        }
    }

    /// An end that the client reported beats any other row, whatever the clocks say.
    fn authority(&self) -> impl Ord + use<> {
        let status = self.row.status;
        let has_ended = !matches!(status, BuildStatus::Running | BuildStatus::Disconnected);
        (!self.synthesised, has_ended, self.row.ts, status)
    }

    /// Fills the columns of a synthesised row that follow from the totals.
    fn completed(mut self) -> Self {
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

/// The build with this id, from what each day knows about it.
pub(crate) fn get(db: &Connection, id: &str) -> rusqlite::Result<Option<Build>> {
    let mut select = db.prepare_cached("SELECT known FROM build_days WHERE invocation = ?")?;
    let mut days = select.query_map([id], |row| json_column::<Build>(row, 0))?;
    let Some(mut build) = days.next().transpose()? else { return Ok(None) };
    for other in days {
        build.merge(other?);
    }
    Ok(Some(build.completed()))
}

pub(crate) fn add(db: &Connection, day: Day, mut build: Build) -> rusqlite::Result<()> {
    let id = build.row.invocation.clone();
    let mut select =
        db.prepare_cached("SELECT known FROM build_days WHERE invocation = ? AND day = ?")?;
    if let Some(earlier) = select.query_row((&id, day.0), |row| json_column(row, 0)).optional()? {
        let later = std::mem::replace(&mut build, earlier);
        build.merge(later);
    }
    db.prepare_cached("REPLACE INTO build_days VALUES (?, ?, ?)")?.execute((
        &id,
        day.0,
        to_json(&build)?,
    ))?;
    update_listing(db, &id)
}

pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
    let mut delete =
        db.prepare_cached("DELETE FROM build_days WHERE day = ? RETURNING invocation")?;
    let ids = delete.query_map([day.0], |row| row.get(0))?.collect::<Result<Vec<String>, _>>()?;
    ids.iter().try_for_each(|id| update_listing(db, id))
}

/// Brings the build's row in `builds` up to date.
fn update_listing(db: &Connection, id: &str) -> rusqlite::Result<()> {
    let Some(Build { row, synthesised, mut totals }) = get(db, id)? else {
        return db
            .prepare_cached("DELETE FROM builds WHERE invocation = ?")?
            .execute([id])
            .map(drop);
    };
    let first = [Value::Int(Day::of(row.ts).0), Value::Bool(synthesised)];
    let totals = totals.fields().map(|sum| *sum);
    insert(
        db,
        "builds",
        first.into_iter().chain(totals.iter().map(Cell::to_value)).chain(values_of(&row)),
    )
}
