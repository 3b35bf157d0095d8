//! A target's "Unread inputs" tab: inputs whose changes caused cache misses although no action of
//! the target reads them. They point to unnecessary dependencies.
//!
//! The candidates come from the column `unread_changes`, which `--reuse` fills. An input is dropped
//! if it is in the read set of one of the target's actions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use bbb_action_diff::action_digest;
use bbb_html::{Column, Table, format};
use bbb_reads::{ReadSet, reads_of};
use bbb_rows::{ActionRow, Outcome, Reuse};
use futures::future::try_join_all;
use serde::Serialize;

use crate::error::Result;
use crate::request::PageRequest;

/// How many of the target's latest rows are counted.
pub(super) const MAX_ROWS: usize = 2000;
const MAX_LISTED: usize = 100;
/// One read set is fetched for each distinct action. The read sets of this many latest rows are
/// fetched too, because only outputs tell actions apart, and some actions have none.
const LATEST_ROWS: usize = 16;
const CONCURRENT_READS: usize = 8;

/// An input whose changes made actions miss the cache, and that no action of the target reads.
#[derive(Default, Serialize)]
pub(super) struct UnreadInput {
    path: String,
    /// The actions that ran.
    reruns: u64,
    rerun_us: u64,
    /// The actions that were answered with an earlier result.
    reuses: u64,
}

/// `rows` has the latest first. The inputs that caused the most misses come first.
pub(super) async fn find_inputs(
    request: &PageRequest,
    rows: &[ActionRow],
) -> Result<Vec<UnreadInput>> {
    let mut inputs = count_changes(rows);
    // A row's `shape` is a hash that stays the same when only the action's inputs change.
    let mut seen_actions = HashSet::new();
    let answered = rows.iter().filter(|row| row.outcome != Outcome::Miss).enumerate();
    let actions: Vec<_> = answered
        .filter(|(index, row)| {
            seen_actions.insert((row.shape, &row.output)) || *index < LATEST_ROWS
        })
        .collect();
    for batch in actions.chunks(CONCURRENT_READS) {
        if inputs.is_empty() {
            break;
        }
        let fetches: Vec<_> = batch.iter().map(|(_, row)| read_set(request, row)).collect();
        for read_set in try_join_all(fetches).await?.into_iter().flatten() {
            inputs.retain(|input| !read_set.has_looked_at(&input.path));
        }
    }
    inputs.sort_by_key(|input| Reverse((input.reruns + input.reuses, input.rerun_us)));
    inputs.truncate(MAX_LISTED);
    Ok(inputs)
}

async fn read_set(request: &PageRequest, row: &ActionRow) -> Result<Option<ReadSet>> {
    let (Ok(instance), Some(action)) = (row.instance.parse(), action_digest(row)) else {
        return Ok(None);
    };
    Ok(reads_of(&request.stores(&row.instance)?, &instance, &row.scope, action).await?)
}

fn count_changes(rows: &[ActionRow]) -> Vec<UnreadInput> {
    let mut inputs = BTreeMap::<&str, UnreadInput>::new();
    // A row lists all changes since the execution that it could reuse, so later rows repeat them.
    // Each version of an input is counted only once.
    let mut counted = HashSet::new();
    for row in rows.iter().rev() {
        let mut versions = row.unread_versions.lines();
        for path in row.unread_changes.lines() {
            if !counted.insert((&row.reused_from, path, versions.next())) {
                continue;
            }
            let input = inputs.entry(path).or_default();
            input.reuses += u64::from(row.reuse == Reuse::Served);
            input.reruns += u64::from(row.reuse != Reuse::Served);
            input.rerun_us = input.rerun_us.saturating_add(row.exec_us);
        }
    }
    let named = |(path, input): (&str, _)| UnreadInput { path: path.to_owned(), ..input };
    inputs.into_iter().map(named).collect()
}

pub(super) fn table(inputs: &[UnreadInput]) -> Table {
    let columns = [
        Column::prose("Input that changed and was not read"),
        Column::number("Reruns"),
        Column::number("Their run time"),
        Column::number("Reuses"),
    ];
    let mut table = Table::new("Unread inputs", columns);
    for UnreadInput { path, reruns, rerun_us, reuses } in inputs {
        table.row(&[
            &maud::html! { code { (path) } },
            &format::count(*reruns),
            &format::micros(*rerun_us),
            &format::count(*reuses),
        ]);
    }
    table
}
