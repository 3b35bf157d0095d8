//! Lists the archive's Parquet files, and reads their footers and [`IndexBlock`]s with range
//! requests, for the compactor and `bbb-row-index`.

use std::ops::Range;

use bbb_rows::{RowTable, Timestamp};
use bytes::Bytes;
use object_store::{ObjectMeta, path::Path};
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use serde::{Deserialize, Serialize};

use super::columns::GroupLayout;
use crate::{
    archive::{RowArchive, version_of},
    compression::decompress,
    day::Day,
    error::{Error, Result, blocking},
    keys::BatchKeys,
    segment_set::SegmentSet,
    tombstone::Tombstones,
};

const FOLDER: &str = "tables";

/// The key of the [`Manifest`] in the footer's metadata.
pub(super) const MANIFEST_KEY: &str = "buildbuildbuild";

/// The size of the first read from the end of a file. Most footers fit.
const FOOTER_READ_BYTES: u64 = 128 << 10;

/// A Parquet file ends with the length of its footer and `PAR1`.
const TRAILER_BYTES: usize = 8;

/// Tells the sealed files of a table and day apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SealedName {
    /// When the file's first and last segments were written. A compactor need not read the footer
    /// once the journal has nothing from that time.
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
    pub(crate) random: u32,
}

impl SealedName {
    fn parse(file: &str) -> Option<Self> {
        let mut fields = file.strip_prefix("sealed-")?.strip_suffix(".parquet")?.split('-');
        Some(Self {
            first: Timestamp(fields.next()?.parse().ok()?),
            last: Timestamp(fields.next()?.parse().ok()?),
            random: fields.next()?.parse().ok()?,
        })
    }
}

/// One version of a Parquet file with rows of one table and day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DayFile {
    /// The table that all its rows belong to.
    pub table: RowTable,
    /// The UTC day of the `ts` of all its rows.
    pub day: Day,
    /// `None` for the day's first file.
    pub sealed: Option<SealedName>,
    /// The object's ETag and size, which change with its content.
    pub version: String,
    /// The size of the whole object.
    pub bytes: u64,
    /// When it was written, by the object store's clock.
    pub modified: Timestamp,
}

/// What this crate adds to the Parquet footer, as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The writer's `schema_version()`.
    pub(crate) schema: u32,
    /// The writer's `RowSummary::VERSION`.
    pub(crate) summary_version: u32,
    pub(crate) segments: SegmentSet,
    /// The tombstones that were applied to all rows.
    pub(crate) tombstones: Vec<String>,
    /// The byte range of each block in the file.
    pub(crate) blocks: Vec<Range<u64>>,
    /// The CRC-32 of each row group, so that damage in transit is never copied into the next
    /// version.
    pub(crate) checksums: Vec<u32>,
}

/// The footer of a day file.
#[derive(Debug)]
pub struct Footer {
    /// The file that it belongs to.
    pub file: DayFile,
    /// The row groups, in the order in which the blocks describe them.
    pub groups: Vec<GroupLayout>,
    pub(crate) manifest: Manifest,
    pub(super) parquet: ParquetMetaData,
}

/// The lookup keys and totals of consecutive row groups, which spare an index from reading the
/// rows. Stored with postcard and zstd.
#[derive(Debug, Serialize, Deserialize)]
pub struct IndexBlock {
    /// The keys of each group.
    pub groups: Vec<BatchKeys>,
    /// The encoded [`RowSummary`](crate::RowSummary) of their rows.
    pub summary: Vec<u8>,
}

impl DayFile {
    /// Lists the files of all tables that this release knows.
    pub async fn list(archive: &RowArchive) -> Result<Vec<Self>> {
        archive.list(FOLDER, None, Self::parse).await
    }

    /// Reads a part of the file. Fails if this version was replaced.
    pub async fn fetch(&self, archive: &RowArchive, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() || range.end > self.bytes {
            return Err(Error::Damaged(format!("{} is truncated", self.key())));
        }
        archive.get_range(&self.key(), &self.version, range).await
    }

    /// Reads the footer.
    pub async fn footer(self, archive: &RowArchive) -> Result<Footer> {
        let last = |bytes| self.fetch(archive, self.bytes.saturating_sub(bytes)..self.bytes);
        let mut tail = last(FOOTER_READ_BYTES).await?;
        let length = match tail.last_chunk::<TRAILER_BYTES>() {
            Some(&[a, b, c, d, b'P', b'A', b'R', b'1']) => {
                u32::from_le_bytes([a, b, c, d]) as usize
            }
            _ => return Err(Error::Damaged(format!("{} is not a Parquet file", self.key()))),
        };
        if length + TRAILER_BYTES > tail.len() {
            tail = last((length + TRAILER_BYTES) as u64).await?;
        }
        let end = tail.len() - TRAILER_BYTES;
        blocking(move || Footer::decode(self, &tail[end.saturating_sub(length)..end])).await
    }

    /// The files of one table and day.
    pub(crate) async fn list_day(
        archive: &RowArchive,
        table: RowTable,
        day: Day,
    ) -> Result<Vec<Self>> {
        archive.list(&format!("{FOLDER}/{}/dt={day}", table.name()), None, Self::parse).await
    }

    pub(crate) async fn find(archive: &RowArchive, key: &Path) -> Result<Option<Self>> {
        Ok(archive.head(key).await?.as_ref().and_then(Self::parse))
    }

    /// The object's key in the archive.
    pub fn key(&self) -> Path {
        Self::key_of(self.table, self.day, self.sealed)
    }

    pub(crate) fn key_of(table: RowTable, day: Day, sealed: Option<SealedName>) -> Path {
        let name = sealed.map_or("day".to_owned(), |it| {
            format!("sealed-{:016}-{:016}-{}", it.first.0, it.last.0, it.random)
        });
        Path::from(format!("{FOLDER}/{}/dt={day}/{name}.parquet", table.name()))
    }

    fn parse(meta: &ObjectMeta) -> Option<Self> {
        let mut names = meta.location.as_ref().split('/').skip(1);
        let file = Self {
            table: RowTable::parse(names.next()?)?,
            day: Day::parse(names.next()?.strip_prefix("dt=")?)?,
            sealed: SealedName::parse(names.next()?),
            version: version_of(meta),
            bytes: meta.size,
            modified: Timestamp(meta.last_modified.timestamp_micros()),
        };
        (file.key() == meta.location).then_some(file)
    }
}

impl Footer {
    /// The segments whose rows of this table are in the file.
    pub fn segments(&self) -> &SegmentSet {
        &self.manifest.segments
    }

    /// Where the blocks lie. `None` if they have another version of the summary, or may describe
    /// rows that a tombstone has since asked to erase. The caller must then read the rows.
    pub fn blocks(&self, summary_version: u32, tombstones: &Tombstones) -> Option<&[Range<u64>]> {
        let is_usable =
            self.manifest.summary_version == summary_version && self.has_applied(tombstones);
        is_usable.then_some(&self.manifest.blocks)
    }

    pub(crate) fn has_applied(&self, tombstones: &Tombstones) -> bool {
        let needed = tombstones.affecting(self.file.table, self.file.day);
        needed.iter().all(|name| self.manifest.tombstones.contains(name))
    }

    fn decode(file: DayFile, bytes: &[u8]) -> Result<Self> {
        let parquet = ParquetMetaDataReader::decode_metadata(bytes)?;
        let mut entries = parquet.file_metadata().key_value_metadata().into_iter().flatten();
        let json = entries
            .find(|entry| entry.key == MANIFEST_KEY)
            .and_then(|entry| entry.value.as_deref());
        let manifest = serde_json::from_str(json.unwrap_or_default())
            .map_err(|error| Error::Damaged(format!("the manifest of {}: {error}", file.key())))?;
        let groups = parquet.row_groups().iter().map(|group| GroupLayout::of(file.table, group));
        Ok(Self { groups: groups.collect::<Result<_>>()?, file, manifest, parquet })
    }
}

impl IndexBlock {
    /// Decodes the bytes of one of [`Footer::blocks`].
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        postcard::from_bytes(&decompress(bytes)?).map_err(Error::damaged)
    }
}
