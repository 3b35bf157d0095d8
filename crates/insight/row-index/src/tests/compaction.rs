//! Tests that every row is counted once, whatever happens to the compactors that move rows from
//! segments (objects of new rows) into Parquet day files.

use std::{assert_matches, ops::Range, pin::pin, sync::Arc, time::Duration};

use bbb_row_archive::{CompactionSchedule, Day, DayFile, Error};
use bbb_rows::{AnyRow, InvocationRow, RowTable, Timestamp};

use super::{
    faults::{DamagedReads, Stop, connect},
    rig::*,
};
use crate::{BuildFilter, Compactor};

async fn write_two_tables(rig: &Rig, numbers: Range<u64>) {
    let rows = actions("a", numbers).into_iter().map(AnyRow::from);
    rig.write(rows.chain([invocation("a", "ci", 0).into()])).await;
}

/// Stops a compactor at each of its requests in turn, lets a second one add a late segment, and
/// then resumes or kills the first.
async fn interrupt_at_every_request(new_rig: fn() -> Rig, resumes: bool) {
    for step in 0.. {
        let rig = new_rig();
        write_two_tables(&rig, 0..3).await;
        rig.pass(MUCH_LATER).await;
        write_two_tables(&rig, 3..6).await;
        let (client, archive) = connect(&rig.objects);
        let stop = Arc::new(Stop { at: step, ..Stop::default() });
        client.set_script(Arc::clone(&stop));
        let first = Compactor::new(archive);
        let mut pass = pin!(first.pass(rig.schedule, MUCH_LATER));
        tokio::select! {
            () = stop.reached.notified() => {}
            outcome = &mut pass => return assert!(outcome.is_ok() && step > 10, "{outcome:?} after {step} requests"),
        }
        println!("stopped at request {step}");
        rig.assert_actions(0..6).await;
        write_two_tables(&rig, 6..9).await;
        rig.pass(MUCH_LATER).await;
        // The new files have not settled, so this pass must keep the segments.
        rig.pass(Timestamp::now()).await;
        if resumes {
            stop.resume.notify_one();
            assert_matches!(pass.await, Ok(()) | Err(Error::Changed(_)));
        }
        rig.assert_actions(0..9).await;
        rig.peer().assert_actions(0..9).await;
        // Each pass repairs one file with duplicates.
        rig.pass(MUCH_LATER).await;
        rig.compact().await;
        assert_eq!(rig.rows_in_files(RowTable::Actions).await, 9);
        rig.assert_actions(0..9).await;
        // One for each `write_two_tables`.
        assert_eq!(rig.count(RowTable::Invocations).await, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn survives_a_crash_at_every_request() {
    interrupt_at_every_request(Rig::new, false).await;
    interrupt_at_every_request(Rig::sealing, false).await;
}

#[tokio::test(start_paused = true)]
async fn survives_a_second_compactor_overtaking_at_every_request() {
    interrupt_at_every_request(Rig::new, true).await;
    interrupt_at_every_request(Rig::sealing, true).await;
}

#[tokio::test(start_paused = true)]
async fn ignores_a_segment_that_is_written_again_after_its_deletion() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    let key = format!("journal/{}", rig.segments().await[0]);
    let content = rig.get(&key).await;
    rig.compact().await;
    rig.put(&key, content.into()).await;
    rig.assert_actions(0..3).await;
    rig.compact().await;
    rig.assert_actions(0..3).await;
}

#[tokio::test(start_paused = true)]
async fn does_not_copy_a_row_group_that_arrives_damaged() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    rig.compact().await;
    rig.write(actions("a", 3..6)).await;
    let (client, archive) = connect(&rig.objects);
    client.set_script(Arc::new(DamagedReads));
    assert_matches!(Compactor::new(archive).pass(HOURLY, MUCH_LATER).await, Err(Error::Damaged(_)));
    rig.compact().await;
    rig.assert_actions(0..6).await;
}

#[tokio::test(start_paused = true)]
async fn extends_a_file_that_takes_several_upload_parts() {
    let rig = Rig::new();
    let mut noise = vec![0; 11 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise.iter_mut().for_each(|byte| *byte &= 0x7f);
    // Without an id these are no builds, which keeps the test fast.
    let row = |text: &[u8]| InvocationRow {
        flags: str::from_utf8(text).unwrap().into(),
        ..invocation("", "ci", 0)
    };
    let mut rows: Vec<AnyRow> = noise.chunks(1 << 20).map(|text| row(text).into()).collect();
    Compactor::new(rig.archive.clone()).import(Day(START_US / DAY_US), rows.clone()).await.unwrap();
    rows.push(row(b"late").into());
    // The compactor copies a file only for an addition that is worth it.
    rows.push(rows[0].clone());
    rig.write(rows[rows.len() - 2..].to_vec()).await;
    rig.compact().await;
    let footer =
        DayFile::list(&rig.archive).await.unwrap().remove(0).footer(&rig.archive).await.unwrap();
    assert!(footer.file.bytes > 8 << 20);
    let mut read = Vec::new();
    for group in &footer.groups {
        let bytes = footer.file.fetch(&rig.archive, group.range.clone()).await.unwrap();
        read.extend(group.decode(&bytes, None).unwrap());
    }
    assert!(read == rows);
}

#[tokio::test(start_paused = true)]
async fn expires_whole_days_from_files_segments_and_index() {
    let rig = Rig::new();
    rig.write([invocation("a", "ci", 0), invocation("c", "ci", 2)]).await;
    rig.compact().await;
    rig.write([invocation("b", "ci", 1)]).await;
    assert_eq!(rig.ids(BuildFilter::default()).await, "cba");
    let schedule = CompactionSchedule::hourly(Duration::from_micros(DAY_US as u64));
    // At the end of day 3, all of days 0 and 1 is more than a day old, but not all of day 2.
    let now = Timestamp(START_US + 4 * DAY_US - 1);
    Compactor::new(rig.archive.clone()).pass(schedule, now).await.unwrap();
    assert_eq!(rig.ids(BuildFilter::default()).await, "c");
}
