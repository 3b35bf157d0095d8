//! Runs one `SELECT` that a user typed into the query box of the data page, bounded in time and
//! memory.
//!
//! The index's own table `builds` is read in full. Of each recorded table that the statement reads,
//! the latest rows are first copied into a temporary table.
//!
//! A statement can name any table of its database. For a user who may see only some instances, it
//! therefore runs in an empty database, into which the visible builds are copied too. For a user
//! who may not read `audit`, it must also compile there, because the index's other tables describe
//! those rows.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bbb_rows::{AnyRow, RowTable};
use bbb_sync::lock;
use rusqlite::{
    Connection, ErrorCode,
    hooks::{AuthAction, AuthContext, Authorization},
    limits::Limit,
    params_from_iter,
    types::{self, ValueRef},
};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    batches,
    database::build_columns,
    error::{Error, Result},
    index::{RowIndex, Snapshot},
    restriction::is_by_instance,
    sqlite::{AsyncConnection, column_definitions, insert},
};

const TIME_LIMIT: Duration = Duration::from_secs(5);

/// SQLite has one limit for all connections of a process. The others need a few MiB each.
const HEAP_LIMIT_BYTES: i64 = 128 << 20;

/// How much of the recorded tables one statement gets, by [`AnyRow::memory_bytes`]. SQLite needs
/// about half of that.
const MAX_COPIED_BYTES: usize = 64 << 20;

const MAX_STATEMENT_BYTES: usize = 16 << 10;
const MAX_VALUE_BYTES: i32 = 128 << 10;
const MAX_PATTERN_BYTES: i32 = 200;
const MAX_RESULT_ROWS: usize = 1000;
const MAX_RESULT_BYTES: usize = 4 << 20;

/// How many steps of SQLite's virtual machine lie between checks of the time limit.
const STEPS_PER_CHECK: i32 = 50;

/// The result of a statement.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct SqlResult {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// At most 1,000 rows, each with a value for each column.
    pub rows: Vec<Vec<Value>>,
    /// Whether there are more rows.
    pub truncated: bool,
    /// A sentence for each table of which the statement saw only some rows.
    pub notes: Vec<String>,
}

impl RowIndex {
    /// Runs a statement from a user, in SQLite's dialect. One runs at a time.
    pub async fn sql(&self, text: &str) -> Result<SqlResult> {
        self.sql_within(text, TIME_LIMIT).await
    }

    pub(crate) async fn sql_within(&self, text: &str, limit: Duration) -> Result<SqlResult> {
        if text.len() > MAX_STATEMENT_BYTES {
            return Err(Error::Query(format!(
                "the query is longer than {MAX_STATEMENT_BYTES} bytes"
            )));
        }
        let permit =
            tokio::time::timeout(TIME_LIMIT, Arc::clone(&self.sql_queries).acquire_owned());
        let Ok(Ok(permit)) = permit.await else {
            return Err(Error::Unavailable("another query is running; try again".into()));
        };
        let permit = Arc::new(permit);
        self.with_snapshot(|snapshot| {
            run(snapshot, text.to_owned(), limit, self.hides_audit, Arc::clone(&permit))
        })
        .await
    }
}

async fn run(
    snapshot: Snapshot,
    text: String,
    limit: Duration,
    hides_audit: bool,
    permit: Arc<OwnedSemaphorePermit>,
) -> Result<SqlResult> {
    if hides_audit && snapshot.instances.is_none() {
        let statement = text.clone();
        empty_database()?.run(move |db| prepare_tables(db, &statement)).await?;
    }
    let statement = text.clone();
    let isolated_db = snapshot.instances.as_ref().map(|_| empty_database()).transpose()?;
    let session = isolated_db.as_ref().unwrap_or(&snapshot.session);
    let tables = session.run(move |db| prepare_tables(db, &statement)).await?;
    let needs_builds = isolated_db.is_some() && text.to_ascii_lowercase().contains("builds");
    let max_bytes = MAX_COPIED_BYTES / (tables.len() + usize::from(needs_builds)).max(1);
    let mut notes = Vec::new();
    if needs_builds {
        notes.extend(copy_builds(&snapshot, session, max_bytes).await?);
    }
    for &table in &tables {
        notes.extend(if hides_audit && table == RowTable::Audit {
            Some("Only administrators may read the table audit, so it is empty for you.".to_owned())
        } else if isolated_db.is_some() && !is_by_instance(table) {
            let name = table.name();
            Some(format!("The table {name} describes the whole cluster, so it is empty for you."))
        } else {
            copy_latest(&snapshot, session, table, max_bytes, limit).await?
        });
    }
    let result = session.run(move |db| {
        // The statement keeps running if the client goes away, so it holds the permit itself.
        let _permit = permit;
        execute(db, &text, limit).map_err(query_error)
    });
    Ok(SqlResult { notes, ..result.await? })
}

fn empty_database() -> rusqlite::Result<AsyncConnection> {
    let db = Connection::open_in_memory()?;
    db.execute_batch(&format!("CREATE TABLE builds ({})", build_columns()))?;
    Ok(AsyncConnection::new(db))
}

/// Creates the temporary tables and compiles the statement. Returns the temporary tables that it
/// reads.
fn prepare_tables(db: &mut Connection, text: &str) -> Result<BTreeSet<RowTable>> {
    db.pragma_update(None, "hard_heap_limit", HEAP_LIMIT_BYTES)?;
    db.pragma_update(None, "temp_store", "memory")?;
    for &table in RowTable::ALL {
        db.execute_batch(&format!(
            "CREATE TEMP TABLE {} ({})",
            table.name(),
            column_definitions(table)
        ))?;
    }
    let read = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&read);
    db.authorizer(Some(move |context: AuthContext<'_>| {
        if let AuthAction::Read { table_name, .. } = context.action {
            lock(&seen).extend(RowTable::parse(&table_name.to_ascii_lowercase()));
        }
        allow_only_reads(context)
    }))?;
    let is_select =
        db.prepare(text).map(|it| it.column_count() > 0 && it.readonly()).map_err(query_error)?;
    if !is_select {
        return Err(not_a_select());
    }
    db.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    let mut read = lock(&read).clone();
    // SQLite does not report a table that only supplies the columns of `USING` or `NATURAL`, so
    // with those joins every table name in the text counts as read.
    let lower = text.to_ascii_lowercase();
    let words = || lower.split(|c: char| !c.is_alphanumeric() && c != '_');
    if words().any(|word| matches!(word, "using" | "natural")) {
        read.extend(words().filter_map(RowTable::parse));
    }
    Ok(read)
}

fn allow_only_reads(context: AuthContext<'_>) -> Authorization {
    use AuthAction::{Function, Read, Recursive, Select};
    match context.action {
        // This column holds the latest rows of all tables, also of `audit`. It reads as NULL.
        Read { table_name: "part_sources", column_name: "segment" } => Authorization::Ignore,
        Select | Recursive | Read { .. } | Function { .. } => Authorization::Allow,
        _ => Authorization::Deny,
    }
}

/// Fills the table `builds` of `target`. Returns a note if not all builds fit.
async fn copy_builds(
    snapshot: &Snapshot,
    target: &AsyncConnection,
    max_bytes: usize,
) -> Result<Option<String>> {
    let read = move |db: &mut Connection| -> rusqlite::Result<_> {
        let mut select = db.prepare("SELECT * FROM builds ORDER BY ts DESC")?;
        let columns = select.column_count();
        let mut rows = select.query([])?;
        let mut builds = Vec::new();
        let mut bytes = 0;
        while let Some(row) = rows.next()? {
            if bytes >= max_bytes {
                let note = format!("The query saw only the latest {} builds.", builds.len());
                return Ok((builds, Some(note)));
            }
            let mut values = Vec::<types::Value>::with_capacity(columns);
            for column in 0..columns {
                bytes += size_of::<types::Value>()
                    + row.get_ref(column)?.as_bytes().map_or(0, <[u8]>::len);
                values.push(row.get(column)?);
            }
            builds.push(values);
        }
        Ok((builds, None))
    };
    let (builds, note) = snapshot.session.run(read).await?;
    let write = move |db: &mut Connection| -> rusqlite::Result<_> {
        for values in builds {
            let text = format!("INSERT INTO builds VALUES (?{})", ",?".repeat(values.len() - 1));
            db.prepare_cached(&text)?.execute(params_from_iter(values))?;
        }
        Ok(note)
    };
    target.run(write).await
}

/// Fills a temporary table of `target`. Returns a note if not all rows fit.
async fn copy_latest(
    snapshot: &Snapshot,
    target: &AsyncConnection,
    table: RowTable,
    max_bytes: usize,
    limit: Duration,
) -> Result<Option<String>> {
    let started = Instant::now();
    let name = table.name();
    let mut bytes = 0;
    let mut count = 0;
    for batch in snapshot.session.run(move |db| batches::find(db, table, None, None)).await? {
        if bytes >= max_bytes || started.elapsed() > limit {
            return Ok(Some(format!(
                "The query saw only the latest {count} rows of {name}. Use DuckDB on the Parquet files for all of them."
            )));
        }
        let rows = snapshot.rows(batch, None).await?;
        bytes += rows.iter().map(AnyRow::memory_bytes).sum::<usize>();
        count += rows.len();
        let copy = move |db: &mut Connection| {
            let columns = 0..table.columns().len();
            rows.iter()
                .try_for_each(|row| insert(db, name, columns.clone().map(|column| row.get(column))))
        };
        target.run(copy).await?;
    }
    Ok(None)
}

fn execute(db: &mut Connection, text: &str, limit: Duration) -> rusqlite::Result<SqlResult> {
    let started = Instant::now();
    db.authorizer(Some(allow_only_reads))?;
    db.progress_handler(STEPS_PER_CHECK, Some(move || started.elapsed() > limit))?;
    db.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)?;
    db.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, MAX_PATTERN_BYTES)?;
    let mut statement = db.prepare(text)?;
    let columns = statement.column_names().map(str::to_owned).collect();
    let mut result = SqlResult { columns, ..SqlResult::default() };
    let mut rows = statement.query([])?;
    let mut bytes = 0;
    while let Some(row) = rows.next()? {
        let mut values = Vec::new();
        for column in 0..result.columns.len() {
            let value = to_json(row.get_ref(column)?);
            bytes += size_of::<Value>() + value.as_str().map_or(0, str::len);
            if bytes > MAX_RESULT_BYTES || result.rows.len() == MAX_RESULT_ROWS {
                return Ok(SqlResult { truncated: true, ..result });
            }
            values.push(value);
        }
        result.rows.push(values);
    }
    Ok(result)
}

fn to_json(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
        ValueRef::Blob(bytes) => format!("({} bytes)", bytes.len()).into(),
    }
}

fn query_error(error: rusqlite::Error) -> Error {
    Error::Query(match (error.sqlite_error_code(), error) {
        (Some(ErrorCode::AuthorizationForStatementDenied), _)
        | (_, rusqlite::Error::MultipleStatement) => {
            return not_a_select();
        }
        (Some(ErrorCode::OperationInterrupted), _) => {
            format!("the query took longer than {} s", TIME_LIMIT.as_secs())
        }
        (Some(ErrorCode::OutOfMemory), _) => {
            format!("the query needs more than {} MiB of memory", HEAP_LIMIT_BYTES >> 20)
        }
        (Some(ErrorCode::TooBig), _) => {
            format!("a value is larger than {} KiB", MAX_VALUE_BYTES >> 10)
        }
        (_, rusqlite::Error::SqlInputError { msg, .. }) => msg,
        (_, other) => other.to_string(),
    })
}

fn not_a_select() -> Error {
    Error::Query("the query must be one SELECT statement".into())
}
