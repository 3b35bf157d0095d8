//! Tracks which workers probably have which large input subtrees ([`InputPart`]) cached, for
//! `placement.rs`.
//!
//! Entries come from staging reports and are dropped when they prove wrong or are the oldest. Their
//! number is bounded per part, per worker and in total. Each lookup or update of an entry takes
//! logarithmic time.

use std::collections::BTreeMap;

use super::WorkerId;
use crate::InputPart;

/// Maximum number of workers recorded for one part.
const WORKERS_PER_PART: usize = 8;

/// Maximum number of parts recorded for one worker.
const PARTS_PER_WORKER: usize = 1024;

/// Maximum total number of entries. At the limit, a worker's new entries replace its old ones.
const MAX_ENTRIES: usize = 1 << 20;

/// Which worker has which parts.
#[derive(Debug, Default)]
pub(super) struct Locality {
    /// The sequence number of the latest report, by part and worker.
    by_part: BTreeMap<(u64, WorkerId), u64>,
    /// The part keys of each worker, by sequence number of the latest report.
    by_worker: BTreeMap<WorkerId, BTreeMap<u64, u64>>,
    /// The latest sequence number.
    last_report: u64,
}

impl Locality {
    /// Records that a worker has these parts.
    pub(super) fn learn(&mut self, worker: WorkerId, parts: &[InputPart]) {
        for part in parts {
            self.remove_entry(part.key, worker);
            self.evict_for(worker, part.key);
            if self.by_part.len() < MAX_ENTRIES {
                self.last_report += 1;
                self.by_part.insert((part.key, worker), self.last_report);
                self.by_worker.entry(worker).or_default().insert(self.last_report, part.key);
            }
        }
    }

    /// The bytes of these parts that a worker is believed to have.
    pub(super) fn bytes<'a>(
        &self,
        worker: WorkerId,
        parts: impl IntoIterator<Item = &'a InputPart>,
    ) -> u64 {
        let cached =
            parts.into_iter().filter(|part| self.by_part.contains_key(&(part.key, worker)));
        cached.map(|part| part.bytes).fold(0, u64::saturating_add)
    }

    /// The workers recorded for any of these parts, possibly with duplicates.
    pub(super) fn workers_with<'a>(
        &'a self,
        parts: &'a [InputPart],
    ) -> impl Iterator<Item = WorkerId> + 'a {
        parts.iter().flat_map(|part| self.locations(part.key)).map(|(worker, _)| worker)
    }

    /// Drops all entries of a worker, because it is gone or an entry proved wrong.
    pub(super) fn forget(&mut self, worker: WorkerId) {
        for key in self.by_worker.remove(&worker).into_iter().flat_map(BTreeMap::into_values) {
            self.by_part.remove(&(key, worker));
        }
    }

    /// The workers that have a part, each with the sequence number of its latest report.
    fn locations(&self, key: u64) -> impl Iterator<Item = (WorkerId, u64)> {
        let range = (key, WorkerId(0))..=(key, WorkerId(u64::MAX));
        self.by_part.range(range).map(|((_, worker), reported)| (*worker, *reported))
    }

    /// Evicts the least recently reported entries so that a new one fits.
    fn evict_for(&mut self, worker: WorkerId, key: u64) {
        if self.locations(key).count() >= WORKERS_PER_PART
            && let Some((stale, _)) = self.locations(key).min_by_key(|(_, reported)| *reported)
        {
            self.remove_entry(key, stale);
        }
        let Some(own) = self.by_worker.get(&worker) else { return };
        let is_full = self.by_part.len() >= MAX_ENTRIES || own.len() >= PARTS_PER_WORKER;
        if is_full && let Some((_, oldest)) = own.first_key_value() {
            let oldest = *oldest;
            self.remove_entry(oldest, worker);
        }
    }

    fn remove_entry(&mut self, key: u64, worker: WorkerId) {
        if let Some(reported) = self.by_part.remove(&(key, worker))
            && let Some(own) = self.by_worker.get_mut(&worker)
        {
            own.remove(&reported);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(key: u64) -> InputPart {
        InputPart { key, bytes: 10 }
    }

    #[test]
    fn evicts_least_recently_reported_entries() {
        let mut locality = Locality::default();
        for worker in 0..WORKERS_PER_PART as u64 + 1 {
            locality.learn(WorkerId(worker), &[part(1), part(2)]);
        }
        assert_eq!(locality.bytes(WorkerId(0), &[part(1), part(2)]), 0, "it was there first");
        assert_eq!(locality.bytes(WorkerId(1), &[part(1), part(2), part(3)]), 20);
        let cached: Vec<_> = locality.workers_with(&[part(2)]).collect();
        assert_eq!(cached.len(), WORKERS_PER_PART);
        for key in 10..10 + PARTS_PER_WORKER as u64 {
            locality.learn(WorkerId(1), &[part(key)]);
        }
        assert_eq!(locality.bytes(WorkerId(1), &[part(1), part(2)]), 0);
        assert_eq!(locality.by_worker[&WorkerId(1)].len(), PARTS_PER_WORKER);
        for worker in 0..=WORKERS_PER_PART as u64 {
            locality.forget(WorkerId(worker));
        }
        assert!(locality.by_part.is_empty() && locality.by_worker.is_empty());
    }
}
