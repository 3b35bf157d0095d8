//! The table of recorded requests for actions, in the history of a target or an action.

use bbb_html::{Column, Table, Url, format, status};
use bbb_rows::ActionRow;
use bbb_timeline::action_name;
use maud::html;

use super::cells::{build_link, first_non_empty, time_ago};
use super::rows::AllColumns;
use super::statuses::{action_status, miss_label};
use crate::request::PageRequest;
use crate::urls;

pub(crate) fn actions_table(request: &PageRequest, rows: &[AllColumns<ActionRow>]) -> Table {
    let columns = [
        Column::main("Action"),
        Column::text("Result"),
        Column::text("Why not cached"),
        Column::text("Build"),
        Column::text("Worker"),
        Column::number("Run time"),
        Column::number("When"),
    ];
    let mut table = Table::new("Actions", columns);
    for AllColumns(row) in rows {
        let Some(url) = action_row_url(row) else { continue };
        let (tone, label) = action_status(row);
        let file = action_name(&row.source, &row.output);
        let name = first_non_empty([&file, &row.target, format::short(&row.action)]);
        table.row(&[
            &html! { a href=(url) { (name) } " " span.muted { (row.mnemonic) } },
            &status(tone, label),
            &html! { @if row.outcome.ran() { (request.link(&url.join("why"), miss_label(row.miss_reason))) } },
            &build_link(&row.invocation),
            &row.worker,
            &html! { @if row.exec_us > 0 { (format::micros(row.exec_us)) } },
            &time_ago(row.ts),
        ]);
    }
    table
}

/// The page of the action, showing this very request.
pub(crate) fn action_row_url(row: &ActionRow) -> Option<Url> {
    Some(urls::action(&row.instance, &bbb_action_diff::action_digest(row)?).with("at", row.ts.0))
}
