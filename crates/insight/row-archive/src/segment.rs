//! Names, lists, encodes and decodes the segments of the journal, in which new rows wait for
//! compaction. The writer makes them; the compactor and `bbb-row-index` read them.

use std::fmt;

use bbb_rows::{AnyRow, RowTable, Timestamp};
use bytes::Bytes;
use object_store::path::Path;

use crate::{
    archive::RowArchive,
    compression::{compress, decompress},
    day::Day,
    error::{Error, Result},
    keys::LookupKey,
};

const FOLDER: &str = "journal";
const SUFFIX: &str = ".jsonl.zst";

/// A number that grows with every table, column and enumeration variant that a release adds.
pub fn schema_version() -> u32 {
    let columns = RowTable::ALL.iter().flat_map(|table| table.columns());
    columns.map(|column| 1 + column.words.len() as u32).sum()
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

    /// Downloads the content, for [`decode_rows`].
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

/// The content of a segment with these rows.
pub fn encode_rows(rows: &[AnyRow]) -> Result<Bytes> {
    let mut lines = Vec::new();
    for row in rows {
        serde_json::to_writer(&mut lines, row).map_err(Error::damaged)?;
        lines.push(b'\n');
    }
    compress(&lines).map_err(Error::damaged)
}

/// The rows of one table in a segment, or those of them that match `key`. Unknown columns are
/// skipped.
pub fn decode_rows(
    content: &[u8],
    table: RowTable,
    key: Option<&LookupKey>,
) -> Result<Vec<AnyRow>> {
    let lines = String::from_utf8(decompress(content)?).map_err(Error::damaged)?;
    // Each line is `{"TABLE":{COLUMNS}}`. These two text searches spare parsing the lines that
    // cannot match.
    let start = format!("{{\"{}\":", table.name());
    let needle = key.map(LookupKey::json_fragment).unwrap_or_default();
    let mut rows = Vec::new();
    for line in lines.lines().filter(|line| line.starts_with(&start) && line.contains(&needle)) {
        rows.push(serde_json::from_str::<AnyRow>(line).map_err(Error::damaged)?);
    }
    if let Some(key) = key {
        let column = key.column(table);
        rows.retain(|row| column.is_some_and(|column| key.matches(row.get(column))));
    }
    Ok(rows)
}
