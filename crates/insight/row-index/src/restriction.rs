//! Restricts queries to some instances, for readers who may see only those.
//!
//! The restriction lies below the queries, so that none can forget it. Temporary views take the
//! names of the tables that queries read, and rows from the row archive are filtered as they are
//! decoded. What describes the whole cluster, such as its nodes and its bucket, belongs to no
//! instance and is left out.

use bbb_rows::{AnyRow, InstanceSet, Peer, RowTable, Value};
use rusqlite::Connection;

use crate::{literal::sql_literal, rollup};

/// Makes the queries on `db` see only `instances`.
pub(crate) fn restrict(db: &Connection, instances: &InstanceSet) -> rusqlite::Result<()> {
    let is_visible = condition(instances);
    let series = rollup::BY_INSTANCE.map(sql_literal).join(", ");
    // Clients choose invocation ids. A build with rows in a hidden instance is hidden, because its
    // sums include them.
    db.execute_batch(&format!(
        "PRAGMA temp_store = memory;
         CREATE TEMP VIEW builds AS SELECT * FROM main.builds WHERE {is_visible} AND NOT EXISTS (
             SELECT 1 FROM mixed_builds WHERE run = invocation AND NOT {is_visible});
         CREATE TEMP VIEW build_days AS SELECT * FROM main.build_days AS days WHERE EXISTS (
             SELECT 1 FROM temp.builds WHERE invocation = days.invocation);
         CREATE TEMP VIEW rollups AS SELECT * FROM main.rollups WHERE series IN ({series}) AND {is_visible};
         CREATE TEMP VIEW test_passes AS SELECT * FROM main.test_passes WHERE {is_visible};
         CREATE TEMP VIEW test_failures AS SELECT * FROM main.test_failures WHERE {is_visible};"
    ))
}

/// Whether rows of `table` can belong to an instance.
pub fn is_by_instance(table: RowTable) -> bool {
    use RowTable::*;
    match table {
        Invocations | Targets | Tests | Actions | Conflicts | Transfers | Misses | Rechecks
        | ToolCaches | DiscardedRuns => true,
        Evictions | Nodes | Pools | Audit => false,
    }
}

/// Whether a row belongs to one of `instances`. Rows about the cluster have an empty instance name,
/// like those of the default instance, so they are excluded by their table or peer.
pub(crate) fn is_visible(row: &AnyRow, instances: &InstanceSet) -> bool {
    let instance = row.table().column("instance").map(|column| row.get(column));
    let is_between_servers = matches!(row, AnyRow::Transfer(row) if row.peer != Peer::Client);
    is_by_instance(row.table())
        && !is_between_servers
        && matches!(instance, Some(Value::Text(name)) if instances.contains(name))
}

/// [`InstanceSet::contains`] in SQL, for the column `instance`. `NULL` is in no set.
fn condition(instances: &InstanceSet) -> String {
    let case = |(pattern, includes): &(String, bool)| match pattern.strip_suffix('*') {
        Some(start) => format!("WHEN instr(instance, {}) = 1 THEN {includes} ", sql_literal(start)),
        None => format!("WHEN instance = {} THEN {includes} ", sql_literal(pattern)),
    };
    let cases: String = instances.0.iter().map(case).collect();
    format!("(CASE WHEN instance IS NULL THEN false {cases}ELSE false END)")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sqlite_finds_the_same_names_in_a_set(
            patterns in prop::collection::vec(("[aA'%é]{0,2}\\*?", any::<bool>()), 0..4),
            name in "[aA'%é]{0,3}",
        ) {
            let set = InstanceSet(patterns);
            let sql = format!("SELECT {} FROM (SELECT ? AS instance)", condition(&set));
            let db = Connection::open_in_memory().unwrap();
            prop_assert_eq!(db.query_row(&sql, [&name], |row| row.get(0)), Ok(set.contains(&name)));
        }
    }
}
