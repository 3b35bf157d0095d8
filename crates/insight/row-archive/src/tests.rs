//! Tests of names, of the schedule of compaction and of retention. Those with crashes and an index
//! are in `bbb-row-index`.

use std::{assert_matches, sync::Arc, time::Duration};

use bbb_rows::{ActionRow, AnyRow, InvocationRow, Recorder, RowTable, Timestamp};
use bytes::Bytes;
use object_store::{memory::InMemory, path::Path};

use super::*;

const MINUTE_US: i64 = 60_000_000;
const DAY_US: i64 = 24 * 60 * MINUTE_US;
/// The start of 2024-10-04.
const MIDNIGHT_US: i64 = 20_000 * DAY_US;

#[derive(Default)]
struct NoSummary;

impl RowSummary for NoSummary {
    const VERSION: u32 = 1;

    fn add(&mut self, _: &AnyRow) {}

    fn heap_bytes(&self) -> usize {
        0
    }

    fn encode(self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn decode(_: &[u8]) -> Result<Self> {
        Ok(Self)
    }
}

fn archive() -> RowArchive {
    RowArchive::new(Arc::new(InMemory::new()))
}

fn action(ts_us: i64) -> AnyRow {
    ActionRow { ts: Timestamp(ts_us), ..ActionRow::default() }.into()
}

async fn write(archive: &RowArchive, rows: Vec<AnyRow>) {
    let writer = RowWriter::new(archive.clone(), Recorder::off(), 1 << 20);
    writer.append(rows).await;
    writer.flush().await.unwrap();
}

/// Runs a pass, and returns the dates of the segments and of the day files that are left.
async fn pass(archive: &RowArchive, keep: Duration, now_us: i64) -> [Vec<String>; 2] {
    let compactor = Compactor::<NoSummary>::new(archive.clone());
    compactor.pass(CompactionSchedule::hourly(keep), Timestamp(now_us)).await.unwrap();
    [
        Segment::list(archive, None).await.unwrap().iter().map(|it| it.day.to_string()).collect(),
        DayFile::list(archive).await.unwrap().iter().map(|it| it.day.to_string()).collect(),
    ]
}

async fn store_tombstone(archive: &RowArchive, subject: ForgetSubject, written_us: i64) {
    let tombstone = Tombstone { subject, written: Timestamp(written_us), days: Day(0)..=Day(0) };
    archive.put(&tombstone.key(), Bytes::new()).await.unwrap();
}

#[tokio::test]
async fn stored_names_never_change() {
    let (written, day) = (Timestamp(7), Day(20_000));
    let segment = Segment { written, writer: 0xab, number: 10, day, tables: 0x11, schema: 12 };
    let name = "0000000000000007_00000000000000ab_10_2024-10-04_11_12.jsonl.zst";
    assert_eq!(segment.key(), Path::from(format!("journal/{name}")));
    assert_eq!(Segment::parse(&name.replace("_10_", "_010_")), None, "its key would be another");
    let tombstone = Tombstone { subject: ForgetSubject::user(" Ann"), written, days: Day(0)..=day };
    let hash = blake3::hash(b"ann");
    assert_eq!(tombstone.key().as_ref(), format!("forgotten/7_user_{hash}_1970-01-01_2024-10-04"));
    let archive = archive();
    Compactor::<NoSummary>::new(archive.clone()).import(day, [action(MIDNIGHT_US)]).await.unwrap();
    let files = DayFile::list(&archive).await.unwrap();
    assert_eq!(files[0].key().as_ref(), "tables/actions/dt=2024-10-04/day.parquet");
}

#[tokio::test]
async fn a_segment_has_the_rows_of_one_utc_day_whatever_a_clock_says() {
    let archive = archive();
    write(&archive, [i64::MIN, MIDNIGHT_US - 1, MIDNIGHT_US, i64::MAX].map(action).into()).await;
    let [segments, _] = pass(&archive, Duration::MAX, 0).await;
    assert_eq!(segments, ["1970-01-01", "2024-10-03", "2024-10-04", "9999-12-31"]);
}

#[tokio::test]
async fn a_segment_is_compacted_when_it_is_due_and_deleted_when_its_file_has_settled() {
    let archive = archive();
    write(&archive, vec![action(MIDNIGHT_US)]).await;
    let counts = async |now_us| pass(&archive, Duration::MAX, now_us).await.map(|it| it.len());
    let due_us = Segment::list(&archive, None).await.unwrap()[0].written.0 + 50 * MINUTE_US;
    assert_eq!(counts(due_us - 1).await, [1, 0]);
    assert_eq!(counts(due_us).await, [1, 1]);
    let settled_us = DayFile::list(&archive).await.unwrap()[0].modified.0 + 30 * MINUTE_US;
    assert_eq!(counts(settled_us - 1).await, [1, 1]);
    assert_eq!(counts(settled_us).await, [0, 1]);
}

#[tokio::test]
async fn a_day_expires_with_its_tombstones_once_all_of_it_is_old_and_other_objects_stay() {
    let archive = archive();
    let compactor = Compactor::<NoSummary>::new(archive.clone());
    compactor.import(Day(20_000), [action(MIDNIGHT_US)]).await.unwrap();
    write(&archive, vec![action(MIDNIGHT_US)]).await;
    store_tombstone(&archive, ForgetSubject::build("a"), MIDNIGHT_US).await;
    let others = ["journal/notes", "tables/actions/dt=2024-10-04/copy.parquet"].map(Path::from);
    for key in &others {
        archive.put(key, Bytes::new()).await.unwrap();
    }
    for (age_us, left) in [(3 * DAY_US - 1, 1), (3 * DAY_US, 0)] {
        let days = pass(&archive, Duration::from_hours(48), MIDNIGHT_US + age_us).await;
        assert_eq!(days.map(|it| it.len()), [left; 2]);
        assert_eq!(Tombstones::list(&archive).await.unwrap().all.len(), left);
    }
    for key in &others {
        assert!(archive.head(key).await.unwrap().is_some(), "{key}");
    }
}

#[tokio::test]
async fn a_file_is_not_replaced_if_another_writer_was_faster() {
    let (archive, key) = (archive(), Path::from("file"));
    let mut slow = archive.replace(key.clone(), None);
    slow.write(b"slow").await.unwrap();
    archive.put(&key, "fast".into()).await.unwrap();
    assert_matches!(slow.commit().await, Err(Error::Changed(_)));
    assert_eq!(archive.get(&key).await.unwrap(), "fast");
}

#[tokio::test]
async fn a_name_is_forgotten_as_a_whole_word_in_the_builds_started_so_far() {
    let archive = archive();
    store_tombstone(&archive, ForgetSubject::user("ann"), 10).await;
    let build = |started, user: &str, branch: &str| {
        let (started, user_name, branch) = (Timestamp(started), user.into(), branch.into());
        AnyRow::from(InvocationRow { started, user_name, branch, ..InvocationRow::default() })
    };
    let kept = [build(11, "ann", "ann/fix"), build(10, "anna", "planning")];
    let mut rows = vec![build(10, "Ann", "ANN/anna-ann"), kept[0].clone(), kept[1].clone()];
    assert!(Tombstones::list(&archive).await.unwrap().scrub(&mut rows));
    assert_eq!(rows[0], build(10, "<forgotten>", "<forgotten>/anna-<forgotten>"));
    assert_eq!(rows[1..], kept);
}

#[test]
fn a_filter_of_several_pages_has_every_key_and_few_others() {
    let label = |number| format!("//:{number}");
    let row = |number| ActionRow { target: label(number), ..ActionRow::default() }.into();
    let mut keys = KeyCollector::new(RowTable::Actions);
    (0..2000).for_each(|number| keys.add(&row(number)));
    let filter = keys.finish().unwrap().filter;
    let pages: Vec<_> = filter.chunks(FILTER_PAGE_BYTES).collect();
    let may_have = |number| {
        let key = LookupKey::Target(label(number));
        key.may_be_in(pages[key.page_selector() as usize % pages.len()])
    };
    assert!(pages.len() > 1 && (0..2000).all(may_have));
    assert!((2000..4000).filter(|number| may_have(*number)).count() < 20);
}
