//! Daily sums of how long each worker takes for each kind of action, in which `bbb-trends` finds
//! slow workers.

use std::collections::BTreeMap;

use bbb_rows::ActionRow;

use super::merge::{Merge, Tally, mergeable};

/// The work of one worker, by pool and mnemonic.
pub type WorkerTimes = BTreeMap<(String, String), Work>;

mergeable! {
    /// The time that some executions took to fetch, run and upload.
    #[derive(Copy)]
    Work {
        /// Their number, and their time in microseconds.
        pub time: Tally,
        /// The sum of the natural logarithms of their times, in thousandths. One long action hardly
        /// moves it.
        pub log_sum: u64,
    }
}

pub(super) fn times_of(row: &ActionRow, work_us: u64) -> WorkerTimes {
    let log_sum = ((work_us.max(1) as f64).ln() * 1000.0) as u64;
    [((row.pool.clone(), row.mnemonic.clone()), Work { time: Tally::one(work_us), log_sum })].into()
}
