//! Compares the routes and the tables with the list of what each reader gets there, which the
//! end-to-end suite `readers` checks on a cluster.

use std::collections::BTreeSet;

use bbb_rows::RowTable;

use super::all_routes;

const TABLE: &str = include_str!("../../../../../tests/e2e/readers/table.txt");

#[test]
fn each_route_and_each_table_has_a_row_under_its_audience() {
    let mut listed = BTreeSet::new();
    for section in TABLE.split("\n[").skip(1) {
        let (audience, rows) = section.split_once("]\n").unwrap();
        for row in rows.lines() {
            let name = Vec::from_iter(row.split_whitespace().take(2)).join(" ");
            listed.insert(format!("{audience} {name}"));
        }
    }
    let routes = all_routes();
    let routes =
        routes.all().iter().map(|it| format!("{:?} {} {}", it.audience, it.method, it.pattern));
    let tables = RowTable::ALL.iter().map(|table| table.name()).chain(["builds"]);
    let served = routes.chain(tables.map(|name| format!("Tables TABLE {name}"))).collect();
    let differing = Vec::from_iter(listed.symmetric_difference(&served));
    assert!(differing.is_empty(), "correct tests/e2e/readers/table.txt for {differing:?}");
}
