//! Links a build that lost a file from the cache to the build with which Bazel repeated it.
//!
//! The second attempt has a new invocation id, the same build id, and the start time of the first.
//! The index updates these links whenever it writes a build, and shows the first as `retried`.

use bbb_rows::{BuildStatus, InvocationRow};
use rusqlite::{Connection, OptionalExtension as _};

/// Bazel's exit code `REMOTE_CACHE_EVICTED`.
const CACHE_EVICTED: i64 = 39;
/// How soon a command that is started anew must follow, to count as another attempt.
const MAX_PAUSE_US: i64 = 60_000_000;

/// `retries` lists every build with that exit code. `next` is null unless the build was repeated.
pub(super) const SCHEMA: &str = "
    CREATE TABLE retries (id TEXT PRIMARY KEY, build_id TEXT, next TEXT) WITHOUT ROWID;
    CREATE INDEX retries_by_build_id ON retries (build_id, next);
    CREATE INDEX retries_by_next ON retries (next);";

/// Notes a row that was just written to `builds`, and marks the builds there that are now known to
/// be repeated.
pub(super) fn add(db: &Connection, row: &InvocationRow) -> rusqlite::Result<()> {
    if row.build_id.is_empty() || row.command.is_empty() {
        return Ok(());
    }
    if row.exit_code == Some(CACHE_EVICTED) {
        let mut insert = db.prepare_cached("REPLACE INTO retries VALUES (?, ?, NULL)")?;
        insert.execute((&row.invocation, &row.build_id))?;
    }
    let mut link = db.prepare_cached(
        "UPDATE retries SET next = (
            SELECT later.invocation FROM builds lost
            JOIN builds later ON later.build_id = lost.build_id COLLATE NOCASE
            WHERE lost.invocation = retries.id AND later.ts > lost.ts AND later.command = lost.command
                AND (later.started = lost.started
                    OR later.pattern = lost.pattern AND later.started <= lost.started + lost.wall_us + ?2)
            ORDER BY later.ts LIMIT 1)
         WHERE build_id = ?1",
    )?;
    if link.execute((&row.build_id, MAX_PAUSE_US))? > 0 {
        let mut mark = db.prepare_cached(
            "UPDATE builds SET status = ?2
             WHERE invocation IN (SELECT id FROM retries WHERE build_id = ?1 AND next IS NOT NULL)",
        )?;
        mark.execute((&row.build_id, BuildStatus::Retried.as_str()))?;
    }
    Ok(())
}

pub(super) fn remove(db: &Connection, id: &str) -> rusqlite::Result<()> {
    db.prepare_cached("DELETE FROM retries WHERE id = ?")?.execute([id]).map(drop)
}

/// The build that repeated this one.
pub(crate) fn next(db: &Connection, row: &InvocationRow) -> rusqlite::Result<Option<String>> {
    if row.exit_code != Some(CACHE_EVICTED) {
        return Ok(None);
    }
    let mut select = db.prepare_cached("SELECT next FROM retries WHERE id = ?")?;
    Ok(select.query_row([&row.invocation], |row| row.get(0)).optional()?.flatten())
}

/// The build that this one repeated.
pub(crate) fn previous(db: &Connection, row: &InvocationRow) -> rusqlite::Result<Option<String>> {
    let mut select = db.prepare_cached("SELECT id FROM retries WHERE next = ?")?;
    select.query_row([&row.invocation], |row| row.get(0)).optional()
}
