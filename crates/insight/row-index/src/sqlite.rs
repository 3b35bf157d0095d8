//! Access to SQLite for the other modules of the index: a connection for async code, and
//! conversions between rows, JSON and SQL values. It knows no table of the index.

use std::sync::{Arc, Mutex};

use bbb_row_archive::blocking;
use bbb_rows::{ColumnType, Row, RowTable, Value};
use bbb_sync::lock;
use rusqlite::{
    Connection, params_from_iter,
    types::{Type, ValueRef},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::error::{Error, Result};

/// A connection for async code. A transaction on it can span requests to the row archive.
pub(crate) struct AsyncConnection(Arc<Mutex<Connection>>);

impl AsyncConnection {
    pub(crate) fn new(db: Connection) -> Self {
        Self(Arc::new(Mutex::new(db)))
    }

    /// Runs `work` on a blocking thread.
    pub(crate) async fn run<T, E>(
        &self,
        work: impl FnOnce(&mut Connection) -> Result<T, E> + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        E: Into<Error>,
    {
        let db = Arc::clone(&self.0);
        blocking(move || work(&mut lock(&db)).map_err(Into::into)).await
    }
}

pub(crate) fn column_definitions(table: RowTable) -> String {
    let definitions = table.columns().iter().map(|column| {
        let kind = if column.kind == ColumnType::Text { "TEXT" } else { "INTEGER" };
        format!("\"{}\" {kind}", column.name)
    });
    definitions.collect::<Vec<_>>().join(", ")
}

/// Inserts or replaces a row with a value for every column.
pub(crate) fn insert<'a>(
    db: &Connection,
    table: &str,
    values: impl Iterator<Item = Value<'a>>,
) -> rusqlite::Result<()> {
    let to_sql = |value| match value {
        Value::Null => ValueRef::Null,
        Value::Bool(flag) => ValueRef::Integer(flag.into()),
        Value::Int(number) => ValueRef::Integer(number),
        Value::Text(text) => ValueRef::from(text),
    };
    let values: Vec<_> = values.map(to_sql).collect();
    let text = format!("REPLACE INTO {table} VALUES (?{})", ",?".repeat(values.len() - 1));
    db.prepare_cached(&text)?.execute(params_from_iter(values)).map(drop)
}

pub(crate) fn values_of<R: Row>(row: &R) -> impl Iterator<Item = Value<'_>> {
    (0..R::COLUMNS.len()).map(|column| row.get(column))
}

pub(crate) fn to_json(value: &impl Serialize) -> rusqlite::Result<String> {
    serde_json::to_string(value)
        .map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))
}

pub(crate) fn json_column<T: DeserializeOwned>(
    row: &rusqlite::Row<'_>,
    column: usize,
) -> rusqlite::Result<T> {
    serde_json::from_str(&row.get::<_, String>(column)?).map_err(|error| {
        rusqlite::Error::FromSqlConversionFailure(column, Type::Text, error.into())
    })
}
