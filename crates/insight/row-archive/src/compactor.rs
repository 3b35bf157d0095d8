//! Compacts journal [`Segment`]s into Parquet [`DayFile`]s, deletes expired days, and rewrites
//! objects to erase the builds and user names that [`Tombstone`]s ask to forget. Every node that
//! records rows runs it periodically.
//!
//! Any number of compactors may run, and each may stop at any request:
//! - A new version of a file contains all segments of the version that it was made from.
//! - A file is written only if the files of its table and day were unchanged a moment earlier. Two
//!   writers can both pass this check. One then undoes the additions of the other, or both seal the
//!   same segments.
//! - So a segment is deleted only after the files that contain it have stayed unchanged for
//!   [`CompactionSchedule::delete_segments_after`], when no such write can be under way.
//! - Of two files with the same segment, an index reads one. The later file is then rewritten
//!   without it.

mod sorter;
mod table_day;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    marker::PhantomData,
    sync::Arc,
    time::Duration,
};

use bbb_lifecycle::TaskGroup;
use bbb_rows::{AnyRow, RowTable, Timestamp};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use tokio::time::sleep;

use self::table_day::{Pass, TableDay};
use crate::{
    archive::RowArchive,
    day::Day,
    day_file::{AddRow, DayFile, DayWriter, Footer, RowSummary},
    error::{Error, Result, blocking},
    lines::{decode_rows, encode_rows},
    segment::{Segment, schema_version},
    segment_set::SegmentSet,
    tombstone::{Tombstone, Tombstones},
};

/// The object whose age tells other nodes that a pass has begun. It is not a lock, and only avoids
/// duplicate work.
const LAST_PASS_MARKER: &str = "compactor";

const CONCURRENT_REQUESTS: usize = 8;

/// How long passes check that a tombstone was applied, in case its request failed or lost a race.
const VERIFY_TOMBSTONES_FOR: Duration = Duration::from_secs(24 * 3600);

/// How many imported rows of a table are handed to the encoder at once.
const IMPORT_BATCH_ROWS: usize = 1024;

/// When a compactor acts.
#[derive(Clone, Copy, Debug)]
pub struct CompactionSchedule {
    /// The time between passes.
    pub pass_every: Duration,
    /// A day is compacted once its oldest pending segment is this old.
    pub compact_after: Duration,
    /// How long a file stays unchanged before its segments are deleted.
    pub delete_segments_after: Duration,
    /// A day is deleted once all of it is this old.
    pub keep: Duration,
    /// About the size of a sealed file, and the most that a pass copies to extend a day.
    pub file_bytes: u64,
}

impl CompactionSchedule {
    /// Compacts about once an hour.
    pub const fn hourly(keep: Duration) -> Self {
        Self {
            pass_every: Duration::from_secs(10 * 60),
            compact_after: Duration::from_secs(50 * 60),
            delete_segments_after: Duration::from_secs(30 * 60),
            keep,
            file_bytes: 40 << 20,
        }
    }
}

/// Maintains day files with summaries of the type `S`.
#[derive(Debug)]
pub struct Compactor<S> {
    archive: RowArchive,
    summary: PhantomData<fn() -> S>,
}

impl<S: RowSummary> Compactor<S> {
    /// A compactor that does nothing until it is called or spawned.
    pub fn new(archive: RowArchive) -> Self {
        Self { archive, summary: PhantomData }
    }

    /// Runs passes until `tasks` stops, skipping those that another node has just begun.
    pub fn spawn(self, schedule: CompactionSchedule, tasks: &TaskGroup) {
        let passes = async move {
            loop {
                sleep(schedule.pass_every.mul_f64(rand::random_range(1.0..1.2))).await;
                match self.pass_if_due(schedule).await {
                    Ok(()) => {}
                    Err(error @ Error::Damaged(_)) => {
                        tracing::warn!(
                            id = "compaction_failed", %error,
                            "Failed to compact recorded rows; they stay in the journal. Restore the damaged file, or delete it and lose its rows"
                        );
                    }
                    Err(error) => {
                        tracing::info!(%error, "Postponed the compaction of recorded rows");
                    }
                }
            }
        };
        tasks.spawn_until_stop("compactor", passes);
    }

    /// Does all that is due at `now`, a time of the object store's clock. A day that fails does not
    /// hold up the others.
    pub async fn pass(&self, schedule: CompactionSchedule, now: Timestamp) -> Result<()> {
        let tombstones = Arc::new(Tombstones::list(&self.archive).await?);
        let segments = Segment::list(&self.archive, None).await?;
        let files = DayFile::list(&self.archive).await?;
        let first_day = Day::of(before(now, schedule.keep));
        let mut outcome = self.expire(first_day, &segments, &files, &tombstones).await;
        let days: BTreeSet<_> = segments.iter().map(|segment| segment.day).collect();
        let pass = Pass { compactor: self, schedule, now, tombstones: &tombstones };
        for &day in days.range(first_day..) {
            // Compacting a segment of a newer release would lose the columns that this one does not
            // know.
            let can_compact =
                |segment: &Segment| segment.day == day && segment.schema <= schema_version();
            let segments: Vec<_> = segments.iter().copied().filter(can_compact).collect();
            outcome = outcome.and(self.compact_day(&pass, day, &files, &segments).await);
        }
        outcome.and(
            self.erase_from_files(&files, &tombstones, before(now, VERIFY_TOMBSTONES_FOR)).await,
        )
    }

    /// Stores a tombstone and removes its subject from the segments and the day files. It can be
    /// repeated after an error.
    pub async fn forget(&self, tombstone: &Tombstone) -> Result<()> {
        self.archive.put(&tombstone.key(), Bytes::new()).await?;
        let tombstones = Arc::new(Tombstones::list(&self.archive).await?);
        let mut segments = Segment::list(&self.archive, None).await?;
        segments.retain(|&segment| {
            segment.row_tables().any(|table| tombstone.affects(table, segment.day))
        });
        let mut outcome = Ok(());
        for segment in segments {
            match self.erase_from_segment(segment, Arc::clone(&tombstones)).await {
                // The segment was deleted after the listing. The day files have its rows, and are
                // rewritten below.
                Err(Error::Changed(_)) => {}
                Err(Error::Damaged(cause)) => {
                    outcome = Err(Error::Damaged(format!("delete {}: {cause}", segment.key())));
                }
                other => other?,
            }
        }
        let files = DayFile::list(&self.archive).await?;
        outcome.and(match self.erase_from_files(&files, &tombstones, tombstone.written).await {
            // Another compactor replaced a file meanwhile: try once more.
            Err(Error::Changed(_)) => {
                self.erase_from_files(&files, &tombstones, tombstone.written).await
            }
            other => other,
        })
    }

    /// Writes rows of any tables straight to the files of a day that has none yet.
    pub async fn import(&self, day: Day, rows: impl IntoIterator<Item = AnyRow>) -> Result<()> {
        let without_segment = |mut rows: Vec<AnyRow>| {
            move |add: &mut AddRow<'_>| rows.iter_mut().try_for_each(|row| add("", row))
        };
        let mut tables = BTreeMap::new();
        for row in rows {
            let (writer, batch) = match tables.entry(row.table()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let writer = DayWriter::<S>::new(
                        &self.archive,
                        (row.table(), day, None),
                        None,
                        &Arc::default(),
                    )?;
                    entry.insert((writer, Vec::new()))
                }
            };
            batch.push(row);
            if batch.len() == IMPORT_BATCH_ROWS {
                writer.add(without_segment(std::mem::take(batch))).await?;
            }
        }
        for (mut writer, batch) in tables.into_values() {
            writer.add(without_segment(batch)).await?;
            let filled = writer.finish(SegmentSet::default()).await;
            writer.commit(filled).await?;
        }
        Ok(())
    }

    async fn pass_if_due(&self, schedule: CompactionSchedule) -> Result<()> {
        let marker = Path::from(LAST_PASS_MARKER);
        let marked_at = || async {
            let meta = self.archive.head(&marker).await?;
            Result::<_>::Ok(Timestamp(meta.map_or(0, |meta| meta.last_modified.timestamp_micros())))
        };
        let age = Duration::from_micros(marked_at().await?.0.abs_diff(Timestamp::now().0));
        if age < schedule.pass_every {
            return Ok(());
        }
        self.mark_pass().await?;
        // With the earlier of both clocks, one clock that runs ahead deletes nothing early.
        self.pass(schedule, marked_at().await?.min(Timestamp::now())).await
    }

    async fn mark_pass(&self) -> Result<()> {
        self.archive.put(&LAST_PASS_MARKER.into(), Bytes::new()).await
    }

    async fn expire(
        &self,
        first_day: Day,
        segments: &[Segment],
        files: &[DayFile],
        tombstones: &Tombstones,
    ) -> Result<()> {
        let mut keys = Vec::new();
        keys.extend(segments.iter().filter(|one| one.day < first_day).map(|one| one.key()));
        keys.extend(files.iter().filter(|file| file.day < first_day).map(DayFile::key));
        keys.extend(
            tombstones
                .all
                .iter()
                .filter(|one| Day::of(one.written) < first_day)
                .map(Tombstone::key),
        );
        self.delete(keys).await
    }

    /// Deletes the `segments` that settled files contain, and adds the others if they are due.
    async fn compact_day(
        &self,
        pass: &Pass<'_, S>,
        day: Day,
        files: &[DayFile],
        segments: &[Segment],
    ) -> Result<()> {
        let mut tables = Vec::new();
        for &table in RowTable::ALL {
            if segments.iter().any(|segment| segment.has(table)) {
                tables.push(TableDay::read(pass, (table, day), files, segments).await?);
            }
        }
        let is_deletable = |it: &&Segment| tables.iter().all(|table| table.allows_deleting(**it));
        let deletable = segments.iter().filter(is_deletable).map(|segment| segment.key());
        let mut outcome = self.delete(deletable.collect()).await;
        let due = before(pass.now, pass.schedule.compact_after);
        let is_pending = |segment: Segment| tables.iter().any(|table| table.is_pending(segment));
        let is_due = segments.iter().any(|&segment| segment.written <= due && is_pending(segment));
        for mut table in tables {
            outcome = outcome.and(table.update(segments, is_due).await);
        }
        outcome
    }

    /// Replaces a file by one without what `tombstones` erase, and without the rows of the segments
    /// in `without`.
    async fn rewrite(
        &self,
        old: &Footer,
        without: SegmentSet,
        tombstones: &Arc<Tombstones>,
    ) -> Result<()> {
        let DayFile { table, day, sealed, .. } = old.file;
        if sealed.is_some() && without.includes(old.segments()) {
            return self.archive.delete(&old.file.key()).await;
        }
        let mut writer =
            DayWriter::<S>::new(&self.archive, (table, day, sealed), Some(&old.file), tombstones)?;
        let kept = old.segments().without(&without);
        let fill = async {
            writer.carry_over(&self.archive, old, &Arc::new(without)).await?;
            writer.finish(kept).await
        };
        let filled = fill.await;
        writer.commit(filled).await
    }

    /// Rewrites the files that have not applied a tombstone written at or after `since`.
    async fn erase_from_files(
        &self,
        files: &[DayFile],
        tombstones: &Arc<Tombstones>,
        since: Timestamp,
    ) -> Result<()> {
        let mut outcome = Ok(());
        for file @ &DayFile { table, day, .. } in files {
            if tombstones.all.iter().any(|one| one.written >= since && one.affects(table, day)) {
                match self.erase_from_file(file, tombstones).await {
                    Err(error @ Error::Unavailable(_)) => return Err(error),
                    other => outcome = outcome.and(other),
                }
            }
        }
        outcome
    }

    async fn erase_from_file(&self, file: &DayFile, tombstones: &Arc<Tombstones>) -> Result<()> {
        let Some(current) = DayFile::find(&self.archive, &file.key()).await? else { return Ok(()) };
        let old = current.footer(&self.archive).await?;
        if old.has_applied(tombstones) {
            return Ok(());
        }
        self.rewrite(&old, SegmentSet::default(), tombstones).await
    }

    async fn erase_from_segment(
        &self,
        segment: Segment,
        tombstones: Arc<Tombstones>,
    ) -> Result<()> {
        let content = segment.fetch(&self.archive).await?;
        let scrubbed = blocking(move || {
            let mut rows = Vec::new();
            for table in segment.row_tables() {
                rows.extend(decode_rows(&content, table, None)?);
            }
            tombstones.scrub(&mut rows).then(|| encode_rows(&rows)).transpose()
        });
        match scrubbed.await? {
            None => Ok(()),
            Some(_) if segment.schema > schema_version() => Err(Error::Newer(segment.to_string())),
            Some(content) => self.archive.put(&segment.key(), content).await,
        }
    }

    async fn delete(&self, keys: Vec<Path>) -> Result<()> {
        let deletes = stream::iter(keys).map(|key| async move { self.archive.delete(&key).await });
        deletes.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }
}

fn before(time: Timestamp, span: Duration) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(span.as_micros()).unwrap_or(i64::MAX)))
}
