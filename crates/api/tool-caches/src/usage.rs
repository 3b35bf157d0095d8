//! Aggregates hits, misses and bytes by tool, identity and instance, and periodically records the
//! sums as rows of the table `tool_caches`. That avoids one row per request.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::Mutex,
    time::Duration,
};

use bbb_rows::{Recorder, ToolCacheRow};
use bbb_sync::lock;

/// The interval between calls of [`Usage::tick`].
pub(crate) const TICK: Duration = Duration::from_secs(2);
/// Sums that keep growing are recorded after this many ticks.
const MAX_TICKS: u32 = 30;
/// The most sums that wait to be recorded. Further use is recorded without identity and instance.
const MAX_OPEN_SUMS: usize = 4096;
/// Clients report some durations themselves. One hit counts for no more than this.
const MAX_SAVED: Duration = Duration::from_hours(24);

/// The usage counters of one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageCounts {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) uploads: u64,
    pub(crate) refused: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    saved_us: u64,
}

impl UsageCounts {
    /// Counts a hit that saved `build_time` of build time, or a miss for `None`.
    pub(crate) fn lookup(&mut self, build_time: Option<Duration>) {
        match build_time {
            Some(build_time) => {
                self.hits += 1;
                self.saved_us += build_time.min(MAX_SAVED).as_micros() as u64;
            }
            None => self.misses += 1,
        }
    }
}

/// The sums that are not recorded yet.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    hasher: RandomState,
    open: Mutex<HashMap<u64, Sum>>,
}

#[derive(Debug, Default)]
struct Sum {
    row: ToolCacheRow,
    ticks: u32,
    has_grown: bool,
}

impl Usage {
    pub(crate) fn add(&self, tool: &str, identity: &str, instance: &str, counts: UsageCounts) {
        if counts == UsageCounts::default() {
            return;
        }
        let mut names = [tool, identity, instance];
        let mut key = self.hasher.hash_one(names);
        let mut open = lock(&self.open);
        if open.len() >= MAX_OPEN_SUMS && !open.contains_key(&key) {
            names = [tool, "", ""];
            key = self.hasher.hash_one(names);
        }
        let Sum { row, has_grown, .. } = open.entry(key).or_insert_with(|| {
            let [tool, identity, instance] = names.map(str::to_owned);
            let row = ToolCacheRow { tool, identity, instance, ..ToolCacheRow::default() };
            Sum { row, ..Sum::default() }
        });
        *has_grown = true;
        for (sum, count) in [
            (&mut row.hits, counts.hits),
            (&mut row.misses, counts.misses),
            (&mut row.uploads, counts.uploads),
            (&mut row.refused, counts.refused),
            (&mut row.read_bytes, counts.read_bytes),
            (&mut row.written_bytes, counts.written_bytes),
            (&mut row.saved_us, counts.saved_us),
        ] {
            *sum = sum.saturating_add(count);
        }
    }

    /// Records the sums that are old or have not grown since the last tick; with `is_last`, all of
    /// them.
    pub(crate) fn tick(&self, recorder: &Recorder, is_last: bool) {
        let is_due = |_: &u64, sum: &mut Sum| {
            sum.ticks += 1;
            !std::mem::take(&mut sum.has_grown) || sum.ticks >= MAX_TICKS || is_last
        };
        let due: Vec<_> = lock(&self.open).extract_if(is_due).collect();
        due.into_iter().for_each(|(_, sum)| recorder.record(sum.row));
    }
}

#[cfg(test)]
mod tests {
    use bbb_rows::AnyRow;

    use super::*;

    fn hit(usage: &Usage, identity: &str) {
        let mut counts = UsageCounts::default();
        counts.lookup(Some(Duration::MAX));
        usage.add("nx", identity, "main", counts);
    }

    fn tick(usage: &Usage, is_last: bool) -> Vec<ToolCacheRow> {
        let (recorder, receiver) = Recorder::new("node", 64 << 20);
        usage.tick(&recorder, is_last);
        let sum = |row| if let AnyRow::ToolCache(row) = row { row } else { panic!("{row:?}") };
        receiver.take().into_iter().map(sum).collect()
    }

    #[test]
    fn a_sum_is_recorded_once_it_stops_growing_or_is_old() {
        let usage = Usage::default();
        let hits = || tick(&usage, false).iter().map(|row| row.hits).collect::<Vec<_>>();
        hit(&usage, "ann");
        assert_eq!([hits(), hits(), hits()], [vec![], vec![1], vec![]]);
        let busy = (0..2 * MAX_TICKS).flat_map(|_| {
            hit(&usage, "ann");
            hits()
        });
        assert_eq!(busy.collect::<Vec<_>>(), [u64::from(MAX_TICKS); 2]);
    }

    #[test]
    fn use_beyond_the_limits_is_counted_without_names_and_with_a_capped_time() {
        let usage = Usage::default();
        (0..MAX_OPEN_SUMS + 2).for_each(|identity| hit(&usage, &identity.to_string()));
        let rows = tick(&usage, true);
        assert_eq!(rows.len(), MAX_OPEN_SUMS + 1);
        let rest = rows.iter().find(|row| row.identity.is_empty()).unwrap();
        assert_eq!((rest.hits, rest.saved_us), (2, 2 * MAX_SAVED.as_micros() as u64));
    }
}
