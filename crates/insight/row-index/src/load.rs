//! Loads one day of the row archive into the index, for the updater: first the summaries in its
//! Parquet files, then the journal segments that are not compacted yet.
//!
//! The rows and the list of their sources change in one transaction, so each row is counted once.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use bbb_row_archive::{
    BatchKeys, Day, DayFile, Footer, IndexBlock, RowArchive, RowSummary as _, Segment, SegmentSet,
    Tombstones, decode_rows, encode_rows,
};
use bbb_rows::{AnyRow, RowTable};
use bytes::Bytes;
use futures::{StreamExt as _, future::try_join_all, stream};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::{
    batches::{self, BatchSource},
    error::Result,
    sqlite::{AsyncConnection, json_column, to_json},
    summary::IndexSummary,
};

const CONCURRENT_SEGMENTS: usize = 16;

/// The summary of rows is applied when it reaches this size, and at the end.
const MAX_SUMMARY_BYTES: usize = 8 << 20;

/// What the row archive holds of a day.
#[derive(Debug, Default)]
pub(crate) struct ListedDay {
    pub(crate) files: Vec<DayFile>,
    pub(crate) segments: Vec<Segment>,
}

/// What the index holds of a day.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LoadedDay {
    /// Each file with the segments that it contains.
    pub(crate) files: BTreeMap<RowTable, (DayFile, SegmentSet)>,
    /// The segments that were read for rows that the files lack.
    segments: SegmentSet,
}

impl LoadedDay {
    pub(crate) fn all(db: &Connection) -> rusqlite::Result<BTreeMap<Day, Self>> {
        let mut select = db.prepare("SELECT day, sources FROM days")?;
        select.query_map([], |row| Ok((Day(row.get(0)?), json_column(row, 1)?)))?.collect()
    }

    pub(crate) fn is_current(&self, listed: &ListedDay) -> bool {
        self.can_extend_to(listed)
            && listed.segments.iter().all(|&segment| self.missing_tables(segment).is_empty())
    }

    /// Whether the row archive differs at most by new segments.
    fn can_extend_to(&self, listed: &ListedDay) -> bool {
        let is_loaded = |file: &DayFile| {
            self.files.get(&file.table).is_some_and(|(old, _)| old.version == file.version)
        };
        // Each segment that was loaded must still be listed.
        let remaining = listed.segments.iter().filter(|&&segment| self.segments.contains(segment));
        self.files.len() == listed.files.len()
            && listed.files.iter().all(is_loaded)
            && remaining.count() == self.segments.count()
    }

    /// The tables whose rows in `segment` the index lacks.
    fn missing_tables(&self, segment: Segment) -> Vec<RowTable> {
        if self.segments.contains(segment) {
            return Vec::new();
        }
        let is_in_file =
            |table| self.files.get(&table).is_some_and(|(_, set)| set.contains(segment));
        RowTable::ALL
            .iter()
            .copied()
            .filter(|&table| segment.has(table) && !is_in_file(table))
            .collect()
    }
}

/// The loading of one day.
pub(crate) struct DayLoad<'a> {
    pub(crate) session: &'a AsyncConnection,
    pub(crate) archive: &'a RowArchive,
    pub(crate) tombstones: &'a Arc<Tombstones>,
    pub(crate) day: Day,
}

impl DayLoad<'_> {
    /// Brings the day from `loaded` to `listed`, or leaves it as it was.
    pub(crate) async fn run(&self, loaded: LoadedDay, listed: &ListedDay) -> Result<LoadedDay> {
        let outcome = self.transact(loaded, listed).await;
        if outcome.is_err() {
            self.session
                .run(|db| if db.is_autocommit() { Ok(()) } else { db.execute_batch("ROLLBACK") })
                .await?;
        }
        outcome
    }

    async fn transact(&self, mut loaded: LoadedDay, listed: &ListedDay) -> Result<LoadedDay> {
        let day = self.day;
        let mut pending = PendingSummary {
            day,
            tombstones: Arc::clone(self.tombstones),
            summary: Box::default(),
        };
        self.session.run(|db| db.execute_batch("BEGIN")).await?;
        if !loaded.can_extend_to(listed) {
            loaded = LoadedDay::default();
            self.session.run(move |db| delete_day(db, day)).await?;
            let footers: Vec<_> =
                listed.files.iter().map(|file| file.clone().footer(self.archive)).collect();
            for footer in try_join_all(footers).await? {
                pending = self.add_file(pending, &footer).await?;
                loaded
                    .files
                    .insert(footer.file.table, (footer.file.clone(), footer.segments().clone()));
            }
        }
        let new: Vec<_> = listed
            .segments
            .iter()
            .copied()
            .filter(|&segment| !loaded.missing_tables(segment).is_empty())
            .collect();
        let fetch = |segment: Segment| async move { (segment, segment.fetch(self.archive).await) };
        let mut fetched = stream::iter(new).map(fetch).buffered(CONCURRENT_SEGMENTS);
        while let Some((segment, content)) = fetched.next().await {
            let content = content?;
            let tables = loaded.missing_tables(segment);
            pending = self
                .session
                .run(move |db| pending.add_segment(db, segment, &tables, &content))
                .await?;
            loaded.segments.insert(segment);
        }
        let commit = move |db: &mut Connection| {
            pending.summary.apply(db, day)?;
            db.execute("REPLACE INTO days VALUES (?, ?)", (day.0, to_json(&loaded)?))?;
            db.execute_batch("COMMIT").map(|()| loaded)
        };
        self.session.run(commit).await
    }

    /// Loads the precomputed blocks of a file, or its rows if the blocks have another version or
    /// predate a tombstone, a request to erase some rows.
    async fn add_file(
        &self,
        mut pending: PendingSummary,
        footer: &Footer,
    ) -> Result<PendingSummary> {
        let DayFile { table, day, .. } = footer.file;
        let source = |layout| BatchSource::RowGroup(footer.file.clone(), layout);
        let Some(blocks) = footer.blocks(IndexSummary::VERSION, self.tombstones) else {
            for layout in &footer.groups {
                let mut rows = source(layout.clone()).rows(self.archive, table, None).await?;
                let source = source(layout.clone());
                let add = move |db: &mut Connection| {
                    pending.tombstones.scrub(&mut rows);
                    pending.add_rows(db, table, &rows, &source)
                };
                pending = self.session.run(add).await?;
            }
            return Ok(pending);
        };
        let mut sources = footer.groups.iter().cloned().map(source).collect::<Vec<_>>().into_iter();
        for range in blocks {
            let bytes = footer.file.fetch(self.archive, range.clone()).await?;
            let add = move |db: &mut Connection| -> Result<_> {
                let block = IndexBlock::decode(&bytes)?;
                for (keys, source) in block.groups.iter().zip(&mut sources) {
                    batches::add(db, table, day, keys, &source)?;
                }
                IndexSummary::decode(&block.summary)?.apply(db, day)?;
                Ok(sources)
            };
            sources = self.session.run(add).await?;
        }
        Ok(pending)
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
        content: &Bytes,
    ) -> Result<Self> {
        for &table in tables {
            let mut rows = match decode_rows(content, table, None) {
                Ok(rows) => rows,
                Err(error) => {
                    tracing::warn!(%segment, %error, "Skipping a damaged segment of the journal");
                    continue;
                }
            };
            // A segment of only one table (one bit set), with nothing to forget, is stored as it
            // came.
            let is_stored_unchanged =
                !self.tombstones.scrub(&mut rows) && segment.tables.is_power_of_two();
            let content = if is_stored_unchanged { content.clone() } else { encode_rows(&rows)? };
            self = self.add_rows(db, table, &rows, &BatchSource::Segment(content))?;
        }
        Ok(self)
    }

    fn add_rows(
        mut self,
        db: &Connection,
        table: RowTable,
        rows: &[AnyRow],
        source: &BatchSource,
    ) -> Result<Self> {
        batches::add(db, table, self.day, &BatchKeys::of(table, rows)?, source)?;
        rows.iter().for_each(|row| self.summary.add(row));
        if self.summary.heap_bytes() >= MAX_SUMMARY_BYTES {
            take(&mut self.summary).apply(db, self.day)?;
        }
        Ok(self)
    }
}

/// Removes all that the index knows about `day`. The caller holds a transaction.
pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
    db.execute("DELETE FROM days WHERE day = ?", [day.0])?;
    batches::delete_day(db, day)?;
    IndexSummary::delete_day(db, day)
}
