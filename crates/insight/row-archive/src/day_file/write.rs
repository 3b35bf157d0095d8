//! Writes the next version of a [`DayFile`] for the compactor: the old version's row groups, copied
//! without decoding if possible, then the new rows. It holds only one row group, one [`IndexBlock`]
//! and one upload part in memory.

use std::{
    mem::take,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_rows::{AnyRow, RowTable};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parquet::{
    column::writer::ColumnCloseResult,
    file::metadata::{KeyValue, RowGroupMetaData},
};
use tokio::time::Instant;

use super::{
    columns::GroupLayout,
    open_group::{OpenGroup, ParquetWriter, parquet_writer},
    read::{DayFile, Footer, IndexBlock, MANIFEST_KEY, Manifest, SealedName},
};
use crate::{
    archive::{Replacement, RowArchive},
    compression::compress,
    day::Day,
    error::{Error, Result, blocking},
    keys::BatchKeys,
    segment::{Segment, schema_version},
    segment_set::SegmentSet,
    tombstone::Tombstones,
};

/// The most memory that an index block, the lookup keys and totals of some row groups, takes while
/// it is built. The limit is the same on all nodes, because each reads all blocks.
const BLOCK_BYTES: usize = 24 << 20;
const CONCURRENT_GROUPS: usize = 4;
/// S3 dates a multipart upload by its start, so writing a file must take much less than the time
/// after which its segments are deleted.
const WRITE_TIMEOUT: Duration = Duration::from_mins(10);

/// Totals of rows. Day files store them, so that an index is built without reading the rows.
pub trait RowSummary: Default + Send + 'static {
    /// Grows whenever the encoding or its meaning changes.
    const VERSION: u32;

    /// Counts a row.
    fn add(&mut self, row: &AnyRow);
    /// About how much memory the summary takes.
    fn heap_bytes(&self) -> usize;
    /// The stored form.
    fn encode(self) -> Result<Vec<u8>>;
    /// Reads the stored form.
    fn decode(bytes: &[u8]) -> Result<Self>;
}

/// Takes a row, with the name of the segment that it came from.
pub(crate) type AddRow<'a> = dyn FnMut(&str, &mut AnyRow) -> Result<()> + 'a;

/// A day file that is being written. Encoding runs on blocking threads.
pub(crate) struct DayWriter<S> {
    encoder: Arc<Mutex<Encoder<S>>>,
    upload: Replacement,
    started: Instant,
    tombstones: Arc<Tombstones>,
}

impl<S: RowSummary> DayWriter<S> {
    /// Starts an empty file that will replace `old`, if there is one with that name.
    pub(crate) fn new(
        archive: &RowArchive,
        (table, day, sealed): (RowTable, Day, Option<SealedName>),
        old: Option<&DayFile>,
        tombstones: &Arc<Tombstones>,
    ) -> Result<Self> {
        let encoder = Encoder {
            parquet: parquet_writer(table)?,
            manifest: Manifest {
                schema: schema_version(),
                summary_version: S::VERSION,
                tombstones: tombstones.affecting(table, day),
                ..Manifest::default()
            },
            tombstones: Arc::clone(tombstones),
            open_group: OpenGroup::new(table),
            groups: Vec::new(),
            summary: S::default(),
        };
        Ok(Self {
            encoder: Arc::new(Mutex::new(encoder)),
            started: Instant::now(),
            upload: archive
                .replace(DayFile::key_of(table, day, sealed), old.map(|old| old.version.clone())),
            tombstones: Arc::clone(tombstones),
        })
    }

    /// Adds the rows of the old version, before any others, except those of the segments in
    /// `without`. Unless they must change, they are not decoded.
    pub(crate) async fn carry_over(
        &mut self,
        archive: &RowArchive,
        old: &Footer,
        without: &Arc<SegmentSet>,
    ) -> Result<()> {
        if old.manifest.schema > schema_version() || old.manifest.summary_version > S::VERSION {
            return Err(Error::Newer(old.file.key().to_string()));
        }
        // `None` if the rows must be rewritten: for another summary version, a new tombstone, an
        // older schema or duplicates.
        let blocks = old.blocks(S::VERSION, &self.tombstones);
        let blocks = blocks.filter(|_| {
            old.manifest.schema == schema_version() && !without.overlaps(old.segments())
        });
        let fetch = |(index, layout): (usize, GroupLayout)| async move {
            old.file.fetch(archive, layout.range.clone()).await.map(|bytes| (index, layout, bytes))
        };
        let mut groups =
            stream::iter(old.groups.clone()).enumerate().map(fetch).buffered(CONCURRENT_GROUPS);
        while let Some((index, layout, bytes)) = groups.try_next().await? {
            if old.manifest.checksums.get(index) != Some(&crc32fast::hash(&bytes)) {
                return Err(Error::Damaged(format!("row group {index} of {}", old.file.key())));
            }
            if blocks.is_some() {
                let group = old.parquet.row_group(index).clone();
                self.encode(move |encoder| encoder.copy_group(&group, &layout, &bytes)).await?;
            } else {
                let without = Arc::clone(without);
                self.encode(move |encoder| encoder.rewrite_group(&layout, &bytes, &without))
                    .await?;
            }
        }
        for range in blocks.unwrap_or_default() {
            let bytes = old.file.fetch(archive, range.clone()).await?;
            self.encode(move |encoder| encoder.reopen_block(&bytes)).await?;
        }
        Ok(())
    }

    /// Adds the rows that `produce` passes on. It runs on a blocking thread.
    pub(crate) async fn add(
        &mut self,
        produce: impl FnOnce(&mut AddRow<'_>) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        self.encode(|encoder| produce(&mut |segment, row| encoder.add(segment, row))).await
    }

    /// Ends the file as one that contains `segments`.
    pub(crate) async fn finish(&mut self, segments: SegmentSet) -> Result<()> {
        self.encode(|encoder| encoder.finish(segments)).await
    }

    /// Publishes the finished file if it was `filled` without an error, and in time.
    pub(crate) async fn commit(mut self, filled: Result<()>) -> Result<()> {
        let written = match filled {
            Ok(()) if self.started.elapsed() < WRITE_TIMEOUT => self.upload.commit().await,
            Ok(()) => Err(Error::Unavailable("writing a day file took too long".into())),
            failed => failed,
        };
        if written.is_err() {
            self.upload.abort().await;
        }
        written
    }

    async fn encode(
        &mut self,
        step: impl FnOnce(&mut Encoder<S>) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let encoder = Arc::clone(&self.encoder);
        let output = blocking(move || {
            let mut encoder = bbb_sync::lock(&encoder);
            step(&mut encoder)?;
            encoder.output().map(take)
        });
        self.upload.write(&output.await?).await
    }
}

struct Encoder<S> {
    parquet: ParquetWriter,
    manifest: Manifest,
    tombstones: Arc<Tombstones>,
    open_group: OpenGroup,
    // The open block.
    groups: Vec<BatchKeys>,
    summary: S,
}

impl<S: RowSummary> Encoder<S> {
    fn add(&mut self, segment: &str, row: &mut AnyRow) -> Result<()> {
        if self.tombstones.hides(row) {
            return Ok(());
        }
        self.tombstones.scrub_name(row);
        self.summary.add(row);
        self.open_group.add(segment, row);
        if self.open_group.is_full() {
            self.close_group()?;
        }
        Ok(())
    }

    fn rewrite_group(
        &mut self,
        layout: &GroupLayout,
        bytes: &Bytes,
        without: &SegmentSet,
    ) -> Result<()> {
        let rows = layout.segments(bytes)?.into_iter().zip(layout.decode(bytes, None)?);
        let is_kept = |name: &str| Segment::parse(name).is_none_or(|it| !without.contains(it));
        rows.filter(|(segment, _)| is_kept(segment))
            .try_for_each(|(segment, mut row)| self.add(&segment, &mut row))
    }

    fn copy_group(
        &mut self,
        old: &RowGroupMetaData,
        layout: &GroupLayout,
        bytes: &Bytes,
    ) -> Result<()> {
        let within_bytes = |offset| offset - layout.range.start as i64;
        let mut group = self.parquet.next_row_group()?;
        for chunk in old.columns() {
            let metadata = (chunk.clone().into_builder())
                .set_data_page_offset(within_bytes(chunk.data_page_offset()))
                .set_dictionary_page_offset(chunk.dictionary_page_offset().map(within_bytes));
            let copy = ColumnCloseResult {
                bytes_written: chunk.compressed_size() as u64,
                rows_written: old.num_rows() as u64,
                metadata: metadata.build()?,
                bloom_filter: None,
                column_index: None,
                offset_index: None,
            };
            group.append_column(bytes, copy)?;
        }
        group.close()?;
        self.manifest.checksums.push(crc32fast::hash(bytes));
        Ok(())
    }

    fn close_group(&mut self) -> Result<()> {
        if self.open_group.is_empty() {
            return Ok(());
        }
        let start = self.output()?.len();
        self.groups.push(self.open_group.write(&mut self.parquet)?);
        let checksum = crc32fast::hash(&self.output()?[start..]);
        self.manifest.checksums.push(checksum);

        let key_bytes: usize = self.groups.iter().map(BatchKeys::heap_bytes).sum();
        if key_bytes + self.summary.heap_bytes() >= BLOCK_BYTES {
            self.close_block()?;
        }
        Ok(())
    }

    /// Continues a block of the old version, so that a day's totals are not stored again by each
    /// hourly compaction.
    fn reopen_block(&mut self, bytes: &[u8]) -> Result<()> {
        self.close_block()?;
        let block = IndexBlock::decode(bytes)?;
        self.summary = S::decode(&block.summary)?;
        self.groups = block.groups;
        Ok(())
    }

    fn close_block(&mut self) -> Result<()> {
        if self.groups.is_empty() {
            return Ok(());
        }
        let block = IndexBlock {
            groups: take(&mut self.groups),
            summary: take(&mut self.summary).encode()?,
        };
        let encoded = postcard::to_vec(&block).map_err(Error::damaged)?;
        let start = self.parquet.bytes_written() as u64;
        compress(&encoded)
            .and_then(|bytes| self.parquet.write_all(&bytes))
            .map_err(Error::damaged)?;
        self.manifest.blocks.push(start..self.parquet.bytes_written() as u64);
        Ok(())
    }

    fn finish(&mut self, segments: SegmentSet) -> Result<()> {
        self.close_group()?;
        self.close_block()?;
        self.manifest.segments = segments;
        let manifest = serde_json::to_string(&self.manifest).map_err(Error::damaged)?;
        self.parquet.append_key_value_metadata(KeyValue::new(MANIFEST_KEY.to_owned(), manifest));
        self.parquet.finish()?;
        Ok(())
    }

    /// The bytes that are encoded and not yet uploaded.
    fn output(&mut self) -> Result<&mut Vec<u8>> {
        self.parquet.flush().map_err(Error::damaged)?;
        Ok(self.parquet.inner_mut())
    }
}
