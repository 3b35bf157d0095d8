//! Divides the rows of an invocation id that was used again among its runs.
//!
//! Every row that the index returns names its run by a [`RunId`], so no reader has to know that ids can be reused.
//!
//! A *run* is one start of a build tool; several can share an invocation id. A *part* is the unit in which rows are
//! read: a Parquet row group, or one table's rows in one object of new rows.

use std::collections::HashMap;

use bbb_row_archive::{LookupKey, invocation_of};
use bbb_rows::{AnyRow, InvocationRow, MAX_RUNS, RunId, Timestamp, Value, spelling};
use rusqlite::Connection;

use super::{
    Build,
    invocation_summary::{has_ended, latest_possible_start},
};
use crate::parts::Part;

/// The table `runs` lists only the invocation ids that have several runs.
pub(super) const SCHEMA: &str = "
    CREATE TABLE runs (
        invocation TEXT, position INTEGER, id TEXT, build_id TEXT, since_us INTEGER, row_us INTEGER,
        PRIMARY KEY (invocation, position)) WITHOUT ROWID;";

/// The runs of the reused ids in one part, the earliest first.
pub(crate) struct Runs(HashMap<String, Vec<Run>>);

struct Run {
    /// Its [`RunId`].
    id: String,
    build_id: String,
    /// Requests that began from then on are not those of the run before.
    since: Timestamp,
    /// The time of its rows from build events.
    row_ts: Timestamp,
}

impl Runs {
    pub(crate) fn in_part(db: &Connection, part: Part) -> rusqlite::Result<Self> {
        let mut select = db.prepare_cached(
            "SELECT invocation, id, build_id, since_us, row_us
             FROM part_builds CROSS JOIN runs USING (invocation) WHERE part = ? ORDER BY position",
        )?;
        let mut rows = select.query([part.id])?;
        let mut runs = HashMap::<_, Vec<_>>::new();
        while let Some(row) = rows.next()? {
            runs.entry(row.get(0)?).or_default().push(Run {
                id: row.get(1)?,
                build_id: row.get(2)?,
                since: Timestamp(row.get(3)?),
                row_ts: Timestamp(row.get(4)?),
            });
        }
        Ok(Self(runs))
    }

    /// Replaces the `invocation` of each row by the id of its run. If `key` names a run, keeps only the rows of that.
    pub(crate) fn assign(&self, rows: &mut Vec<AnyRow>, key: Option<&LookupKey>) {
        for row in rows.iter_mut().filter(|_| !self.0.is_empty()) {
            if let Some(runs) = invocation_of(row).and_then(|id| self.0.get(id))
                && let Some(column) = row.table().column("invocation")
            {
                let id = match run_of(runs, row) {
                    Some(run) => run.id.clone(),
                    None => untracked_run_id(row),
                };
                row.set(column, Value::Text(&id));
            }
        }
        if let Some(LookupKey::Invocation(id)) = key {
            rows.retain(|row| invocation_of(row) == Some(id));
        }
    }
}

/// The key under which the rows that `key` selects are stored.
pub(crate) fn stored_key(key: &LookupKey) -> LookupKey {
    match key {
        LookupKey::Invocation(id) => LookupKey::Invocation(RunId::parse(id).invocation.to_owned()),
        other => other.clone(),
    }
}

/// Gives the test rows of earlier releases the spellings of their builds.
pub(crate) fn respell(rows: &mut [AnyRow]) {
    for row in rows {
        // The rows are those of one part, and so all of one table.
        let AnyRow::Test(row) = row else { return };
        spelling::repair_encoding(&mut row.branch);
        row.branch = spelling::branch(&row.branch).to_owned();
        row.repo = spelling::repository(&row.repo).into_owned();
    }
}

/// Replaces the runs of an invocation id, and returns the ids that they had.
pub(super) fn replace(
    db: &Connection,
    invocation: &str,
    builds: &[Build],
) -> rusqlite::Result<Vec<String>> {
    let mut delete = db.prepare_cached("DELETE FROM runs WHERE invocation = ? RETURNING id")?;
    let former = delete.query_map([invocation], |row| row.get(0))?.collect();
    let mut insert = db.prepare_cached("INSERT INTO runs VALUES (?, ?, ?, ?, ?, ?)")?;
    for (position, Build { row, .. }) in builds.iter().enumerate().filter(|_| builds.len() > 1) {
        let since = match position.checked_sub(1) {
            Some(before) => boundary(&builds[before].row, row),
            // The first run takes all earlier rows, unless still earlier runs may have been left out.
            None if builds.len() < MAX_RUNS => Timestamp(i64::MIN),
            None => row.started.min(latest_possible_start(row)),
        };
        let position = position as i64;
        insert.execute((
            invocation,
            position,
            &row.invocation,
            &row.build_id,
            since.0,
            row.ts.0,
        ))?;
    }
    former
}

/// A time after the requests of `before` and before those of `next`. The client's clock is the last resort.
fn boundary(before: &InvocationRow, next: &InvocationRow) -> Timestamp {
    let earliest = if has_ended(before) { before.ts } else { before.ts.max(next.started) };
    earliest.min(latest_possible_start(next))
}

/// `None` for a row from before the runs that are told apart.
fn run_of<'a>(runs: &'a [Run], row: &AnyRow) -> Option<&'a Run> {
    let time = if let AnyRow::Action(action) = row { action.started() } else { row.ts() };
    let has_begun = |run: &&Run| run.since < time;
    let certain = match row {
        // The build id also separates runs that overlap.
        AnyRow::Action(action) => {
            // The last run with this build id that has begun. Else the first, unless the row predates all runs.
            let related = || runs.iter().filter(|run| run.build_id == action.build_id);
            related().rfind(has_begun).or(related().next().filter(|_| runs[0].since < time))
        }
        _ => runs.iter().find(|run| run.row_ts == time),
    };
    certain.or_else(|| runs.iter().rfind(has_begun))
}

/// The id for a row from before the runs that are told apart. No page has this id.
fn untracked_run_id(row: &AnyRow) -> String {
    RunId { invocation: invocation_of(row).unwrap_or_default(), start_ms: Some(0) }.to_string()
}
