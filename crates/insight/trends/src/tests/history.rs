//! For tests: writes the rows of a simulated history straight into SQLite, because going through
//! the row archive would take most of the time.

use std::collections::BTreeMap;

use bbb_row_index::rollup::{Rollup, SCHEMA};
use bbb_rows::{AnyRow, RowTable, Value};
use rusqlite::{Connection, params_from_iter, types};

use super::simulation::{Conditions, Simulation};
use crate::Period;
use crate::period::DAY_US;

/// `change` turns the initial conditions into those of a day, and `observe` sees each row of the
/// period.
pub(super) fn record(
    mut simulation: Simulation,
    period: Period,
    mut change: impl FnMut(i64, &mut Conditions),
    mut observe: impl FnMut(&AnyRow),
) -> Connection {
    let db = Connection::open_in_memory().unwrap();
    let columns: Vec<_> =
        RowTable::Invocations.columns().iter().map(|column| column.name).collect();
    let indexes = "CREATE INDEX by_end ON builds (ts); CREATE INDEX by_id ON builds (invocation)";
    db.execute_batch(&format!(
        "BEGIN; CREATE TABLE builds ({}); {indexes}; {SCHEMA}",
        columns.join(",")
    ))
    .unwrap();
    let insert = format!("INSERT INTO builds VALUES ({})", vec!["?"; columns.len()].join(","));
    let initial = simulation.conditions.clone();
    let mut rollups: BTreeMap<i64, Rollup> = BTreeMap::new();
    for day in period.range() {
        simulation.conditions = initial.clone();
        change(day, &mut simulation.conditions);
        let rows = (day * 24..(day + 1) * 24).flat_map(|hour| simulation.hour(hour));
        for row in rows.filter(|row| row.ts().0 / DAY_US <= period.to.0) {
            observe(&row);
            rollups.entry(row.ts().0 / DAY_US).or_default().add(&row);
            if let AnyRow::Invocation(_) = row {
                let values = (0..columns.len()).map(|at| to_sql(row.get(at)));
                db.prepare_cached(&insert).unwrap().execute(params_from_iter(values)).unwrap();
            }
        }
    }
    rollups.iter().for_each(|(day, rollup)| rollup.apply(&db, *day).unwrap());
    db
}

fn to_sql(value: Value<'_>) -> types::Value {
    match value {
        Value::Int(number) => number.into(),
        Value::Text(text) => text.to_owned().into(),
        Value::Bool(flag) => flag.into(),
        Value::Null => types::Value::Null,
    }
}
