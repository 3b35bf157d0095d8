//! The aggregates that the index derives from rows: daily sums and build summaries. The compactor
//! stores them in each Parquet file, so that an index loads a day without reading its rows.

use std::collections::BTreeMap;

use bbb_row_archive::{Day, Error, RowSummary, invocation_of};
use bbb_rows::AnyRow;
use rusqlite::Connection;

use crate::{
    build::{self, InvocationSummary},
    rollup::{self, Rollup},
};

/// Changes whenever a release would misread the serialized form of [`InvocationSummary`].
const BUILDS_VERSION: u32 = 1;

/// The compactor whose files a [`RowIndex`](crate::RowIndex) loads without reading their rows.
pub type Compactor = bbb_row_archive::Compactor<IndexSummary>;

/// The rollup and the builds of some rows of one day.
#[derive(Debug, Default)]
pub struct IndexSummary {
    rollup: Rollup,
    builds: BTreeMap<String, InvocationSummary>,
    /// About the memory of `builds`.
    row_bytes: usize,
}

impl RowSummary for IndexSummary {
    const VERSION: u32 = BUILDS_VERSION + rollup::VERSION;

    fn add(&mut self, row: &AnyRow) {
        self.rollup.add(row);
        let build = match row {
            _ if invocation_of(row).is_none() => return,
            AnyRow::Invocation(row) => InvocationSummary::of_row(row),
            AnyRow::Action(row) => match self.builds.get_mut(&row.invocation) {
                Some(invocation) => return invocation.add_action(row),
                None => InvocationSummary::of_action(row),
            },
            _ => return,
        };
        self.row_bytes += row.memory_bytes();
        match self.builds.get_mut(&build.row.invocation) {
            Some(invocation) => invocation.merge(build),
            None => _ = self.builds.insert(build.row.invocation.clone(), build),
        }
    }

    fn heap_bytes(&self) -> usize {
        self.rollup.heap_bytes() + self.row_bytes
    }

    /// Builds are JSON, so that a new column does not change the version.
    fn encode(self) -> Result<Vec<u8>, Error> {
        let rows = serde_json::to_string(&self.builds).map_err(Error::damaged)?;
        postcard::to_vec(&(self.rollup, rows, self.row_bytes)).map_err(Error::damaged)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let (rollup, rows, row_bytes) =
            postcard::from_bytes::<(_, &str, _)>(bytes).map_err(Error::damaged)?;
        let builds = serde_json::from_str(rows).map_err(Error::damaged)?;
        Ok(Self { rollup, builds, row_bytes })
    }
}

impl IndexSummary {
    /// Adds the summary to what the index knows about `day`.
    pub(crate) fn apply(self, db: &Connection, day: Day) -> rusqlite::Result<()> {
        self.builds.into_values().try_for_each(|invocation| build::add(db, day, invocation))?;
        self.rollup.apply(db, day.0)
    }

    /// Undoes all summaries of `day`.
    pub(crate) fn delete_day(db: &Connection, day: Day) -> rusqlite::Result<()> {
        build::delete_day(db, day)?;
        rollup::delete_day(db, day.0)
    }
}
