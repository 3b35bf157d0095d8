//! Daily sums of what `--reuse` has saved or would have saved, and of how often it was wrong.

use bbb_rows::{ActionRow, RecheckRow, Reuse, Verdict};

use super::merge::{MAX_DURATION_US, Merge, Tally, mergeable};

mergeable! {
    /// The sums of the rows of `actions` and `rechecks` that name a reused result.
    ReuseUsage {
        /// The results that clients got, and their run time in microseconds.
        pub served: Tally,
        /// The actions that ran although an earlier result could have been reused, and their run
        /// time in microseconds.
        pub compared: Tally,
        /// Those of `compared` that gave other outputs.
        pub differed: u64,
        /// Differences that a recheck has blamed on the action's own nondeterminism.
        pub nondeterministic: u64,
        /// Differences that a recheck has blamed on reuse.
        pub wrong: u64,
    }
}

impl ReuseUsage {
    pub(super) fn add_recheck(&mut self, row: &RecheckRow) {
        self.merge(&Self {
            nondeterministic: (row.verdict == Verdict::Nondeterministic).into(),
            wrong: (row.verdict == Verdict::WrongReuse).into(),
            ..Self::default()
        });
    }
}

impl From<&ActionRow> for ReuseUsage {
    fn from(row: &ActionRow) -> Self {
        let tally = |micros: u64| Tally::one(micros.min(MAX_DURATION_US));
        match row.reuse {
            Reuse::Unknown => Self::default(),
            Reuse::Served => Self { served: tally(row.saved_us), ..Self::default() },
            Reuse::Same | Reuse::Differed => Self {
                compared: tally(row.exec_us),
                differed: (row.reuse == Reuse::Differed).into(),
                ..Self::default()
            },
        }
    }
}
