//! Keeps the requests of other identities out of a build whose events have a verified owner.
//!
//! Clients choose invocation ids, and the node that records a request cannot know whose id it
//! names. So the index returns such a row without its invocation id.

use std::collections::HashMap;

use bbb_row_archive::invocation_of;
use bbb_rows::{AnyRow, Value};
use rusqlite::Connection;

use crate::batches::RowBatch;

/// The table `owners` lists only the invocation ids that another identity has named too.
pub(super) const SCHEMA: &str = "
    CREATE TABLE owners (invocation TEXT, identity TEXT, PRIMARY KEY (invocation, identity)) WITHOUT ROWID;";

/// The owners of those ids in one batch. An id has several if an administrator has used it again.
pub(crate) struct Owners(HashMap<String, Vec<String>>);

impl Owners {
    pub(crate) fn in_batch(db: &Connection, batch: RowBatch) -> rusqlite::Result<Self> {
        let mut select = db.prepare_cached(
            "SELECT invocation, identity FROM part_builds CROSS JOIN owners USING (invocation) WHERE part = ?",
        )?;
        let mut rows = select.query([batch.id])?;
        let mut owners = HashMap::<_, Vec<_>>::new();
        while let Some(row) = rows.next()? {
            owners.entry(row.get(0)?).or_default().push(row.get(1)?);
        }
        Ok(Self(owners))
    }

    /// Clears the `invocation` of each row whose verified identity does not own that id.
    pub(crate) fn detach_non_owners(&self, rows: &mut [AnyRow]) {
        for row in rows.iter_mut().filter(|_| !self.0.is_empty()) {
            if let Some(owners) = invocation_of(row).and_then(|id| self.0.get(id))
                && let Some(Value::Text(identity)) =
                    row.table().column("identity").map(|column| row.get(column))
                && !identity.is_empty()
                && owners.iter().all(|owner| owner != identity)
                && let Some(column) = row.table().column("invocation")
            {
                row.set(column, Value::Text(""));
            }
        }
    }
}

/// Replaces the owners of an invocation id.
pub(super) fn replace<'a>(
    db: &Connection,
    invocation: &str,
    mut owners: impl Iterator<Item = &'a String>,
) -> rusqlite::Result<()> {
    db.prepare_cached("DELETE FROM owners WHERE invocation = ?")?.execute([invocation])?;
    let mut insert = db.prepare_cached("REPLACE INTO owners VALUES (?, ?)")?;
    owners.try_for_each(|identity| insert.execute((invocation, identity)).map(drop))
}
