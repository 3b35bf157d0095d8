//! How builds and actions appear wherever they are listed: the tables, cells and status words that
//! several pages share.

mod actions;
mod builds;
mod cells;
mod rows;
mod statuses;

use maud::{Html, html};

pub(crate) use actions::{action_row_url, actions_table};
pub(crate) use builds::{BuildListEntry, builds_table, filter_link};
pub(crate) use cells::{build_link, file_name, first_non_empty, quiet_link, time_ago};
pub(crate) use rows::{AllColumns, RowPage};
pub(crate) use statuses::{action_status, build_status, found_no_worker, miss_label};

/// Renders text between backticks as `<code>`.
pub(crate) fn with_code(doc: &str) -> Html {
    html! { @for (index, part) in doc.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}
