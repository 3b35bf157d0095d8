//! The health check for recorded rows that stay in the journal, because their compaction fails or
//! cannot keep up.

use std::time::Duration;

use bbb_flags::test_timers::COMPACTION;
use bbb_row_archive::{RowArchive, Segment};
use bbb_rows::Timestamp;
use tokio::time::sleep;

use super::{NodeHealth, kinds::COMPACTION_BEHIND};

const CHECK_EVERY: Duration = Duration::from_mins(30);
/// A segment is usually compacted after one hour, and deleted before it is two hours old.
const OVERDUE_AFTER: Duration = Duration::from_hours(3);
/// After a downtime or an outage, old segments take this many checks to disappear.
const PATIENT_CHECKS: u32 = 2;

/// Reports until the future is dropped.
pub(super) async fn watch(archive: RowArchive, health: NodeHealth) {
    let mut overdue_checks = 0;
    loop {
        sleep(COMPACTION.shorten(CHECK_EVERY)).await;
        // A failing bucket has its own finding.
        let Ok(segments) = Segment::list(&archive, None).await else { continue };
        let age = |segment: &Segment| {
            Duration::from_micros(Timestamp::now().micros_since(segment.written))
        };
        let overdue = segments.partition_point(|segment| age(segment) > OVERDUE_AFTER);
        overdue_checks = if overdue == 0 { 0 } else { overdue_checks + 1 };
        let cause = segments.first().filter(|_| overdue_checks > PATIENT_CHECKS).map(|oldest| {
            let hours = age(oldest).as_secs() / 3600;
            format!("segments that have stayed in the journal for 3 to {hours} hours: {overdue}")
        });
        health.report(&COMPACTION_BEHIND, cause);
    }
}
