//! Finds the latest earlier rows of many actions in one pass over the row batches, so that no batch
//! is read twice. `bbb-misses` uses it to find the baselines of a build's cache misses.
//!
//! The SQL tables call a batch a `part`. Its Bloom filter tells which keys it may hold.

use std::{
    cmp::Reverse,
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    vec,
};

use bbb_row_archive::{LookupKey, blocking};
use bbb_rows::{ActionRow, AnyRow, InvocationAttemptId, RowTable, Timestamp};
use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    batches::RowBatch,
    error::Result,
    index::{RowIndex, Snapshot},
    sqlite::to_json,
};

/// A search gives up after this many rows, batches, or tests of a key against a batch's filter.
const MAX_ROWS_READ: u64 = 500_000;
const MAX_BATCHES_READ: usize = 1000;
const MAX_FILTER_TESTS: usize = 1_000_000;

type GroupOf = dyn Fn(&ActionRow) -> Option<u64> + Send + Sync;

/// A search for the latest action rows of each of many groups. The caller numbers the groups.
#[derive(Clone)]
pub struct ActionSearch {
    /// For each group, a key that all its rows have.
    pub keys: HashMap<u64, LookupKey>,
    /// The group that a row belongs to, if any.
    pub group_of: Arc<GroupOf>,
    /// Only rows of the builds with these `InvocationAttemptId`s count; `None` for all.
    pub builds: Option<Vec<String>>,
    /// Only rows from before this time count.
    pub before: Timestamp,
    /// The most rows of one group.
    pub per_group: usize,
}

/// The result of an [`ActionSearch`].
#[derive(Debug, Default)]
pub struct FoundActions {
    /// The groups that have rows, each with its latest row first.
    pub groups: HashMap<u64, Vec<ActionRow>>,
    /// Whether the search gave up at a limit, so that older rows may exist.
    pub gave_up: bool,
}

impl RowIndex {
    /// Reads batches, latest first, until each group is full or no further batch can hold one of
    /// its rows.
    pub async fn search_actions(&self, search: ActionSearch) -> Result<FoundActions> {
        if search.keys.is_empty() || search.builds.as_ref().is_some_and(Vec::is_empty) {
            return Ok(FoundActions::default());
        }
        self.with_snapshot(|snapshot| run(snapshot, search.clone())).await
    }
}

async fn run(snapshot: Snapshot, search: ActionSearch) -> Result<FoundActions> {
    let mut scan = snapshot.session.run(|db| BatchScan::start(db, search)).await?;
    loop {
        let next;
        (next, scan) = snapshot.session.run(|db| scan.next_batch(db).map(|it| (it, scan))).await?;
        let Some((batch, key)) = next else { return Ok(scan.found) };
        let rows = snapshot.rows(batch, key).await?;
        scan = blocking(move || -> Result<_> {
            scan.add(rows);
            Ok(scan)
        })
        .await?;
    }
}

struct BatchScan {
    /// Its `keys` lose the groups that are full.
    search: ActionSearch,
    /// The remaining batches, each with the page count of its Bloom filter.
    batches: vec::IntoIter<(RowBatch, u32)>,
    found: FoundActions,
    rows_read: u64,
    batches_read: usize,
    filter_tests: usize,
}

impl BatchScan {
    fn start(db: &Connection, mut search: ActionSearch) -> rusqlite::Result<Self> {
        search.builds.iter_mut().for_each(|builds| builds.sort_unstable());
        let source = if search.builds.is_some() {
            "json_each(?2) CROSS JOIN part_builds ON invocation = value CROSS JOIN parts ON part = parts.id WHERE"
        } else {
            "parts WHERE ?2 IS NULL AND"
        };
        let mut select = db.prepare_cached(&format!(
            "SELECT DISTINCT parts.id, last_us, filter_pages FROM {source}
             of_table = 'actions' AND first_us < ?1 AND filter_pages > 0 ORDER BY last_us DESC"
        ))?;
        let builds = search.builds.as_deref().map(invocations).transpose()?;
        let batches = select.query_map((search.before.0, builds), |row| {
            let last = Timestamp(row.get(1)?);
            Ok((RowBatch { id: row.get(0)?, table: RowTable::Actions, last }, row.get(2)?))
        })?;
        let batches = batches.collect::<rusqlite::Result<Vec<_>>>()?.into_iter();
        let found = FoundActions::default();
        Ok(Self { search, batches, found, rows_read: 0, batches_read: 0, filter_tests: 0 })
    }

    /// The next batch worth reading, and its key if only one can match.
    fn next_batch(
        &mut self,
        db: &Connection,
    ) -> rusqlite::Result<Option<(RowBatch, Option<LookupKey>)>> {
        while let Some((batch, pages)) = self.batches.next() {
            // A group is done once it is full and no row of this batch, or of an older one, can
            // displace its oldest.
            let last_wanted = self.search.per_group.saturating_sub(1);
            self.search.keys.retain(|group, _| {
                let oldest = self.found.groups.get(group).and_then(|rows| rows.get(last_wanted));
                oldest.is_none_or(|oldest| oldest.ts < batch.last)
            });
            if self.search.keys.is_empty() {
                break;
            }
            self.filter_tests += self.search.keys.len();
            if self.rows_read > MAX_ROWS_READ
                || self.batches_read >= MAX_BATCHES_READ
                || self.filter_tests > MAX_FILTER_TESTS
            {
                self.found.gave_up = true;
                break;
            }
            let mut keys = self.two_keys_in(db, batch, pages)?;
            if let Some(key) = keys.pop() {
                self.batches_read += 1;
                return Ok(Some((batch, keys.is_empty().then_some(key))));
            }
        }
        Ok(None)
    }

    /// Up to two of the keys that the batch may hold: enough to tell none, one and several apart.
    fn two_keys_in(
        &self,
        db: &Connection,
        batch: RowBatch,
        pages: u32,
    ) -> rusqlite::Result<Vec<LookupKey>> {
        let mut select =
            db.prepare_cached("SELECT bits FROM part_filters WHERE part = ? AND page = ?")?;
        let mut loaded = HashMap::<u32, Vec<u8>>::new();
        let mut keys = Vec::new();
        for key in self.search.keys.values() {
            let page = match loaded.entry(key.page_selector() % pages) {
                Entry::Occupied(page) => page.into_mut(),
                Entry::Vacant(page) => {
                    let bits = select.query_row((batch.id, page.key()), |row| row.get(0));
                    page.insert(bits.optional()?.unwrap_or_default())
                }
            };
            if key.may_be_in(page) && !keys.contains(key) {
                keys.push(key.clone());
            }
            if keys.len() == 2 {
                break;
            }
        }
        Ok(keys)
    }

    fn add(&mut self, rows: Vec<AnyRow>) {
        let ActionSearch { keys, group_of, builds, before, per_group } = &self.search;
        self.rows_read += rows.len() as u64;
        for row in rows {
            if let AnyRow::Action(row) = row
                && row.ts < *before
                && builds.as_ref().is_none_or(|ids| ids.binary_search(&row.invocation).is_ok())
                && let Some(group) = group_of(&row).filter(|group| keys.contains_key(group))
            {
                let group = self.found.groups.entry(group).or_default();
                group.reserve_exact(1);
                group.push(row);
                group.sort_by_key(|row| Reverse(row.ts));
                group.truncate(*per_group);
            }
        }
    }
}

/// The invocation ids in these `InvocationAttemptId`s, as JSON.
fn invocations(attempt_ids: &[String]) -> rusqlite::Result<String> {
    to_json(
        &attempt_ids.iter().map(|id| InvocationAttemptId::parse(id).invocation).collect::<Vec<_>>(),
    )
}
