//! The list of workloads, with their default concurrencies and call limits.

mod action_cache;
mod bytestream;
mod capabilities;
mod cas;
mod execution;
mod row;
mod through;
mod tree;

use std::sync::Arc;

use crate::args::Args;
use crate::payload::Source;

pub(crate) use row::Row;

/// Every row, in the order in which they are run.
pub(crate) fn rows(args: &Args, source: &Arc<Source>) -> Vec<Row> {
    let mut rows = vec![capabilities::row()];
    rows.extend(cas::rows(args, source));
    rows.extend(tree::rows(source));
    rows.extend(bytestream::rows(args, source));
    rows.extend(action_cache::rows(source));
    rows.extend(execution::rows(args, source));
    // Omit these rows from a default single-node run, or it would report them as skipped.
    if args.through.is_some() || args.list || !args.only.is_empty() {
        rows.extend(through::rows(args, source));
    }
    rows
}
