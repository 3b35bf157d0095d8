//! Stores the rows of all nodes durably in the bucket: first as small JSON *segments*, then
//! compacted into Parquet *day files* for each table and day. It answers no queries;
//! `bbb-row-index` does.
//!
//! ```text
//! journal/<segment>.jsonl.zst                  segments: new rows, written by every node
//! tables/<table>/dt=<date>/day.parquet         day files: compacted rows, replaced as a whole
//! tables/<table>/dt=<date>/sealed-*.parquet    further day files of a large day, never extended
//! forgotten/<tombstone>                        builds and users to leave out
//! compactor                                    rewritten at the start of each compaction
//! ```
//!
//! A day file lists the segments that it contains. So the rows of a table are those of its day
//! files, plus those of the segments that the files do not list, at every moment. ADR 34 has the
//! reasons.

mod archive;
mod compactor;
mod compression;
mod day;
mod day_file;
mod error;
mod keys;
mod lines;
mod segment;
mod segment_set;
#[cfg(test)]
mod tests;
mod tombstone;
mod writer;

pub use archive::RowArchive;
pub use compactor::{CompactionSchedule, Compactor};
pub use day::Day;
pub use day_file::{DayFile, Footer, GroupLayout, IndexBlock, RowSummary, SealedName};
pub use error::{Error, Result, blocking};
pub use keys::{BatchKeys, FILTER_PAGE_BYTES, KeyCollector, LookupKey, RowFilter, invocation_of};
pub use lines::{SegmentLines, decode_rows, encode_rows};
pub use segment::{Segment, schema_version};
pub use segment_set::SegmentSet;
pub use tombstone::{ForgetSubject, Tombstone, Tombstones};
pub use writer::RowWriter;
