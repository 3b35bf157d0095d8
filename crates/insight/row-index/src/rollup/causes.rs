//! Daily sums of the cache misses and execution time that each changed file, option or variable has
//! caused. `bbb-trends` ranks the causes by them.

use bbb_rows::MissRow;

use super::merge::{MAX_DURATION_US, Max, Merge, Tally, mergeable};

mergeable! {
    /// The sums of the rows of `misses` that list one cause.
    CauseUsage {
        /// The actions, and their run time in microseconds.
        pub ran: Tally,
        /// Those of them that had no other cause.
        pub alone: Tally,
        /// When the last of them ended.
        pub latest_us: Max<i64>,
    }
}

impl From<&MissRow> for CauseUsage {
    fn from(row: &MissRow) -> Self {
        let ran = Tally::one(row.exec_us.min(MAX_DURATION_US));
        let is_alone = row.causes.lines().count() == 1 && !row.more_causes;
        Self { ran, alone: if is_alone { ran } else { Tally::default() }, latest_us: Max(row.ts.0) }
    }
}
