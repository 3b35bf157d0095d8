//! Tests that a forgotten build or user name is gone from the row archive and from every index.

use bbb_row_archive::{DayFile, ForgetSubject, IndexBlock, RowSummary as _, Tombstones};
use bbb_rows::{InvocationRow, RowTable, TestRow, Timestamp};

use super::rig::*;
use crate::{BuildFilter, IndexSummary};

async fn forget(rig: &Rig, subject: ForgetSubject) -> bool {
    let builds = rig.index.builds_of(subject).await.unwrap();
    rig.index.forget(subject, builds).await.unwrap()
}

/// Where `text` occurs, after decompression.
async fn locations_of(rig: &Rig, text: &str) -> Vec<&'static str> {
    rig.synced().await;
    let mut contents = Vec::new();
    for segment in rig.segments().await {
        let content = segment.fetch(&rig.archive).await.unwrap();
        contents.push(("segments", zstd::decode_all(&content[..]).unwrap()));
    }
    for file in DayFile::list(&rig.archive).await.unwrap() {
        let footer = file.clone().footer(&rig.archive).await.unwrap();
        for group in &footer.groups {
            let rows =
                group.decode(&file.fetch(&rig.archive, group.range.clone()).await.unwrap(), None);
            contents.push(("rows", serde_json::to_vec(&rows.unwrap()).unwrap()));
        }
        for range in footer.blocks(IndexSummary::VERSION, &Tombstones::default()).unwrap() {
            let block = IndexBlock::decode(&file.fetch(&rig.archive, range.clone()).await.unwrap());
            contents.push(("blocks", postcard::to_vec(&block.unwrap()).unwrap()));
        }
    }
    for file in std::fs::read_dir(rig.folder.path()).unwrap() {
        contents.push(("index", std::fs::read(file.unwrap().path()).unwrap()));
    }
    contents.retain(|(_, bytes)| String::from_utf8_lossy(bytes).contains(text));
    let mut locations: Vec<_> = contents.into_iter().map(|(location, _)| location).collect();
    locations.sort_unstable();
    locations.dedup();
    locations
}

const EVERYWHERE: [&str; 4] = ["blocks", "index", "rows", "segments"];

#[tokio::test(start_paused = true)]
async fn forgets_a_build_in_sealed_files() {
    let rig = Rig::sealing();
    for numbers in [0..3, 3..6, 6..9] {
        rig.write([actions("a", numbers.clone()), actions("unwanted", numbers)].concat()).await;
        rig.compact().await;
    }
    assert_eq!(DayFile::list(&rig.archive).await.unwrap().len(), 3);
    assert!(forget(&rig, ForgetSubject::build("unwanted")).await);
    assert_eq!(locations_of(&rig, "unwanted").await, [""; 0]);
    rig.assert_actions(0..9).await;
}

#[tokio::test(start_paused = true)]
async fn forgets_a_build_and_its_late_rows() {
    let rig = Rig::new();
    let peer = rig.peer();
    rig.write([actions("a", 0..3), actions("unwanted", 0..3)].concat()).await;
    rig.write([invocation("unwanted", "ci", 1)]).await;
    rig.compact().await;
    rig.write([actions("a", 3..6), actions("unwanted", 3..6)].concat()).await;
    assert_eq!(locations_of(&peer, "unwanted").await, EVERYWHERE);

    assert!(!forget(&rig, ForgetSubject::build("misspelt")).await);
    assert!(forget(&rig, ForgetSubject::build(" Unwanted")).await);
    assert_eq!(locations_of(&peer, "unwanted").await, [""; 0]);
    assert!(forget(&rig, ForgetSubject::build("unwanted")).await, "a request can be repeated");

    rig.write(actions("unwanted", 6..9)).await;
    assert_eq!(locations_of(&rig, "unwanted").await, ["segments"]);
    rig.compact().await;
    assert_eq!(locations_of(&rig, "unwanted").await, [""; 0]);
    peer.assert_actions(0..6).await;
}

#[tokio::test(start_paused = true)]
async fn forgets_a_name_and_keeps_the_builds() {
    let rig = Rig::new();
    let peer = rig.peer();
    let InvocationRow { ts, invocation: id, branch, .. } = invocation("a", "dev1", 0);
    rig.write([TestRow { ts, invocation: id, branch, ..TestRow::default() }]).await;
    rig.write([invocation("a", "dev1", 0), invocation("b", "dev2", 1)]).await;
    rig.write([InvocationRow { branch: "dev1/fix".into(), ..invocation("e", "ci", 9) }]).await;
    rig.compact().await;
    let fast_clock = Timestamp(Timestamp::now().0 + DAY_US / 2);
    rig.write([InvocationRow { started: fast_clock, ..invocation("c", "dev1", 2) }]).await;
    assert_eq!(locations_of(&peer, "dev1").await, EVERYWHERE);

    assert!(forget(&rig, ForgetSubject::user("DEV1")).await);
    assert_eq!(locations_of(&peer, "dev1").await, [""; 0]);
    assert_eq!(peer.count(RowTable::Tests).await, 1);

    let started = Timestamp(Timestamp::now().0 + DAY_US);
    rig.write([InvocationRow { started, ..invocation("d", "dev1", 3) }]).await;
    for (user, ids) in [("<forgotten>", "ca"), ("dev2", "b"), ("dev1", "d")] {
        assert_eq!(
            peer.ids(BuildFilter { user: Some(user.into()), ..BuildFilter::default() }).await,
            ids
        );
    }
}

#[tokio::test(start_paused = true)]
async fn scrubs_a_file_that_a_slow_compactor_brings_back() {
    let rig = Rig::new();
    rig.write([actions("a", 0..3), actions("unwanted", 0..3)].concat()).await;
    rig.compact().await;
    let key = "tables/actions/dt=2024-10-04/day.parquet";
    let old = rig.get(key).await;
    assert!(forget(&rig, ForgetSubject::build("unwanted")).await);
    rig.put(key, old.into()).await;
    assert_eq!(locations_of(&rig, "unwanted").await, ["blocks", "rows"]);
    rig.pass(Timestamp::now()).await;
    assert_eq!(locations_of(&rig, "unwanted").await, [""; 0]);
}
