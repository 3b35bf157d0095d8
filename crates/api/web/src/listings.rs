//! How builds and actions appear wherever they are listed: the tables, cells and status words that several pages
//! share.

mod actions;
mod builds;
mod cells;
mod rows;
mod statuses;

pub(crate) use actions::{actions_table, run_url};
pub(crate) use builds::{BuildListEntry, builds_table};
pub(crate) use cells::{build_link, file_name, first_non_empty, quiet_link, time_ago};
pub(crate) use rows::{AllColumns, RowPage};
pub(crate) use statuses::{action_status, build_status, found_no_worker, miss_label};
