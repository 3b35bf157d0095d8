//! Property tests of the daily sums (rollups) and of the histogram.

use bbb_rows::{ActionRow, AnyRow, MissReason, Outcome, TestRow, TestStatus, Timestamp};
use proptest::prelude::*;
use rusqlite::Connection;
use rusqlite::types::Value;
use serde::de::DeserializeOwned;

use super::*;

fn row() -> impl Strategy<Value = AnyRow> {
    let time = prop_oneof![60 => 0..20_000_000_u64, 1 => Just(u64::MAX)];
    (0..3_i64, 0..2_u8, 0..2_u8, 0..7_usize, time).prop_map(|(ts, build, target, kind, time)| {
        let ts = Timestamp(100_000_000 + ts);
        let invocation = build.to_string();
        let target = target.to_string();
        let instance = (time % 5 % 2).to_string();
        // Kinds 0 to 4 are actions, one for each outcome. 5 is a test that passed, and 6 one that
        // failed.
        let Some(&outcome) = Outcome::ALL.get(kind) else {
            let status = if kind == 5 { TestStatus::Passed } else { TestStatus::Failed };
            let log = time.to_string();
            return TestRow {
                ts,
                invocation,
                target,
                instance,
                status,
                log,
                attempt: time % 3,
                duration_us: time,
                ..TestRow::default()
            }
            .into();
        };
        AnyRow::Action(ActionRow {
            ts,
            invocation,
            target,
            instance,
            outcome,
            mnemonic: "TestRunner".into(),
            worker: "worker".into(),
            miss_reason: MissReason::ALL[(time % 3) as usize],
            exit_code: Some((time % 2) as i64),
            queue_us: time,
            exec_us: time,
            total_us: time,
            output_bytes: time,
            ..ActionRow::default()
        })
    })
}

fn stored(rows: &[AnyRow], rows_per_rollup: usize) -> Connection {
    let db = Connection::open_in_memory().unwrap();
    db.execute_batch(SCHEMA).unwrap();
    for chunk in rows.chunks(rows_per_rollup) {
        let mut rollup = Rollup::default();
        chunk.iter().for_each(|row| rollup.add(row));
        let bytes = postcard::to_vec(&rollup).unwrap();
        postcard::from_bytes::<Rollup>(&bytes).unwrap().apply(&db, 0).unwrap();
    }
    db
}

/// The sums as readers get them, because a shard can be stored in several rows.
fn sums<V: Merge + Serialize + DeserializeOwned>(
    db: &Connection,
    series: &Series<V>,
) -> Vec<Value> {
    let mut entries = Vec::new();
    series
        .on_day(db, 0, |name, sum| entries.push(postcard::to_vec(&(name, sum)).unwrap()))
        .unwrap();
    entries.sort();
    entries.into_iter().map(Value::Blob).collect()
}

fn contents(db: &Connection) -> Vec<Value> {
    let mut values = Vec::new();
    for instance in ["", "0", "1"] {
        let view = format!(
            "CREATE TEMP VIEW rollups AS SELECT * FROM main.rollups WHERE instance = '{instance}'"
        );
        db.execute_batch(&view).unwrap();
        values.extend(
            [
                sums(db, &TARGETS),
                sums(db, &MNEMONICS),
                sums(db, &BUILDS),
                sums(db, &WORKERS),
                sums(db, &POOLS),
                sums(db, &ARRIVALS),
                sums(db, &TESTS),
                sums(db, &CAUSES),
            ]
            .concat(),
        );
        db.execute_batch("DROP VIEW temp.rollups").unwrap();
    }
    let shards = "(SELECT DISTINCT series, day, shard, instance FROM rollups)";
    for table in [shards, "test_passes", "test_failures"] {
        let sql = format!("SELECT * FROM {table} ORDER BY instance, 1, 2, 3, 4");
        let mut select = db.prepare(&sql).unwrap();
        let columns = select.column_count();
        let mut rows = select.query([]).unwrap();
        while let Some(row) = rows.next().unwrap() {
            values.extend((0..columns).map(|column| row.get_unwrap::<_, Value>(column)));
        }
    }
    values
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn sums_do_not_depend_on_order_or_split(mut rows in prop::collection::vec(row(), 1..60), split in 1..9_usize) {
        let whole = contents(&stored(&rows, usize::MAX));
        rows.reverse();
        let db = stored(&rows, split);
        prop_assert!(!whole.is_empty());
        prop_assert_eq!(contents(&db), whole);
        delete_day(&db, 0).unwrap();
        prop_assert!(contents(&db).is_empty());
    }

    #[test]
    fn percentiles_are_within_a_32nd(values in prop::collection::vec((any::<u64>(), 24..64_u32), 1..2000)) {
        let mut values: Vec<_> = values.iter().map(|(value, shift)| value >> shift).collect();
        let mut histogram = Histogram::default();
        values.iter().for_each(|value| histogram.add(*value));
        values.sort_unstable();
        for percent in [1, 50, 95, 100] {
            let exact = values[(values.len() * percent).div_ceil(100) - 1];
            prop_assert!(histogram.percentile(percent as u64).abs_diff(exact) <= exact / 32);
        }
    }
}
