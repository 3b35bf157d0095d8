//! Counts the hits and misses of one build for `why`, from rows in any order. It keeps a few bytes
//! for each miss, and whole rows only of the first ones.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
};

use bbb_rows::{ActionRow, MissReason, Outcome, Reuse, Timestamp};

/// How many misses are explained. The first ones of a build usually cause the others.
const MAX_EXPLAINED: usize = 5;
/// More rows are kept, because a later row of its action can replace each.
const MAX_KEPT: usize = 1000;

/// The time of a row, and a hash of its action's digest.
pub(super) type RowId = (Timestamp, u64);

#[derive(Default)]
pub(super) struct RequestTally {
    /// `None` without rows.
    pub(super) invocation: Option<String>,
    pub(super) hits: usize,
    /// For each action that missed, its last execution, or the lookup if it never ran.
    misses: HashMap<u64, Miss>,
    /// Executions come first, each kind in the order of its start.
    first_misses: BTreeMap<(bool, Timestamp, RowId), ActionRow>,
    reused: HashSet<u64>,
    first_reused: BTreeMap<RowId, ActionRow>,
    hasher: RandomState,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Miss {
    ran: bool,
    ts: Timestamp,
    reason: MissReason,
}

impl RequestTally {
    /// Counts the build of the latest miss or reuse, or else of the latest hit.
    pub(super) fn of_latest_build(rows: Vec<ActionRow>) -> Self {
        let last = rows
            .iter()
            .max_by_key(|it| (it.outcome != Outcome::Hit || it.reuse == Reuse::Served, it.ts));
        let invocation = last.map(|row| row.invocation.clone()).unwrap_or_default();
        let mut tally = Self::default();
        rows.into_iter().filter(|row| row.invocation == invocation).for_each(|row| tally.add(row));
        tally
    }

    pub(super) fn add(&mut self, row: ActionRow) {
        self.invocation.get_or_insert_with(|| row.invocation.clone());
        self.hits += usize::from(row.outcome == Outcome::Hit);
        let id @ (ts, action) = self.id(row.ts, &row.action);
        if row.reuse == Reuse::Served {
            self.reused.insert(action);
            keep_first(&mut self.first_reused, MAX_EXPLAINED, id, row);
        } else if row.outcome != Outcome::Hit {
            let miss = Miss { ran: row.outcome.ran(), ts, reason: row.miss_reason };
            self.misses.entry(action).and_modify(|known| *known = miss.max(*known)).or_insert(miss);
            keep_first(&mut self.first_misses, MAX_KEPT, (!miss.ran, row.started(), id), row);
        }
    }

    pub(super) fn id(&self, ts: Timestamp, action: &str) -> RowId {
        (ts, self.hasher.hash_one(action))
    }

    /// One row for each action that missed, with the reason that its node recorded.
    pub(super) fn misses(&self) -> impl Iterator<Item = (RowId, MissReason)> {
        let misses = self.misses.iter().filter(|(action, miss)| self.counts(**action, miss));
        misses.map(|(action, miss)| ((miss.ts, *action), miss.reason))
    }

    pub(super) fn first_misses(&self) -> Vec<ActionRow> {
        let is_last_of_action = |&(is_lookup, _, (ts, action)): &(bool, _, RowId)| {
            self.misses
                .get(&action)
                .is_some_and(|it| it.ts == ts && it.ran != is_lookup && self.counts(action, it))
        };
        let first = self.first_misses.iter().filter(|(key, _)| is_last_of_action(key));
        first.take(MAX_EXPLAINED).map(|(_, row)| row.clone()).collect()
    }

    /// The first few hits that `--reuse` served from the result of another action.
    pub(super) fn first_reused(&self) -> Vec<ActionRow> {
        self.first_reused.values().cloned().collect()
    }

    /// A reused action can also have a row for its failed cache lookup, which is no miss.
    fn counts(&self, action: u64, miss: &Miss) -> bool {
        miss.ran || !self.reused.contains(&action)
    }
}

fn keep_first<K: Ord>(rows: &mut BTreeMap<K, ActionRow>, limit: usize, key: K, row: ActionRow) {
    rows.insert(key, row);
    if rows.len() > limit {
        rows.pop_last();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_action_once_however_many_rows_there_are() {
        let row = |number: i64, outcome| ActionRow {
            ts: Timestamp(number),
            action: number.to_string(),
            outcome,
            ..ActionRow::default()
        };
        let mut tally = RequestTally::default();
        for number in (0..3000).rev() {
            tally.add(row(number, Outcome::Executed));
            tally.add(row(number, Outcome::Miss));
        }
        (3000..303_000).for_each(|number| tally.add(row(number, Outcome::Hit)));
        tally.add(row(-1, Outcome::Miss));
        tally.add(ActionRow { reuse: Reuse::Served, ..row(-1, Outcome::Hit) });
        assert_eq!(
            (tally.hits, tally.misses().count(), tally.first_reused().len()),
            (300_001, 3000, 1)
        );
        assert_eq!(tally.first_misses(), [0, 1, 2, 3, 4].map(|it| row(it, Outcome::Executed)));
    }
}
