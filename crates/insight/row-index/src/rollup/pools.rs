//! Hourly sums of the demand for a pool's worker slots, their supply, and the queue times that
//! resulted, for the capacity reports of `bbb-trends`.

use std::collections::BTreeMap;
use std::ops::Range;

use bbb_rows::{ActionRow, PoolRow};

use super::histogram::Histogram;
use super::merge::{MAX_DURATION_US, Max, Merge, mergeable};

/// An hour in microseconds.
pub const HOUR_US: u64 = 3_600_000_000;
/// The length of a *slice*: the resolution of [`PoolHour::demand_ms`].
pub const SLICE_MS: u64 = 5_000;
const SLICES_PER_HOUR: u64 = HOUR_US / 1000 / SLICE_MS;

mergeable! {
    /// The load of one pool.
    PoolLoad {
        /// By hour since 1970. The rows of a day can reach back into the day before.
        pub hours: BTreeMap<u64, PoolHour>,
    }
}

mergeable! {
    /// The load of one pool during one hour.
    PoolHour {
        /// The queue times of the actions that arrived.
        pub queue_ms: Histogram,
        /// For each slice, the slot time that would have been used if no action had waited.
        /// Empty if there was no demand.
        pub demand_ms: Vec<u64>,
        /// The most slots seen.
        pub slots: Max<u64>,
        /// Slots multiplied by the time for which the pool had them.
        pub supply_us: u64,
    }
}

mergeable! {
    /// The calls of `run` in one pool. They take no slot.
    CallLoad {
        /// How long each has waited for a place at a worker.
        pub queue_ms: Histogram,
        /// The run time of their commands.
        pub run_us: u64,
    }
}

impl CallLoad {
    pub(super) fn add(&mut self, row: &ActionRow) {
        self.queue_ms.add(row.queue_us.min(MAX_DURATION_US) / 1000);
        self.run_us.merge(&row.exec_us.min(MAX_DURATION_US));
    }
}

impl PoolLoad {
    pub(super) fn add_action(&mut self, row: &ActionRow) {
        let arrival = arrival_us(row);
        let queue_ms = row.queue_us.min(MAX_DURATION_US) / 1000;
        self.hours.entry(arrival / HOUR_US).or_default().queue_ms.add(queue_ms);
        let run = arrival..arrival + row.exec_us.min(MAX_DURATION_US);
        for (slice, overlap_us) in overlaps(run, SLICE_MS * 1000) {
            let demand = &mut self.hours.entry(slice / SLICES_PER_HOUR).or_default().demand_ms;
            demand.resize(SLICES_PER_HOUR as usize, 0);
            demand[(slice % SLICES_PER_HOUR) as usize] += overlap_us.div_ceil(1000);
        }
    }

    pub(super) fn add_sample(&mut self, row: &PoolRow) {
        let end = row.ts.0.unsigned_abs();
        let period = end.saturating_sub(row.period_us.clamp(1, MAX_DURATION_US))..end;
        for (hour, overlap_us) in overlaps(period, HOUR_US) {
            let hour = self.hours.entry(hour).or_default();
            hour.slots.merge(&Max(row.slots));
            hour.supply_us.merge(&row.slots.saturating_mul(overlap_us));
        }
    }
}

/// When an execution was queued, in microseconds since 1970.
pub(super) fn arrival_us(row: &ActionRow) -> u64 {
    row.ts.0.unsigned_abs().saturating_sub(row.total_us.min(MAX_DURATION_US))
}

/// The number of each interval of length `step` that `span` touches, and the length of the overlap.
fn overlaps(span: Range<u64>, step: u64) -> impl Iterator<Item = (u64, u64)> {
    (span.start / step..span.end.div_ceil(step))
        .map(move |index| (index, span.end.min((index + 1) * step) - span.start.max(index * step)))
}
