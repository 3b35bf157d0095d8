//! Daily sums of the time and bytes that actions used and that the cache saved, by target, mnemonic
//! or invocation, for `bbb-trends`.

use std::cmp::Reverse;

use bbb_rows::{ActionRow, MissReason, MissRow, Outcome};

use super::merge::{MAX_DURATION_US, Max, Merge, Tallies, Tally, mergeable};
use super::reuse::ReuseUsage;

mergeable! {
    /// The sums of some rows of `actions`.
    Usage {
        /// Rows with the outcome `hit`.
        pub hits: u64,
        /// Rows with the outcome `miss`.
        pub failed_lookups: u64,
        /// Rows of actions that ran, here or on the client, and were not cancelled.
        pub ran: u64,
        /// Run time on the cluster's workers.
        pub slot_us: u64,
        /// Run time of the calls of `run`, which take no slot and count as no action.
        pub call_us: u64,
        /// Time in the queue.
        pub queue_us: u64,
        /// Time spent fetching inputs.
        pub fetch_us: u64,
        /// Run time, here or on the client.
        pub exec_us: u64,
        /// Time spent storing outputs.
        pub upload_us: u64,
        /// Run time that cache hits and merged requests have saved.
        pub saved_us: u64,
        /// The size of all outputs, new or reused.
        pub output_bytes: u64,
        /// The size of new outputs.
        pub written_bytes: u64,
        /// The number of new outputs and results.
        pub written_entries: u64,
        /// The results of other actions that were reused, or would have been.
        pub reuse: ReuseUsage,
        /// Actions and their run time, by [`encode_reason`].
        reasons: Tallies,
        /// The share of `reasons` that `bbb-misses` has moved to another reason. It is subtracted
        /// on reading, because a correction may be merged before the row that it corrects.
        retracted: Tallies,
    }
}

impl Usage {
    pub(super) fn of_call(row: &ActionRow) -> Self {
        Self {
            call_us: row.exec_us.min(MAX_DURATION_US),
            output_bytes: row.output_bytes,
            written_bytes: row.output_bytes,
            written_entries: row.output_files,
            ..Self::default()
        }
    }

    /// The number of cache misses.
    pub fn misses(&self) -> u64 {
        bbb_rows::misses(self.failed_lookups.saturating_sub(self.reuse.served.count), self.ran)
    }

    /// Hits and misses.
    pub fn actions(&self) -> u64 {
        self.hits + self.misses()
    }

    /// Time spent fetching, running and uploading.
    pub fn work_us(&self) -> u64 {
        self.fetch_us.saturating_add(self.exec_us).saturating_add(self.upload_us)
    }

    /// The actions that ran and their run time in microseconds, by miss reason.
    pub fn reasons(&self) -> impl Iterator<Item = (MissReason, Tally)> {
        self.reasons.iter().filter_map(|(code, tally)| {
            let retracted = self.retracted.get(code);
            let tally = Tally {
                count: tally.count.saturating_sub(retracted.count),
                sum: tally.sum.saturating_sub(retracted.sum),
            };
            (tally.count > 0).then_some((decode_reason(code), tally))
        })
    }

    /// The sum of [`Usage::reasons`] over some miss reasons.
    pub fn missed_for(&self, reasons: &[MissReason]) -> Tally {
        let mut sum = Tally::default();
        self.reasons()
            .filter(|(reason, _)| reasons.contains(reason))
            .for_each(|(_, tally)| sum.merge(&tally));
        sum
    }
}

impl From<&ActionRow> for Usage {
    fn from(row: &ActionRow) -> Self {
        let mut usage = Self {
            hits: u64::from(row.outcome == Outcome::Hit),
            failed_lookups: u64::from(row.outcome == Outcome::Miss),
            saved_us: row.saved_us.min(MAX_DURATION_US),
            output_bytes: row.output_bytes,
            reuse: row.into(),
            ..Self::default()
        };
        if matches!(row.outcome, Outcome::Executed | Outcome::Uploaded) {
            usage.queue_us = row.queue_us.min(MAX_DURATION_US);
            usage.fetch_us = row.fetch_us.min(MAX_DURATION_US);
            usage.exec_us = row.exec_us.min(MAX_DURATION_US);
            usage.upload_us = row.upload_us.min(MAX_DURATION_US);
            usage.written_bytes = row.output_bytes;
            // The outputs, and the result itself.
            usage.written_entries = row.output_files.saturating_add((!row.cancelled()).into());
        }
        if row.outcome == Outcome::Executed {
            usage.slot_us = usage.exec_us;
        }
        if row.outcome.ran() && !row.cancelled() {
            usage.ran = 1;
            usage.reasons.add(encode_reason(row.miss_reason), Tally::one(usage.exec_us));
        }
        usage
    }
}

/// Moves one action from the reason that the recording node gave to the one that `bbb-misses`
/// found.
impl From<&MissRow> for Usage {
    fn from(row: &MissRow) -> Self {
        let ran = Tally::one(row.exec_us.min(MAX_DURATION_US));
        let mut usage = Self::default();
        usage.retracted.add(encode_reason(row.first_reason), ran);
        usage.reasons.add(encode_reason(row.reason), ran);
        usage
    }
}

fn decode_reason(code: u16) -> MissReason {
    let known = usize::from(code).checked_sub(1).and_then(|at| MissReason::ALL.get(at));
    known.copied().unwrap_or_default()
}

/// The stored code of a reason: 1 + its position in `MissReason::ALL`, or 0 for `Unknown`.
fn encode_reason(reason: MissReason) -> u16 {
    MissReason::ALL.iter().position(|known| *known == reason).map_or(0, |at| at as u16 + 1)
}

mergeable! {
    /// What one invocation did in the cluster.
    BuildUsage {
        /// The sums of the invocation's action rows.
        pub usage: Usage,
        /// The uncompressed size of the blobs that the client read.
        pub downloaded_bytes: u64,
        /// The run time in microseconds and the target of its longest action.
        pub longest: Max<(u64, String)>,
        /// The earliest start: the greatest `Reverse` is the least time.
        first_start: Max<Option<Reverse<i64>>>,
        last_end: Max<i64>,
    }
}

impl BuildUsage {
    /// The time from the start of the first action that ran to the end of the last.
    pub fn span_us(&self) -> u64 {
        let Self { first_start: Max(start), last_end: Max(end), .. } = self;
        start.map_or(0, |Reverse(start)| end.abs_diff(start))
    }

    pub(super) fn add_action(&mut self, row: &ActionRow, target: &str, usage: &Usage) {
        self.usage.merge(usage);
        if usage.work_us() + usage.queue_us > 0 {
            // The request of an uploaded result begins only after the action ran.
            let start = row.ts.0.saturating_sub_unsigned(usage.work_us() + usage.queue_us);
            self.first_start.merge(&Max(Some(Reverse(start))));
            self.last_end.merge(&Max(row.ts.0));
            self.longest.merge(&Max((usage.exec_us, target.to_owned())));
        }
    }
}
