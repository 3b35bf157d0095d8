//! Loads one day of the row archive into the index, for the updater: first the summaries in its
//! Parquet files, then the journal segments that are not compacted yet.
//!
//! The rows and the list of their sources change in one transaction, so each row is counted once.
//! A new file whose rows are counted already only replaces the places where they are found. Sums
//! cannot be undone, so the day is loaded afresh if rows have disappeared.

mod loaded_day;

use std::{cmp::Reverse, mem::take, ops::Range, sync::Arc, time::Duration};

use bbb_row_archive::{
    Day, DayFile, Footer, GroupLayout, IndexBlock, KeyCollector, RowArchive, RowSummary as _,
    Segment, SegmentLines, SegmentSet, Tombstones,
};
use bbb_rows::RowTable;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rusqlite::Connection;
use tokio::time::Instant;

pub(crate) use self::loaded_day::{ListedDay, LoadedDay};
use crate::{
    batches::{self, BatchSource},
    error::Result,
    sqlite::{AsyncConnection, to_json},
    summary::IndexSummary,
};

const CONCURRENT_REQUESTS: usize = 16;
/// The summary of rows is applied when it reaches this size, and at the end.
const MAX_SUMMARY_BYTES: usize = 16 << 20;
/// A large day is loaded in transactions of about this length, so that queries see it grow.
const COMMIT_AFTER: Duration = Duration::from_secs(3);
/// With more objects to load than this, the list of builds is loaded before all else.
const MANY_OBJECTS: usize = 64;

/// One transaction of the loading of a day.
pub(crate) struct DayLoad<'a> {
    pub(crate) session: &'a AsyncConnection,
    pub(crate) archive: &'a RowArchive,
    pub(crate) tombstones: &'a Arc<Tombstones>,
    pub(crate) day: Day,
    pub(crate) listed: &'a ListedDay,
    pub(crate) loaded: &'a mut LoadedDay,
    pub(crate) started: Instant,
}

#[derive(PartialEq, Eq)]
enum Progress {
    Done,
    OutOfTime,
    /// The sums may count rows that the archive has no more.
    MustStartOver,
}

impl DayLoad<'_> {
    /// Brings the day nearer to its listing, or leaves it as it was.
    pub(crate) async fn run(mut self) -> Result<()> {
        let day = self.day;
        let outcome = self.transact().await;
        if outcome.is_err() {
            let roll_back = move |db: &mut Connection| {
                if !db.is_autocommit() {
                    db.execute_batch("ROLLBACK")?;
                }
                LoadedDay::read(db, day)
            };
            *self.loaded = self.session.run(roll_back).await?;
        }
        outcome
    }

    async fn transact(&mut self) -> Result<()> {
        let day = self.day;
        self.session.run(|db| db.execute_batch("BEGIN")).await?;
        if self.advance().await? == Progress::MustStartOver {
            *self.loaded = LoadedDay::default();
            self.session.run(move |db| delete_day(db, day)).await?;
            self.advance().await?;
        }
        let commit = move |db: &mut Connection| {
            db.execute("REPLACE INTO days VALUES (?)", [day.0])?;
            db.execute_batch("COMMIT")
        };
        self.session.run(commit).await
    }

    async fn advance(&mut self) -> Result<Progress> {
        let listed = self.listed;
        if !self.loaded.has_only_listed_files(listed) {
            return Ok(Progress::MustStartOver);
        }
        let missing =
            self.missing_files(RowTable::ALL).len() + self.missing_segments(RowTable::ALL).len();
        let first: &[_] = if missing > MANY_OBJECTS { &[RowTable::Invocations] } else { &[] };
        for tables in [first, RowTable::ALL] {
            let mut progress = self.add_files(self.missing_files(tables)).await?;
            if progress == Progress::Done {
                progress = self.add_segments(self.missing_segments(tables), tables).await?;
            }
            if progress != Progress::Done {
                return Ok(progress);
            }
        }
        Ok(if self.loaded.has_only_listed_segments(listed) {
            Progress::Done
        } else {
            Progress::MustStartOver
        })
    }

    /// Each table's first file, and then the sealed ones, the latest first.
    fn missing_files(&self, tables: &[RowTable]) -> Vec<DayFile> {
        let is_missing =
            |file: &&DayFile| tables.contains(&file.table) && !self.loaded.has_file(file);
        let mut files: Vec<_> = self.listed.files.iter().filter(is_missing).cloned().collect();
        files.sort_by_key(|file| file.sealed.map(Reverse));
        files
    }

    fn missing_segments(&self, tables: &[RowTable]) -> Vec<Segment> {
        let is_missing =
            |it: &Segment| self.loaded.missing_tables(*it).any(|table| tables.contains(&table));
        self.listed.segments.iter().copied().filter(is_missing).collect()
    }

    async fn add_files(&mut self, files: Vec<DayFile>) -> Result<Progress> {
        let archive = self.archive;
        let mut footers =
            stream::iter(files).map(|file| file.footer(archive)).buffered(CONCURRENT_REQUESTS / 2);
        while let Some(footer) = footers.try_next().await? {
            match self.add_file(&footer).await? {
                Progress::Done if self.started.elapsed() < COMMIT_AFTER => {}
                Progress::Done => return Ok(Progress::OutOfTime),
                other => return Ok(other),
            }
        }
        Ok(Progress::Done)
    }

    async fn add_file(&mut self, footer: &Footer) -> Result<Progress> {
        let DayFile { table, sealed, .. } = footer.file;
        let segments = footer.segments();
        let known = self.loaded.table(table);
        let repeats_sealed = known.in_sealed_files.overlaps(segments);
        if sealed.is_none() && (repeats_sealed || !segments.includes(&known.in_first_file)) {
            return Ok(Progress::MustStartOver);
        }
        if sealed.is_some() && (repeats_sealed || known.in_first_file.overlaps(segments)) {
            // Two compactors have raced. The journal keeps this file's segments until its repair.
            return self.record_file(&footer.file, SegmentSet::default()).await;
        }
        // The file's sums cover all its rows, so they are of use only if none is counted yet.
        let is_counted = sealed.is_none() && self.loaded.version(&footer.file).is_some()
            || self.loaded.table(table).journal.iter().any(|it| segments.contains(*it));
        if is_counted {
            let progress = self.remove_replaced_batches(footer).await?;
            if progress != Progress::Done {
                return Ok(progress);
            }
        }
        match footer.blocks(IndexSummary::VERSION, self.tombstones) {
            Some(blocks) => self.add_blocks(footer, blocks, is_counted).await?,
            None if is_counted => return Ok(Progress::MustStartOver),
            None => self.add_row_groups(footer).await?,
        }
        self.record_file(&footer.file, segments.clone()).await
    }

    /// Counts the file's remaining rows from the journal, and removes the batches that it replaces.
    async fn remove_replaced_batches(&mut self, footer: &Footer) -> Result<Progress> {
        let table = footer.file.table;
        let is_in_file = |segment: &Segment| footer.segments().contains(*segment);
        let missing = self.missing_segments(&[table]).into_iter().filter(is_in_file).collect();
        if self.add_segments(missing, &[table]).await? == Progress::OutOfTime {
            return Ok(Progress::OutOfTime);
        }
        let segments = self.loaded.table(table).journal.iter().copied().filter(is_in_file);
        let sources: Vec<_> =
            segments.map(|it| it.to_string()).chain([footer.file.key().to_string()]).collect();
        let removed = self.session.run(move |db| batches::delete_from(db, table, &sources)).await?;
        let has_all = removed == footer.groups.iter().map(GroupLayout::rows).sum::<usize>();
        Ok(if has_all { Progress::Done } else { Progress::MustStartOver })
    }

    async fn record_file(&mut self, file: &DayFile, segments: SegmentSet) -> Result<Progress> {
        let values = (
            file.key().to_string(),
            file.day.0,
            file.table.name(),
            file.bytes.cast_signed(),
            to_json(file)?,
            to_json(&segments)?,
        );
        self.session
            .run(|db| db.execute("REPLACE INTO day_files VALUES (?, ?, ?, ?, ?, ?)", values))
            .await?;
        self.loaded.add_file(file, &segments);
        Ok(Progress::Done)
    }

    /// Loads the precomputed keys of a file, and its sums unless its rows are counted.
    async fn add_blocks(
        &self,
        footer: &Footer,
        blocks: &[Range<u64>],
        is_counted: bool,
    ) -> Result<()> {
        let mut layouts = footer.groups.clone().into_iter();
        for range in blocks {
            let bytes = footer.file.fetch(self.archive, range.clone()).await?;
            let file = footer.file.clone();
            let add = move |db: &mut Connection| -> Result<_> {
                let block = IndexBlock::decode(&bytes)?;
                for (keys, layout) in block.groups.iter().zip(&mut layouts) {
                    let source = BatchSource::RowGroup(file.clone(), layout);
                    batches::add(db, (file.table, file.day), file.key().as_ref(), keys, &source)?;
                }
                if !is_counted {
                    IndexSummary::decode(&block.summary)?.apply(db, file.day)?;
                }
                Ok(layouts)
            };
            layouts = self.session.run(add).await?;
        }
        Ok(())
    }

    /// Reads the rows of a file whose blocks have another version or predate a tombstone, a request
    /// to erase some rows.
    async fn add_row_groups(&self, footer: &Footer) -> Result<()> {
        let table = footer.file.table;
        let mut pending = self.pending_summary();
        for layout in &footer.groups {
            let source = || BatchSource::RowGroup(footer.file.clone(), layout.clone());
            let mut rows = source().rows(self.archive, table, None).await?;
            let (name, source) = (footer.file.key(), source());
            let add = move |db: &mut Connection| {
                pending.tombstones.scrub(&mut rows);
                let mut keys = KeyCollector::new(table);
                for row in &rows {
                    keys.add(row);
                    pending.summary.add(row);
                }
                pending.add_batch(db, table, name.as_ref(), keys, &source)
            };
            pending = self.session.run(add).await?;
        }
        self.session.run(move |db| pending.summary.apply(db, pending.day)).await
    }

    /// Loads the missing rows of `tables` from `segments`.
    async fn add_segments(
        &mut self,
        segments: Vec<Segment>,
        tables: &[RowTable],
    ) -> Result<Progress> {
        let archive = self.archive;
        let fetch =
            |segment: Segment| async move { segment.fetch(archive).await.map(|it| (segment, it)) };
        let mut fetched = stream::iter(segments).map(fetch).buffered(CONCURRENT_REQUESTS);
        let mut pending = self.pending_summary();
        let mut progress = Progress::Done;
        while progress == Progress::Done
            && let Some((segment, content)) = fetched.try_next().await?
        {
            let missing: Vec<_> =
                self.loaded.missing_tables(segment).filter(|it| tables.contains(it)).collect();
            for &table in &missing {
                self.loaded.table(table).journal.insert(segment);
            }
            pending = self
                .session
                .run(move |db| pending.add_segment(db, segment, &missing, &content))
                .await?;
            if self.started.elapsed() >= COMMIT_AFTER {
                progress = Progress::OutOfTime;
            }
        }
        self.session.run(move |db| pending.summary.apply(db, pending.day)).await?;
        Ok(progress)
    }

    fn pending_summary(&self) -> PendingSummary {
        PendingSummary {
            day: self.day,
            tombstones: Arc::clone(self.tombstones),
            summary: Box::default(),
        }
    }
}

/// Sums up the rows of many batches, because applying a summary costs the same for few rows as for
/// many.
struct PendingSummary {
    day: Day,
    tombstones: Arc<Tombstones>,
    summary: Box<IndexSummary>,
}

impl PendingSummary {
    fn add_segment(
        mut self,
        db: &Connection,
        segment: Segment,
        tables: &[RowTable],
        content: &[u8],
    ) -> Result<Self> {
        let skip = |error| {
            tracing::warn!(
                id = "segment_damaged", %segment, %error,
                "Skipping a damaged segment of the journal; pages lack its rows. Delete it from insight/v1/journal to end this warning"
            );
        };
        let Ok(lines) = SegmentLines::decode(content).map_err(skip) else { return Ok(self) };
        for &table in tables {
            let mut keys = KeyCollector::new(table);
            let mut damage = None;
            let content = lines.frame_by_build(table, &self.tombstones, |row| match row {
                Ok(row) => {
                    keys.add(row);
                    self.summary.add(row);
                }
                Err(error) => damage = Some(error),
            })?;
            if let Some(error) = damage {
                tracing::warn!(
                    id = "segment_damaged", %segment, %error,
                    "Skipping rows of a damaged segment of the journal; it is never compacted. Delete it from insight/v1/journal, which also removes its other rows"
                );
            }
            self = self.add_batch(
                db,
                table,
                &segment.to_string(),
                keys,
                &BatchSource::Segment(content),
            )?;
        }
        Ok(self)
    }

    /// Stores a batch whose rows are in the summary.
    fn add_batch(
        mut self,
        db: &Connection,
        table: RowTable,
        name: &str,
        keys: KeyCollector,
        source: &BatchSource,
    ) -> Result<Self> {
        batches::add(db, (table, self.day), name, &keys.finish()?, source)?;

        if self.summary.heap_bytes() >= MAX_SUMMARY_BYTES {
            take(&mut self.summary).apply(db, self.day)?;
        }
        Ok(self)
    }
}

/// Removes all that the index knows about `day`. The caller holds a transaction.
pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
    db.execute("DELETE FROM days WHERE day = ?", [day.0])?;
    db.execute("DELETE FROM day_files WHERE day = ?", [day.0])?;
    batches::delete_day(db, day)?;
    IndexSummary::delete_day(db, day)
}
