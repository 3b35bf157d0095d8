//! Answers queries about rows, for the web UI and subcommands, from a node's disposable SQLite
//! index of the row archive (`bbb-row-archive`). It holds nothing that the archive lacks.
//!
//! One SQLite file holds the builds, the [`rollup`]s (daily sums), and which objects may hold which
//! key. Other rows are read from the archive on demand. The file is a cache: the first query
//! creates it, and so does the next one after it was deleted.

mod action_search;
mod attempts;
mod batches;
mod build;
mod build_search;
mod database;
mod error;
mod forget;
mod index;
mod last_hour;
mod literal;
mod load;
mod lookup;
mod restriction;
pub mod rollup;
mod short_ids;
mod sql;
mod sqlite;
mod suggestions;
mod summary;
#[cfg(test)]
mod tests;
mod updater;

pub use action_search::{ActionSearch, FoundActions, SearchedBuilds};
pub use attempts::Attempts;
pub use bbb_row_archive::LookupKey;
pub use build::{ActionTotals, Build};
pub use build_search::{BuildFilter, BuildPage};
pub use error::{Error, Result};
pub use index::{IndexSettings, RowIndex, TableCount};
pub use last_hour::LastHour;
pub use literal::sql_literal;
pub use lookup::MAX_ROWS_OF_BUILD;
pub use restriction::is_by_instance;
pub use short_ids::SHORT_DIGITS;
pub use sql::SqlResult;
pub use suggestions::{FilterValues, LabelMatches};
pub use summary::{Compactor, IndexSummary};
pub use updater::IndexStatus;
