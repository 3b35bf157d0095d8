//! When each execution arrived and how long it held a worker slot. `bbb-trends` replays these to
//! estimate the queue times with another number of slots.

use bbb_rows::ActionRow;
use serde::{Deserialize, Serialize};

use super::merge::{MAX_DURATION_US, Merge};
use super::pools::{HOUR_US, arrival_us};

/// The most executions that are kept of one pool and hour.
const MAX_ARRIVALS: usize = 1 << 15;
/// How often the sample may be halved. Equal arrivals stay or go together, so halving alone may
/// never reach the limit.
const MAX_HALVINGS: u32 = 16;

/// One execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Arrival {
    /// When it was queued, from the start of its hour.
    pub at_ms: u32,
    /// How long it held a slot; at least 1.
    pub run_ms: u32,
}

impl Arrival {
    /// Whether it is in the sample of one in `2^halvings`.
    pub fn survives(self, halvings: u32) -> bool {
        let bits = u64::from(self.at_ms) << 32 | u64::from(self.run_ms);
        halvings == 0 || crc32fast::hash(&bits.to_le_bytes()).trailing_zeros() >= halvings
    }
}

/// The executions that arrived at one pool during one hour. Stored values are in the order of
/// arrival.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Arrivals {
    /// All of them, or a sample that does not depend on the order of the rows.
    pub sample: Vec<Arrival>,
    /// Each entry of `sample` stands for `2^halvings` executions.
    pub halvings: u32,
}

impl Arrivals {
    /// The name in [`ARRIVALS`](super::ARRIVALS) of a pool during an hour since 1970.
    pub fn name(pool: &str, hour: u64) -> String {
        format!("{hour} {pool}")
    }

    pub(super) fn name_of(row: &ActionRow) -> String {
        Self::name(&row.pool, arrival_us(row) / HOUR_US)
    }

    pub(super) fn add(&mut self, row: &ActionRow) {
        let arrival = Arrival {
            at_ms: (arrival_us(row) % HOUR_US / 1000) as u32,
            run_ms: row.exec_us.clamp(1, MAX_DURATION_US).div_ceil(1000) as u32,
        };
        self.sample.push(arrival);
        if self.sample.len() > 2 * MAX_ARRIVALS {
            self.downsample();
        }
    }

    fn downsample(&mut self) {
        self.sample.retain(|arrival| arrival.survives(self.halvings));
        while self.sample.len() > MAX_ARRIVALS && self.halvings < MAX_HALVINGS {
            self.halvings += 1;
            self.sample.retain(|arrival| arrival.survives(self.halvings));
        }
        self.sample.sort();
        self.sample.truncate(MAX_ARRIVALS);
    }
}

impl Merge for Arrivals {
    fn merge(&mut self, other: &Self) {
        self.sample.extend(&other.sample);
        self.halvings = self.halvings.max(other.halvings);
        self.downsample();
    }
}

#[cfg(test)]
mod tests {
    use bbb_rows::Timestamp;

    use super::*;

    #[test]
    fn a_busy_hour_is_sampled_evenly_however_its_rows_are_split() {
        const COUNT: usize = 3 * MAX_ARRIVALS;
        let merged = |rows_per_part: usize| {
            let mut whole = Arrivals::default();
            let mut row = ActionRow::default();
            for first in (0..COUNT).step_by(rows_per_part) {
                let mut batch = Arrivals::default();
                for number in first..first + rows_per_part {
                    row.ts = Timestamp(number as i64 * 30_000);
                    batch.add(&row);
                }
                whole.merge(&batch);
            }
            whole
        };
        let whole = merged(COUNT);
        assert!(whole == merged(COUNT / 3));
        // Half of `COUNT` is still above `MAX_ARRIVALS`, and a quarter is below.
        assert_eq!(whole.halvings, 2);
        assert!((whole.sample.len() * 4).abs_diff(COUNT) < COUNT / 50);
    }
}
