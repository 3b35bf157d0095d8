//! Tests of an index that is restricted to some instances: it answers as if the other rows had
//! never been recorded.

use std::time::Duration;

use bbb_rows::{
    ActionRow, AnyRow, InstanceSet, Peer, RowTable, TestRow, TestStatus, Timestamp, TransferRow,
    Value,
};
use serde_json::json;

use super::rig::*;
use crate::{BuildFilter, Error, RowIndex, rollup};

const DAYS: std::ops::Range<i64> = 20_000..20_001;

/// The default instance and those below `team/`, except one.
fn visible() -> InstanceSet {
    InstanceSet(vec![("team/secret".into(), false), ("team/*".into(), true), (String::new(), true)])
}

/// A build with rows in every table. All instances have the same labels, digests and inputs, and
/// one label of their own.
fn rows_of(instance: &str, status: TestStatus) -> Vec<AnyRow> {
    let id = format!("in {instance}");
    let ts = Timestamp(START_US + 100 + instance.len() as i64);
    let test = TestRow { target: "//:test".into(), inputs_hash: 7, status, ..TestRow::default() };
    let download =
        TransferRow { peer: Peer::Client, op: "read".into(), bytes: 5, ..TransferRow::default() };
    let mut rows: Vec<AnyRow> = vec![
        invocation(&id, &id, 0).into(),
        action(&id, 1).into(),
        ActionRow { target: format!("//{instance}:own"), ..action(&id, 2) }.into(),
        test.into(),
        download.into(),
    ];
    let others = [RowTable::Targets, RowTable::Conflicts, RowTable::Misses, RowTable::Rechecks];
    let others = others.into_iter().chain([RowTable::ToolCaches, RowTable::DiscardedRuns]);
    rows.extend(others.map(RowTable::empty_row));
    for row in &mut rows {
        let values = [Value::Text(instance), Value::Text(&id), Value::Int(ts.0)];
        for (name, value) in ["instance", "invocation", "ts"].into_iter().zip(values) {
            row.table().column(name).into_iter().for_each(|column| row.set(column, value));
        }
    }
    rows
}

/// Their column `instance` is empty, as in the rows of the default instance.
fn rows_of_cluster() -> Vec<AnyRow> {
    let tables = [RowTable::Nodes, RowTable::Pools, RowTable::Evictions, RowTable::Audit];
    let mut rows = tables.map(RowTable::empty_row).to_vec();
    for peer in [Peer::Bucket, Peer::Node] {
        rows.push(TransferRow { peer, bytes: 9, requests: 9, ..TransferRow::default() }.into());
    }
    for row in &mut rows {
        row.set(row.table().column("ts").unwrap(), Value::Int(START_US));
    }
    rows
}

async fn sql(index: &RowIndex, text: &str) -> Result<Vec<Vec<serde_json::Value>>, Error> {
    Ok(index.sql_within(text, Duration::from_secs(600)).await?.rows)
}

/// The answer to each kind of query.
async fn answers(index: &RowIndex) -> Vec<String> {
    let label = action("", 1).target;
    let of_target = BuildFilter { target: Some(label.clone()), ..BuildFilter::default() };
    let mut answers = vec![
        format!("{:?}", index.builds(&BuildFilter::default(), None, 9).await.unwrap()),
        format!("{:?}", index.builds(&of_target, None, 9).await.unwrap()),
        format!("{:?}", index.build("in team/secret").await.unwrap()),
        format!("{:?}", index.attempts("in other").await.unwrap()),
        format!("{:?}", index.filter_values().await.unwrap()),
        format!("{:?}", index.labels_matching("own").await.unwrap()),
        format!("{:?}", index.target_actions(&label, None, 9).await.unwrap()),
        format!("{:?}", index.test_history("//:test", None, 9).await.unwrap()),
        format!("{:?}", index.action_requests(&action("", 1).action, None, 9).await.unwrap()),
    ];
    for table in RowTable::ALL.iter().map(|table| table.name()).chain(["builds"]) {
        let rows = sql(index, &format!("SELECT * FROM {table} ORDER BY instance, ts")).await;
        answers.push(format!("{table}: {:?}", rows.unwrap()));
    }
    let sums = index.read(|db| {
        let mut flakes = 0;
        rollup::flakes(db, DAYS, |_| flakes += 1)?;
        Ok([
            format!("{flakes} flakes"),
            format!("{:?}", rollup::TARGETS.total(db, DAYS)?),
            format!("{:?}", rollup::MNEMONICS.total(db, DAYS)?),
            format!("{:?}", rollup::BUILDS.total(db, DAYS)?),
            format!("{:?}", rollup::TESTS.total(db, DAYS)?),
            format!("{:?}", rollup::CONFLICTS.total(db, DAYS)?),
            format!("{:?}", rollup::CLIENT_BYTES.total(db, DAYS)?),
            format!("{:?}", rollup::NODE_BYTES.total(db, DAYS)?),
            format!("{:?}", rollup::BUCKET_REQUESTS.total(db, DAYS)?),
        ])
    });
    answers.extend(sums.await.unwrap());
    answers
}

#[tokio::test(start_paused = true)]
async fn answers_as_if_only_the_visible_rows_were_recorded() {
    let own = ["", "team/a"].map(|instance| rows_of(instance, TestStatus::Failed)).concat();
    let hidden = ["other", "team/secret"].map(|instance| rows_of(instance, TestStatus::Passed));
    let alone = Rig::new();
    alone.write(own.clone()).await;
    let expected = answers(alone.synced().await).await;
    let rig = Rig::sealing();
    let [earlier, later] = hidden;
    rig.write(earlier).await;
    rig.compact().await;
    rig.write([own, later, rows_of_cluster()].concat()).await;
    for _ in ["segments", "sealed files"] {
        let restricted = rig.synced().await.restricted_to(visible());
        let seen = answers(&restricted).await.into_iter().zip(answers(&rig.index).await);
        for ((restricted, whole), expected) in seen.zip(&expected) {
            assert_eq!(&restricted, expected);
            assert_ne!(&whole, expected);
        }
        assert_eq!(restricted.counts().await.unwrap(), []);
        let shared = rig.index.read(|db| rollup::POOLS.total(db, DAYS));
        assert_ne!(shared.await.unwrap(), rollup::PoolLoad::default());
        let shared = restricted.read(|db| rollup::POOLS.total(db, DAYS));
        assert_eq!(shared.await.unwrap(), rollup::PoolLoad::default());
        rig.compact().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_statement_reaches_no_table_of_the_index() {
    let rig = Rig::new();
    rig.write(rows_of("other", TestStatus::Passed)).await;
    let index = rig.synced().await.restricted_to(visible());
    assert_eq!(sql(&index, "SELECT count(*) FROM main.BUILDS").await.unwrap(), [[json!(0)]]);
    for table in ["main.build_days", "part_sources", "rollups", "main.test_passes"] {
        let text = format!("SELECT count(*) FROM {table}");
        assert_ne!(sql(&rig.index, &text).await.unwrap(), [[json!(0)]]);
        assert!(sql(&index, &text).await.unwrap_err().to_string().contains("no such table"));
    }
}

#[tokio::test(start_paused = true)]
async fn hides_a_build_that_has_actions_in_a_hidden_instance() {
    let rig = Rig::new();
    let in_instance = |id, instance: &str| ActionRow { instance: instance.into(), ..action(id, 1) };
    rig.write([in_instance("a", "team/a"), in_instance("b", "other"), in_instance("c", "")]).await;
    // More instances than the index lists, so that the hidden one is not among them.
    rig.write((0..20).map(|number| in_instance("c", &format!("team/{number}")))).await;
    rig.write([in_instance("c", "x")]).await;
    rig.write(["a", "b"].map(|id| invocation(id, "ann", 0))).await;
    let index = rig.synced().await.restricted_to(visible());
    let builds = index.builds(&BuildFilter::default(), None, 9).await.unwrap().builds;
    assert_eq!(builds.iter().map(|build| &build.row.invocation).collect::<Vec<_>>(), ["a"]);
    assert_eq!(rig.ids(BuildFilter::default()).await.len(), 3);
}
