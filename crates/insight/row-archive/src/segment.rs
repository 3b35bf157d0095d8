//! Names and lists the segments of the journal, in which new rows wait for compaction. The writer
//! makes them; the compactor and `bbb-row-index` read them.

use std::fmt;

use bbb_rows::{RowTable, Timestamp};
use bytes::Bytes;
use object_store::path::Path;

use crate::{archive::RowArchive, day::Day, error::Result};

const FOLDER: &str = "journal";
const SUFFIX: &str = ".jsonl.zst";
/// Counts the changes of the layout, such as sealed files. Stored names include it in their schema.
const LAYOUT_CHANGES: u32 = 1;

/// A number that grows with every table, column and enumeration variant that a release adds.
/// A release compacts no segment, and extends no file, that has a higher one.
pub fn schema_version() -> u32 {
    let columns = RowTable::ALL.iter().flat_map(|table| table.columns());
    LAYOUT_CHANGES + columns.map(|column| 1 + column.words.len() as u32).sum::<u32>()
}

/// The name of an object with some of one node's rows of one day, as JSON lines compressed with
/// zstd. The name tells readers whether they need the object, and sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// When the segment was closed.
    pub written: Timestamp,
    /// The id of the writer: a random number for each start of a node.
    pub writer: u64,
    /// Counts the writer's segments.
    pub number: u32,
    /// The day of all its rows.
    pub day: Day,
    /// A bit for each table with rows, in the order of [`RowTable::ALL`].
    pub tables: u64,
    /// The writer's [`schema_version`].
    pub schema: u32,
}

impl Segment {
    /// Lists all segments, or those written after a time, oldest first.
    pub async fn list(archive: &RowArchive, after: Option<Timestamp>) -> Result<Vec<Self>> {
        let after = after.map(|time| Path::from(format!("{FOLDER}/{:016}", time.0)));
        let mut segments = archive
            .list(FOLDER, after.as_ref(), |meta| Self::parse(meta.location.filename()?))
            .await?;
        segments.sort_unstable();
        segments.dedup();
        Ok(segments)
    }

    /// Reads a name as it is displayed.
    pub fn parse(name: &str) -> Option<Self> {
        let mut fields = name.strip_suffix(SUFFIX)?.split('_');
        let segment = Self {
            written: Timestamp(fields.next()?.parse().ok()?),
            writer: u64::from_str_radix(fields.next()?, 16).ok()?,
            number: fields.next()?.parse().ok()?,
            day: Day::parse(fields.next()?)?,
            tables: u64::from_str_radix(fields.next()?, 16).ok()?,
            schema: fields.next()?.parse().ok()?,
        };
        (segment.to_string() == name).then_some(segment)
    }

    /// Whether the segment has rows of a table.
    pub fn has(self, table: RowTable) -> bool {
        self.tables & (1 << table as u32) != 0
    }

    /// The tables of which the segment has rows.
    pub fn row_tables(self) -> impl Iterator<Item = RowTable> {
        RowTable::ALL.iter().copied().filter(move |&table| self.has(table))
    }

    /// Downloads the content, for [`decode_rows`](crate::decode_rows).
    pub async fn fetch(self, archive: &RowArchive) -> Result<Bytes> {
        archive.get(&self.key()).await
    }

    pub(crate) fn key(self) -> Path {
        Path::from(format!("{FOLDER}/{self}"))
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { written: Timestamp(written), writer, number, day, tables, schema } = self;
        write!(f, "{written:016}_{writer:016x}_{number}_{day}_{tables:x}_{schema}{SUFFIX}")
    }
}
