//! Compacts journal [`Segment`]s into Parquet [`DayFile`]s, deletes expired days, and rewrites
//! objects to erase the builds and user names that [`Tombstone`]s ask to forget. Every node that
//! records rows runs it periodically.
//!
//! Any number of compactors may run, and each may stop at any request:
//! - A new version of a file contains all segments of the version that it was made from.
//! - It is written only if that version was still current one request earlier. Two writers can both
//!   pass this check, and the later one then undoes the additions of the other.
//! - So a segment is deleted only after the files that contain it have stayed unchanged for
//!   [`CompactionSchedule::delete_segments_after`], when no such write can be under way.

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
use tokio::time::{Instant, sleep, timeout};

use crate::{
    archive::RowArchive,
    day::Day,
    day_file::{DayFile, DayWriter, Footer, RowSummary},
    error::{Error, Result, blocking},
    segment::{Segment, decode_rows, encode_rows, schema_version},
    segment_set::SegmentSet,
    tombstone::{Tombstone, Tombstones},
};

/// The object whose age tells other nodes that a pass has begun. It is not a lock, and only avoids
/// duplicate work.
const LAST_PASS_MARKER: &str = "compactor";

const CONCURRENT_REQUESTS: usize = 8;

/// S3 dates a multipart upload by its start, so writing a file must take much less than
/// [`CompactionSchedule::delete_segments_after`].
const WRITE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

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
}

impl CompactionSchedule {
    /// Compacts about once an hour.
    pub const fn hourly(keep: Duration) -> Self {
        Self {
            pass_every: Duration::from_secs(10 * 60),
            compact_after: Duration::from_secs(50 * 60),
            delete_segments_after: Duration::from_secs(30 * 60),
            keep,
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
                        tracing::warn!(%error, "Failed to compact recorded rows; they stay in the journal");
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
        for &day in days.range(first_day..) {
            let files: Vec<_> = files.iter().filter(|file| file.day == day).cloned().collect();
            // A competing write may still replace a recent file, so its day has to wait.
            if files.iter().any(|file| file.modified > before(now, schedule.delete_segments_after))
            {
                continue;
            }
            // Compacting a segment of a newer release would lose the columns that this one does not
            // know.
            let can_compact =
                |segment: &Segment| segment.day == day && segment.schema <= schema_version();
            let segments = segments.iter().copied().filter(can_compact).collect();
            let due = before(now, schedule.compact_after);
            outcome = outcome.and(self.compact_day(day, files, segments, due, &tombstones).await);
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
            tables_of(segment).any(|table| tombstone.affects(table, segment.day))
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
        let mut tables = BTreeMap::new();
        for row in rows {
            let (writer, batch) = match tables.entry(row.table()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let writer = DayWriter::<S>::new(
                        &self.archive,
                        row.table(),
                        day,
                        None,
                        &Arc::default(),
                    )?;
                    entry.insert((writer, Vec::new()))
                }
            };
            batch.push(row);
            if batch.len() == IMPORT_BATCH_ROWS {
                writer.add(Arc::default(), std::mem::take(batch)).await?;
            }
        }
        for (mut writer, batch) in tables.into_values() {
            writer.add(Arc::default(), batch).await?;
            writer.commit(SegmentSet::default()).await?;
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
        self.archive.put(&marker, Bytes::new()).await?;
        // With the earlier of both clocks, one clock that runs ahead deletes nothing early.
        self.pass(schedule, marked_at().await?.min(Timestamp::now())).await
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

    /// Deletes the segments that the unchanged `files` contain, and adds the others if one was
    /// written before `due`.
    async fn compact_day(
        &self,
        day: Day,
        files: Vec<DayFile>,
        segments: Vec<Segment>,
        due: Timestamp,
        tombstones: &Arc<Tombstones>,
    ) -> Result<()> {
        let mut footers = BTreeMap::new();
        for file in files {
            footers.insert(file.table, file.footer(&self.archive).await?);
        }
        let lacks = |table, segment: Segment| {
            segment.has(table)
                && footers.get(&table).is_none_or(|old| !old.segments().contains(segment))
        };
        let (pending, compacted): (Vec<_>, Vec<_>) = segments
            .into_iter()
            .partition(|&segment| tables_of(segment).any(|table| lacks(table, segment)));
        let mut outcome = self.delete(compacted.into_iter().map(Segment::key).collect()).await;
        if pending.iter().all(|segment| segment.written > due) {
            return outcome;
        }
        for &table in RowTable::ALL {
            if pending.iter().any(|&segment| lacks(table, segment)) {
                outcome = outcome
                    .and(self.write(table, day, footers.get(&table), &pending, tombstones).await);
            }
        }
        outcome
    }

    /// Writes the successor of `old`, with the rows of those `segments` that it lacks.
    async fn write(
        &self,
        table: RowTable,
        day: Day,
        old: Option<&Footer>,
        segments: &[Segment],
        tombstones: &Arc<Tombstones>,
    ) -> Result<()> {
        let mut writer =
            DayWriter::<S>::new(&self.archive, table, day, old.map(|old| &old.file), tombstones)?;
        let written = timeout(WRITE_TIMEOUT, self.fill(&mut writer, table, old, segments)).await;
        let written = written
            .unwrap_or_else(|_| Err(Error::Unavailable("writing a day file took too long".into())));
        if written.is_err() {
            writer.abort().await;
        }
        written
    }

    async fn fill(
        &self,
        writer: &mut DayWriter<S>,
        table: RowTable,
        old: Option<&Footer>,
        segments: &[Segment],
    ) -> Result<()> {
        let started = Instant::now();
        let mut contained = old.map(|old| old.segments().clone()).unwrap_or_default();
        if let Some(old) = old {
            writer.carry_over(&self.archive, old).await?;
        }
        let lacking = segments.iter().copied().filter(|&segment| !contained.contains(segment));
        let (needed, unrelated): (Vec<_>, Vec<_>) = lacking.partition(|segment| segment.has(table));
        // The set stores ranges of segment numbers, so leaving these out would split its ranges.
        unrelated.into_iter().for_each(|segment| contained.insert(segment));
        let fetch = |segment: Segment| async move {
            segment.fetch(&self.archive).await.map(|content| (segment, content))
        };
        let mut fetched = stream::iter(needed).map(fetch).buffered(CONCURRENT_REQUESTS);
        while let Some((segment, content)) = fetched.try_next().await? {
            match blocking(move || decode_rows(&content, table, None)).await {
                Ok(rows) => {
                    writer.add(segment.to_string().into(), rows).await?;
                    contained.insert(segment);
                }
                Err(error) => {
                    tracing::warn!(%segment, %error, "Skipping a damaged segment of the journal");
                }
            }
            // Commits well before the timeout. Later passes add the remaining segments.
            if started.elapsed() > WRITE_TIMEOUT / 2 {
                break;
            }
        }
        writer.commit(contained).await
    }

    /// Rewrites the files that have not applied a tombstone written at or after `since`.
    async fn erase_from_files(
        &self,
        files: &[DayFile],
        tombstones: &Arc<Tombstones>,
        since: Timestamp,
    ) -> Result<()> {
        let mut outcome = Ok(());
        for &DayFile { table, day, .. } in files {
            if tombstones.all.iter().any(|one| one.written >= since && one.affects(table, day)) {
                match self.erase_from_file(table, day, tombstones).await {
                    Err(error @ Error::Unavailable(_)) => return Err(error),
                    other => outcome = outcome.and(other),
                }
            }
        }
        outcome
    }

    async fn erase_from_file(
        &self,
        table: RowTable,
        day: Day,
        tombstones: &Arc<Tombstones>,
    ) -> Result<()> {
        let Some(current) = DayFile::find(&self.archive, table, day).await? else { return Ok(()) };
        let old = current.footer(&self.archive).await?;
        if old.has_applied(tombstones) {
            return Ok(());
        }
        self.write(table, day, Some(&old), &[], tombstones).await
    }

    async fn erase_from_segment(
        &self,
        segment: Segment,
        tombstones: Arc<Tombstones>,
    ) -> Result<()> {
        let content = segment.fetch(&self.archive).await?;
        let scrubbed = blocking(move || {
            let mut rows = Vec::new();
            for table in tables_of(segment) {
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

fn tables_of(segment: Segment) -> impl Iterator<Item = RowTable> {
    RowTable::ALL.iter().copied().filter(move |&table| segment.has(table))
}

fn before(time: Timestamp, span: Duration) -> Timestamp {
    Timestamp(time.0.saturating_sub(i64::try_from(span.as_micros()).unwrap_or(i64::MAX)))
}
