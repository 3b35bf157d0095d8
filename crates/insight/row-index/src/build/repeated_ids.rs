//! Assigns rows to invocation attempts when a client has used one invocation id several times, as a
//! retried CI job may.
//!
//! Each row that the index returns names its attempt by an [`InvocationAttemptId`], so no reader
//! has to know that ids can repeat.

use std::collections::{HashMap, HashSet};

use bbb_row_archive::{LookupKey, invocation_of};
use bbb_rows::{
    AnyRow, InvocationAttemptId, InvocationRow, MAX_INVOCATION_ATTEMPTS, Timestamp, Value, spelling,
};
use rusqlite::Connection;

use super::{
    Build,
    invocation_summary::{has_ended, latest_possible_start},
};
use crate::batches::RowBatch;

/// The table `runs` lists only the invocation ids that have several attempts.
pub(super) const SCHEMA: &str = "
    CREATE TABLE runs (
        invocation TEXT, position INTEGER, id TEXT, build_id TEXT, since_us INTEGER, row_us INTEGER,
        PRIMARY KEY (invocation, position)) WITHOUT ROWID;";

/// The attempts of the reused ids in one batch, the earliest first.
pub(crate) struct InvocationAttempts(HashMap<String, Vec<InvocationAttempt>>);

struct InvocationAttempt {
    /// Its [`InvocationAttemptId`].
    id: String,
    build_id: String,
    /// Requests that began from then on are not those of the attempt before.
    since: Timestamp,
    /// The time of its rows from build events.
    row_ts: Timestamp,
}

impl InvocationAttempts {
    pub(crate) fn in_batch(db: &Connection, batch: RowBatch) -> rusqlite::Result<Self> {
        let mut select = db.prepare_cached(
            "SELECT invocation, id, build_id, since_us, row_us
             FROM part_builds CROSS JOIN runs USING (invocation) WHERE part = ? ORDER BY position",
        )?;
        let mut rows = select.query([batch.id])?;
        let mut attempts = HashMap::<_, Vec<_>>::new();
        while let Some(row) = rows.next()? {
            attempts.entry(row.get(0)?).or_default().push(InvocationAttempt {
                id: row.get(1)?,
                build_id: row.get(2)?,
                since: Timestamp(row.get(3)?),
                row_ts: Timestamp(row.get(4)?),
            });
        }
        Ok(Self(attempts))
    }

    /// Replaces the `invocation` of each row by the id of its attempt.
    pub(crate) fn assign(&self, rows: &mut [AnyRow]) {
        for row in rows.iter_mut().filter(|_| !self.0.is_empty()) {
            if let Some(attempts) = invocation_of(row).and_then(|id| self.0.get(id))
                && let Some(column) = row.table().column("invocation")
            {
                let id = match attempt_of(attempts, row) {
                    Some(attempt) => attempt.id.clone(),
                    None => untracked_attempt_id(row),
                };
                row.set(column, Value::Text(&id));
            }
        }
    }
}

/// The key under which the rows that `key` selects are stored.
pub(crate) fn stored_key(key: &LookupKey) -> LookupKey {
    match key {
        LookupKey::Invocation(id) => {
            LookupKey::Invocation(InvocationAttemptId::parse(id).invocation.to_owned())
        }
        other => other.clone(),
    }
}

/// Those of `ids` that share their invocation id with another attempt.
pub(crate) fn among(db: &Connection, ids: Vec<String>) -> rusqlite::Result<HashSet<String>> {
    let mut select = db.prepare_cached("SELECT 1 FROM runs WHERE invocation = ?")?;
    let mut repeated = HashSet::new();
    for id in ids {
        if select.exists([InvocationAttemptId::parse(&id).invocation])? {
            repeated.insert(id);
        }
    }
    Ok(repeated)
}

/// Normalises branch and repository in stored test rows, so that they match their builds.
pub(crate) fn normalize_test_rows(rows: &mut [AnyRow]) {
    for row in rows {
        // The rows are those of one batch, and so all of one table.
        let AnyRow::Test(row) = row else { return };
        spelling::repair_encoding(&mut row.branch);
        row.branch = spelling::branch(&row.branch).to_owned();
        row.repo = spelling::repository(&row.repo).into_owned();
    }
}

/// Replaces the attempts of an invocation id, and returns the ids that they had.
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
            // The first attempt takes all earlier rows, unless still earlier attempts may have been
            // left out.
            None if builds.len() < MAX_INVOCATION_ATTEMPTS => Timestamp(i64::MIN),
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

/// A time after the requests of `before` and before those of `next`. It relies on the nodes'
/// clocks, and uses the client's (`started`) only if `before` never reported its end.
fn boundary(before: &InvocationRow, next: &InvocationRow) -> Timestamp {
    let earliest = if has_ended(before) { before.ts } else { before.ts.max(next.started) };
    earliest.min(latest_possible_start(next))
}

/// `None` for a row that is older than the latest `MAX_INVOCATION_ATTEMPTS` attempts.
fn attempt_of<'a>(
    attempts: &'a [InvocationAttempt],
    row: &AnyRow,
) -> Option<&'a InvocationAttempt> {
    let time = if let AnyRow::Action(action) = row { action.started() } else { row.ts() };
    let has_begun = |attempt: &&InvocationAttempt| attempt.since < time;
    let certain = match row {
        // The build id also separates attempts that overlap.
        AnyRow::Action(action) => {
            // The last attempt with this build id that has begun. Else the first, unless the row
            // predates all attempts.
            let related = || attempts.iter().filter(|attempt| attempt.build_id == action.build_id);
            related().rfind(has_begun).or(related().next().filter(|_| attempts[0].since < time))
        }
        _ => attempts.iter().find(|attempt| attempt.row_ts == time),
    };
    certain.or_else(|| attempts.iter().rfind(has_begun))
}

/// The id for a row that is older than the latest `MAX_INVOCATION_ATTEMPTS` attempts. No page has
/// this id.
fn untracked_attempt_id(row: &AnyRow) -> String {
    InvocationAttemptId { invocation: invocation_of(row).unwrap_or_default(), start_ms: Some(0) }
        .to_string()
}
