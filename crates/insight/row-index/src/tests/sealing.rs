//! Tests that the cost of a large day's compaction, index and lookups does not grow with the day.

use std::{collections::HashMap, sync::Arc};

use bbb_row_archive::{DayFile, LookupKey};
use bbb_rows::{ActionRow, RowTable};

use super::rig::*;
use crate::{ActionSearch, SearchedBuilds, batches, rollup::TARGETS};

/// The rows of `builds` concurrent builds. The first is `a`.
fn interleaved(builds: u64, numbers: std::ops::Range<u64>) -> Vec<ActionRow> {
    let id = |build| if build == 0 { "a".to_owned() } else { format!("other-{build}") };
    numbers.flat_map(|number| (0..builds).map(move |build| action(&id(build), number))).collect()
}

#[tokio::test(start_paused = true)]
async fn later_rows_leave_earlier_files_and_their_part_of_the_index_alone() {
    let rig = Rig::sealing();
    rig.write(actions("a", 0..3)).await;
    rig.compact().await;
    rig.assert_actions(0..3).await;
    let first = DayFile::list(&rig.archive).await.unwrap();
    // Loading the day afresh would delete this row.
    let db = rusqlite::Connection::open(rig.folder.path().join("index.sqlite")).unwrap();
    db.execute("INSERT INTO rollups VALUES ('marker', 20000, 0, '', x'')", []).unwrap();

    // The index has seen all, some and none of the segments of these files.
    for (from, seen) in [(3, 2), (5, 1), (7, 0)] {
        for number in from..from + 2 {
            rig.write([action("a", number)]).await;
            if number < from + seen {
                rig.synced().await;
            }
        }
        rig.pass(MUCH_LATER).await;
        rig.assert_actions(0..from + 2).await;
    }
    rig.compact().await;
    rig.assert_actions(0..9).await;
    rig.peer().assert_actions(0..9).await;
    let files = DayFile::list(&rig.archive).await.unwrap();
    assert!(files.len() == 4 && files.contains(&first[0]), "{files:?}");
    let count = |sql| db.query_row(sql, [], |row| row.get::<_, u32>(0)).unwrap();
    assert_eq!(count("SELECT count(*) FROM rollups WHERE series = 'marker'"), 1);
    assert_eq!(count("SELECT count(segment) FROM part_sources"), 0);
}

#[tokio::test(start_paused = true)]
async fn an_index_that_missed_deleted_segments_counts_them_once() {
    let rig = Rig::sealing();
    for from in [0, 2] {
        rig.write([action("a", from)]).await;
        rig.synced().await;
        rig.write([action("a", from + 1)]).await;
        rig.compact().await;
        rig.assert_actions(0..from + 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn one_pass_writes_as_many_files_as_it_needs_and_skips_a_damaged_segment() {
    let rig = Rig::sealing();
    for number in 0..4 {
        rig.write(interleaved(10, number..number + 1)).await;
    }
    let damaged = rig.segments().await[1];
    rig.put(&format!("journal/{damaged}"), zstd::encode_all(&b"{\"actions\":?\n"[..], 1).unwrap())
        .await;
    rig.pass(MUCH_LATER).await;
    assert_eq!(DayFile::list(&rig.archive).await.unwrap().len(), 3);
    assert_eq!(rig.rows_in_files(RowTable::Actions).await, 30);
    rig.pass(MUCH_LATER).await;
    assert_eq!(rig.segments().await, [damaged]);
}

#[tokio::test(start_paused = true)]
async fn a_build_among_others_is_in_one_row_group() {
    let rig = Rig::new();
    rig.write(interleaved(100, 0..170)).await;
    for _ in ["in the journal", "in a file"] {
        let index = rig.synced().await;
        assert_eq!(index.actions_of("a").await.unwrap(), actions("a", 0..170));
        let search = ActionSearch {
            keys: HashMap::from([1, 2].map(|shape| (shape, LookupKey::Shape(shape as i64)))),
            group_of: Arc::new(|row| Some(row.shape)),
            builds: SearchedBuilds::Named(vec!["other-7".into(), "a".into()]),
            before: MUCH_LATER,
            per_group: 9,
        };
        let found = index.search_actions(search).await.unwrap();
        assert_eq!((found.groups[&1].len(), found.groups[&2].len(), found.gave_up), (4, 4, false));
        rig.compact().await;
    }
    let batches = |key: Option<LookupKey>| {
        rig.index.read(move |db| batches::find(db, RowTable::Actions, key.as_ref(), None))
    };
    assert!(batches(None).await.unwrap().len() > 2);
    assert_eq!(batches(Some(LookupKey::Invocation("a".into()))).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn small_additions_to_a_large_shard_of_sums_all_count() {
    let rig = Rig::new();
    let shard_of = |label: &str| crc32fast::hash(label.as_bytes()) % 256;
    let long = (0..)
        .map(|number| format!("{number:05000}"))
        .find(|it| shard_of(it) == shard_of("//t"))
        .unwrap();
    rig.write([ActionRow { target: long, ..action("a", 0) }]).await;
    for count in 1..40 {
        rig.write([ActionRow { target: "//t".into(), ..action("a", 1) }]).await;
        let sums = rig.synced().await.read(|db| TARGETS.get(db, 20_000..20_001, "//t"));
        assert_eq!(sums.await.unwrap().exec_us, count);
    }
}
