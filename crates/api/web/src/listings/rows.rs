//! The JSON form of recorded rows, singly and in pages, for the history of a target or an action.

use std::collections::HashSet;

use bbb_rows::{ActionRow, Outcome, Reuse, Row, Timestamp, Value};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

/// A row whose JSON has every column. The stored form leaves out the empty ones.
#[derive(Clone)]
pub(crate) struct AllColumns<R>(pub(crate) R);

impl<R: Row> Serialize for AllColumns<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(R::COLUMNS.len()))?;
        for (index, column) in R::COLUMNS.iter().enumerate() {
            match self.0.get(index) {
                Value::Null => map.serialize_entry(column.name, &()),
                Value::Bool(value) => map.serialize_entry(column.name, &value),
                Value::Int(value) => map.serialize_entry(column.name, &value),
                Value::Text(value) => map.serialize_entry(column.name, value),
            }?;
        }
        map.end()
    }
}

/// One page of rows, newest first.
#[derive(Serialize)]
#[serde(bound = "R: Row")]
pub(crate) struct RowPage<R> {
    pub(crate) rows: Vec<AllColumns<R>>,
    /// The parameter `before` of the next page.
    pub(crate) next: Option<Timestamp>,
}

impl<R> RowPage<R> {
    /// The page for a query that asked for `limit` rows.
    pub(crate) fn new(mut rows: Vec<R>, limit: usize, time: fn(&R) -> Timestamp) -> Self {
        let mut next = rows.last().map(time).filter(|_| rows.len() >= limit);
        // The limit may have cut through rows of one time. They all go to the next page.
        if next.is_some() && rows.first().map(time) != next {
            rows.retain(|row| Some(time(row)) != next);
            next = rows.last().map(time);
        }
        Self { rows: rows.into_iter().map(AllColumns).collect(), next }
    }
}

impl RowPage<ActionRow> {
    /// Like `new`, without the cache misses of actions that the same build then ran or reused.
    pub(crate) fn of_actions(rows: Vec<ActionRow>, limit: usize) -> Self {
        let key = |row: &ActionRow| (row.invocation.clone(), row.action.clone());
        let ended = rows.iter().filter(|row| row.outcome.ran() || row.reuse == Reuse::Served);
        let ended: HashSet<_> = ended.map(key).collect();
        let mut page = Self::new(rows, limit, |row| row.ts);
        page.rows
            .retain(|AllColumns(row)| row.outcome != Outcome::Miss || !ended.contains(&key(row)));
        page
    }
}
