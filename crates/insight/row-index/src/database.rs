//! The SQLite file of the index: its schema, and how it is opened and replaced. The updater has the
//! only writing connection; each query opens a reading one.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bbb_rows::RowTable;
use rusqlite::{Connection, OpenFlags};

use crate::{
    build::{self, TOTALS},
    error::{Error, Result},
    rollup,
    sqlite::column_definitions,
};

const MAIN_FILE: &str = "index.sqlite";
/// The database and the two files that SQLite keeps beside it while it is open.
const FILES: [&str; 3] = [MAIN_FILE, "index.sqlite-wal", "index.sqlite-shm"];

/// The folder of the index.
#[derive(Clone, Debug)]
pub(crate) struct Database(PathBuf);

impl Database {
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.join(MAIN_FILE).exists()
    }

    /// Whether no file was deleted under the open writer.
    pub(crate) fn has_all_files(&self) -> bool {
        FILES.iter().all(|name| self.0.join(name).exists())
    }

    /// Opens the file, or a new one if it is absent, damaged or from another release.
    pub(crate) fn writer(&self) -> Result<Connection> {
        let schema = schema();
        // Stored as SQLite's `user_version`. It changes with the tables, the daily sums and the
        // columns of rows.
        let schema_hash =
            format!("{schema} {} {}", rollup::VERSION, bbb_row_archive::schema_version());
        let schema_hash = crc32fast::hash(schema_hash.as_bytes()).cast_signed();
        if self.exists()
            && let Ok(db) = self.connect()
            && db.pragma_query_value(None, "user_version", |row| row.get(0)).ok()
                == Some(schema_hash)
        {
            return Ok(db);
        }
        self.clear()?;
        let db = self.connect()?;
        db.execute_batch(&format!("BEGIN; {schema} PRAGMA user_version = {schema_hash}; COMMIT"))?;
        Ok(db)
    }

    pub(crate) fn reader(&self) -> rusqlite::Result<Connection> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Connection::open_with_flags(self.0.join(MAIN_FILE), flags)
    }

    /// Deletes the files. The writer must be closed.
    pub(crate) fn clear(&self) -> Result<()> {
        let remove = |name| match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        let cleared =
            fs::create_dir_all(&self.0).and_then(|()| FILES.into_iter().try_for_each(remove));
        cleared
            .map_err(|error| Error::Unavailable(format!("cannot create the local index: {error}")))
    }

    fn connect(&self) -> rusqlite::Result<Connection> {
        let db = Connection::open(self.0.join(MAIN_FILE))?;
        db.pragma_update(None, "journal_mode", "wal")?;
        db.pragma_update(None, "synchronous", "normal")?;
        db.pragma_update(None, "journal_size_limit", 4 << 20)?;
        db.set_prepared_statement_cache_capacity(64);
        Ok(db)
    }
}

/// The definitions of the columns of the table `builds`.
pub(crate) fn build_columns() -> String {
    let totals = TOTALS.map(|name| format!("a_{name} INTEGER")).join(", ");
    let invocations = column_definitions(RowTable::Invocations);
    format!("day INTEGER, synthesised INTEGER, {totals}, {invocations}")
}

/// In these tables, a `part` is a batch of rows in the row archive, and `tombstones` has a checksum
/// of the erasure requests that the index has applied.
fn schema() -> String {
    let builds = build_columns();
    let rollups = rollup::SCHEMA;
    format!(
        "CREATE TABLE tombstones (checksum INTEGER);
         CREATE TABLE days (day INTEGER PRIMARY KEY);
         CREATE TABLE day_files (
            key TEXT PRIMARY KEY, day INTEGER, of_table TEXT, bytes INTEGER, file TEXT, segments TEXT);
         CREATE INDEX day_files_by_day ON day_files (day);
         CREATE TABLE parts (
             id INTEGER PRIMARY KEY, day INTEGER, of_table TEXT, row_count INTEGER,
             first_us INTEGER, last_us INTEGER, filter_pages INTEGER, source TEXT);
         CREATE INDEX parts_by_source ON parts (source, of_table);
         CREATE INDEX parts_by_day ON parts (day);
         CREATE INDEX parts_by_time ON parts (of_table, last_us);
         CREATE TABLE part_sources (part INTEGER PRIMARY KEY, row_group TEXT, segment BLOB);
         CREATE TABLE part_builds (part INTEGER, invocation TEXT, PRIMARY KEY (part, invocation)) WITHOUT ROWID;
         CREATE INDEX part_builds_by_invocation ON part_builds (invocation);
         CREATE TABLE part_filters (part INTEGER, page INTEGER, bits BLOB, PRIMARY KEY (part, page));
         CREATE TABLE build_days (invocation TEXT, day INTEGER, known TEXT, PRIMARY KEY (invocation, day));
         CREATE INDEX build_days_by_day ON build_days (day);
         CREATE TABLE builds ({builds}, UNIQUE (invocation));
         CREATE INDEX builds_by_day ON builds (day);
         CREATE INDEX builds_by_end ON builds (
             ts, invocation, command, branch, repo, user_name, pattern, status, wall_us, analysis_us, role);
         CREATE INDEX builds_by_start ON builds (
             started, invocation, user_name, branch, repo, command, tool, commit_sha, status, identity);
         CREATE INDEX builds_by_group ON builds (build_group COLLATE NOCASE);
         CREATE INDEX builds_by_build_id ON builds (build_id COLLATE NOCASE);
         {rollups}"
    ) + &build::schema()
}
