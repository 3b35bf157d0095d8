//! Finds the latest earlier rows of many actions in one pass over the row batches, so that no batch
//! is read twice. `bbb-misses` uses it to find the baselines of a build's cache misses.
//!
//! The SQL tables call a batch a `part`. Its Bloom filter tells which keys it may hold.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap, VecDeque, hash_map::Entry},
    sync::Arc,
};

use bbb_row_archive::{LookupKey, RowFilter, blocking};
use bbb_rows::{ActionRow, AnyRow, InvocationAttemptId, RowTable, Timestamp};
use futures::future::try_join_all;
use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    batches::RowBatch,
    error::Result,
    index::{RowIndex, Snapshot},
    sqlite::to_json,
};

const CONCURRENT_BATCHES: usize = 8;
/// With more keys that a batch may hold, decoding all its rows is cheaper than comparing them.
const MAX_FILTER_KEYS: usize = 32;
/// The most batches that a search considers.
const MAX_CANDIDATES: usize = 50_000;

/// Whose rows an [`ActionSearch`] reads.
#[derive(Clone, Debug)]
pub enum SearchedBuilds {
    /// The builds with these `InvocationAttemptId`s. Only their own rows count against the limit,
    /// so other builds do not change the result.
    Named(Vec<String>),
    /// All builds, but only a few batches for each key.
    Latest,
    /// All builds.
    All,
}

/// What a search may still spend before it gives up.
struct Allowance {
    rows_decoded: usize,
    /// All rows of the batches that are read.
    rows_scanned: usize,
    batches: usize,
    /// Tests of a key against a batch's filter.
    filter_tests: usize,
}

impl Allowance {
    fn of(search: &ActionSearch) -> Self {
        let all = Self {
            rows_decoded: 500_000,
            rows_scanned: usize::MAX,
            batches: 1000,
            filter_tests: 1_000_000,
        };
        let keys = search.keys.len();
        match search.builds {
            SearchedBuilds::Named(_) => {
                Self { batches: usize::MAX, filter_tests: usize::MAX, ..all }
            }
            SearchedBuilds::Latest => Self {
                rows_scanned: 50_000 + 50 * keys,
                filter_tests: all.filter_tests.min(1000 * keys),
                ..all
            },
            SearchedBuilds::All => all,
        }
    }

    fn is_used_up(&self) -> bool {
        [self.rows_decoded, self.rows_scanned, self.batches, self.filter_tests].contains(&0)
    }
}

type GroupOf = dyn Fn(&ActionRow) -> Option<u64> + Send + Sync;

/// A search for the latest action rows of each of many groups. The caller numbers the groups.
#[derive(Clone)]
pub struct ActionSearch {
    /// For each group, a key that all its rows have.
    pub keys: HashMap<u64, LookupKey>,
    /// The group that a row belongs to, if any.
    pub group_of: Arc<GroupOf>,
    /// Whose rows count.
    pub builds: SearchedBuilds,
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
        if search.keys.is_empty()
            || matches!(&search.builds, SearchedBuilds::Named(ids) if ids.is_empty())
        {
            return Ok(FoundActions::default());
        }
        self.with_snapshot(|snapshot| run(snapshot, search.clone())).await
    }
}

async fn run(snapshot: Snapshot, search: ActionSearch) -> Result<FoundActions> {
    let mut scan = snapshot.session.run(|db| BatchScan::start(db, search)).await?;
    // The first batch often has all rows, so the number of concurrent reads starts small.
    let mut width = 1;
    loop {
        let next;
        (next, scan) = snapshot
            .session
            .run(move |db| {
                let next = std::iter::from_fn(|| scan.next_batch(db).transpose()).take(width);
                next.collect::<rusqlite::Result<Vec<_>>>().map(|next| (next, scan))
            })
            .await?;
        if next.is_empty() {
            return Ok(scan.found);
        }
        let reads =
            next.into_iter().map(|(batch, filter)| snapshot.filtered_rows(batch, Some(filter)));
        let batches = try_join_all(reads).await?;
        scan = blocking(move || -> Result<_> {
            batches.into_iter().for_each(|rows| scan.add(rows));
            Ok(scan)
        })
        .await?;
        width = CONCURRENT_BATCHES.min(4 * width);
    }
}

/// A batch that may be worth reading.
#[derive(Clone, Copy)]
struct Candidate {
    batch: RowBatch,
    filter_pages: u32,
    rows: u32,
}

struct BatchScan {
    /// Its `keys` lose the groups that are full.
    search: ActionSearch,
    /// The sorted ids under which the named builds are stored.
    invocations: Arc<[String]>,
    /// The remaining batches, the latest first.
    candidates: VecDeque<Candidate>,
    /// Whether older batches were left out of `candidates`.
    is_cut: bool,
    found: FoundActions,
    allowance: Allowance,
}

impl BatchScan {
    fn start(db: &Connection, mut search: ActionSearch) -> rusqlite::Result<Self> {
        let mut invocations = BTreeSet::new();
        if let SearchedBuilds::Named(ids) = &mut search.builds {
            ids.sort_unstable();
            invocations
                .extend(ids.iter().map(|id| InvocationAttemptId::parse(id).invocation.to_owned()));
        }
        let builds = (!invocations.is_empty()).then(|| to_json(&invocations)).transpose()?;
        let source = if builds.is_some() {
            "json_each(?2) CROSS JOIN part_builds ON invocation = value CROSS JOIN parts ON part = parts.id WHERE"
        } else {
            "parts WHERE ?2 IS NULL AND"
        };
        let mut select = db.prepare_cached(&format!(
            "SELECT DISTINCT parts.id, last_us, filter_pages, row_count FROM {source}
             of_table = 'actions' AND first_us < ?1 AND filter_pages > 0 ORDER BY last_us DESC LIMIT {MAX_CANDIDATES}"
        ))?;
        let candidates = select.query_map((search.before.0, builds), |row| {
            let batch = RowBatch {
                id: row.get(0)?,
                table: RowTable::Actions,
                last: Timestamp(row.get(1)?),
            };
            Ok(Candidate { batch, filter_pages: row.get(2)?, rows: row.get(3)? })
        })?;
        let candidates: VecDeque<_> = candidates.collect::<rusqlite::Result<_>>()?;
        Ok(Self {
            allowance: Allowance::of(&search),
            search,
            invocations: invocations.into_iter().collect(),
            is_cut: candidates.len() == MAX_CANDIDATES,
            candidates,
            found: FoundActions::default(),
        })
    }

    /// The next batch worth reading, and the filter for its rows.
    fn next_batch(&mut self, db: &Connection) -> rusqlite::Result<Option<(RowBatch, RowFilter)>> {
        while let Some(&Candidate { batch, filter_pages, rows }) = self.candidates.front() {
            // A group is done once it is full and no row of this batch, or of an older one, can
            // displace its oldest.
            let last_wanted = self.search.per_group.saturating_sub(1);
            self.search.keys.retain(|group, _| {
                let oldest = self.found.groups.get(group).and_then(|rows| rows.get(last_wanted));
                oldest.is_none_or(|oldest| oldest.ts < batch.last)
            });
            if self.search.keys.is_empty() || self.allowance.is_used_up() {
                break;
            }
            self.candidates.pop_front();
            spend(&mut self.allowance.filter_tests, self.search.keys.len());
            let keys = self.keys_in(db, batch, filter_pages)?;
            if !keys.is_empty() {
                spend(&mut self.allowance.batches, 1);
                spend(&mut self.allowance.rows_scanned, rows as usize);
                let keys = if keys.len() > MAX_FILTER_KEYS { Vec::new() } else { keys };
                return Ok(Some((
                    batch,
                    RowFilter { invocations: Arc::clone(&self.invocations), keys },
                )));
            }
        }
        self.found.gave_up =
            !self.search.keys.is_empty() && (self.is_cut || !self.candidates.is_empty());
        Ok(None)
    }

    /// The keys that the batch may hold, up to one more than [`MAX_FILTER_KEYS`].
    fn keys_in(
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
            if keys.len() > MAX_FILTER_KEYS {
                break;
            }
        }
        Ok(keys)
    }

    fn add(&mut self, rows: Vec<AnyRow>) {
        let ActionSearch { keys, group_of, builds, before, per_group } = &self.search;
        spend(&mut self.allowance.rows_decoded, rows.len());
        for row in rows {
            if let AnyRow::Action(row) = row
                && row.ts < *before
                && !matches!(builds, SearchedBuilds::Named(ids) if ids.binary_search(&row.invocation).is_err())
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

const fn spend(allowed: &mut usize, amount: usize) {
    *allowed = allowed.saturating_sub(amount);
}
