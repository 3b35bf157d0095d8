//! Day files: the rows of one table and day, as Parquet. A small day has one file, which grows.
//! A large one also has *sealed* files, which get no further rows.
//!
//! Between the row groups lie [blocks](IndexBlock) with all that an index needs, which other
//! Parquet readers never visit. The footer lists the blocks and the compacted segments. One write
//! thus replaces rows, totals and that list together.
//!
//! The compactor writes day files, and `bbb-row-index` reads them.

mod columns;
mod open_group;
mod read;
mod write;

pub use columns::GroupLayout;
pub use read::{DayFile, Footer, IndexBlock, SealedName};
pub use write::RowSummary;
pub(crate) use write::{AddRow, DayWriter};
