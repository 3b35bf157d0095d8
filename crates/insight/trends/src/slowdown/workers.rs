//! Finds workers that take much longer than the others for the same kinds of actions (pool and
//! mnemonic). They are causes of slowdowns, and entries of the savings report.

use std::ops::Range;

use bbb_row_index::rollup::{Merge, WORKERS, Work, WorkerTimes};
use rusqlite::{Connection, Result};

use crate::arithmetic::scaled;
use crate::ranking::TopN;

/// A slow worker takes at least this percentage of the time that the others take.
pub(super) const SLOW_WORKER_PERCENT: u64 = 150;
/// The fewest actions by which a worker is judged.
const MIN_ACTIONS: u64 = 20;
/// How much longer its typical action must take: ln 1.25. One long action is no evidence.
const MIN_TYPICAL_SHIFT: f64 = 0.22;
/// How many standard errors that difference must reach, assuming that the logarithms of action
/// times have a standard deviation of 1.
const MIN_Z_SCORE: f64 = 3.5;
const MAX_SLOW_WORKERS: usize = 10;

pub(crate) struct SlowWorker {
    pub(crate) name: String,
    pub(crate) actions: u64,
    /// What the others would have taken for these actions, and what it took.
    pub(crate) work_us: [u64; 2],
}

/// The slow workers of `days`, ordered by the time that they lost, the most first.
pub(crate) fn slow_workers(db: &Connection, days: Range<i64>) -> Result<Vec<SlowWorker>> {
    let all = WORKERS.total(db, days.clone())?;
    let mut slow = TopN::new(MAX_SLOW_WORKERS);
    WORKERS.by_name(db, days, |name, times| {
        let [expected, own] = compare(&times, &all);
        let actions = own.time.count;
        // The mean difference of the logarithms of the times. `log_sum` is in thousandths.
        let shift = (own.log_sum as f64 - expected.log_sum as f64) / 1000.0 / actions as f64;
        if actions >= MIN_ACTIONS
            && own.time.sum >= scaled(expected.time.sum, SLOW_WORKER_PERCENT, 100)
            && shift >= MIN_TYPICAL_SHIFT.max(MIN_Z_SCORE / (actions as f64).sqrt())
        {
            let work_us = [expected.time.sum, own.time.sum];
            slow.offer(own.time.sum - expected.time.sum, &name, || SlowWorker {
                name: name.clone(),
                actions,
                work_us,
            });
        }
    })?;
    Ok(slow.into_vec())
}

/// For the kinds of actions that others ran too: what the others would have taken, and what the
/// worker took.
fn compare(times: &WorkerTimes, all: &WorkerTimes) -> [Work; 2] {
    let [mut expected, mut compared] = [Work::default(); 2];
    for (kind, own) in times {
        if let Some(all) = all.get(kind).filter(|all| all.time.count > own.time.count) {
            let others = |all_sum: u64, own_sum| {
                scaled(
                    all_sum.saturating_sub(own_sum),
                    own.time.count,
                    all.time.count - own.time.count,
                )
            };
            expected.time.sum.merge(&others(all.time.sum, own.time.sum));
            expected.log_sum.merge(&others(all.log_sum, own.log_sum));
            compared.merge(own);
        }
    }
    [expected, compared]
}
