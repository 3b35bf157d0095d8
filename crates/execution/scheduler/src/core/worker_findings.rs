//! Builds one worker's health findings for status pages: those that it has reported, and those that
//! only the scheduler sees (repeated faults, a duplicate name).

use std::{ops::Range, time::Duration};

use super::Now;
use crate::findings::{DUPLICATE_WORKER, WORKER_FAILING, WorkerFindings};

/// This many faults in a row are a finding.
const MIN_FAULTS: u32 = 3;
/// The finding expires after this time. A worker that has failed is chosen last, so it may get no
/// task with which to clear the finding.
const FAULT_COUNTS_FOR: Duration = Duration::from_mins(5);
/// A duplicate name is a finding once it has been refused for this long. A worker that has merely
/// restarted is refused for less, until its old connection has timed out.
const DUPLICATE_AFTER: Duration = Duration::from_secs(10);

/// The evidence from which a worker's findings are built.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) reported: WorkerFindings,
    /// The time and the reason of its last fault.
    pub(super) last_fault: Option<(Duration, String)>,
    /// From the first to the latest refusal of another process with its name.
    duplicate_refused: Option<Range<Duration>>,
}

impl Observations {
    pub(super) fn record_duplicate(&mut self, now: Now) {
        let first = self.duplicate(now).map_or(now.since_start, |refused| refused.start);
        self.duplicate_refused = Some(first..now.since_start);
    }

    fn duplicate(&self, now: Now) -> Option<&Range<Duration>> {
        self.duplicate_refused.as_ref().filter(|it| now.since_start < it.end + DUPLICATE_AFTER)
    }

    /// The findings of a worker whose last `failures` attempts have failed.
    pub(super) fn findings(&self, now: Now, failures: u32, is_draining: bool) -> WorkerFindings {
        let mut findings = self.reported.clone();
        if let Some((at, reason)) = &self.last_fault
            && failures >= MIN_FAULTS
            && now.since_start < *at + FAULT_COUNTS_FOR
        {
            let cause = format!("{failures} faults in a row, the last: {reason}");
            findings.insert(WORKER_FAILING.to_owned(), cause);
        }
        // No finding for a draining worker: the other process is its successor, waiting for the
        // name.
        if let Some(refused) = self.duplicate(now).filter(|_| !is_draining)
            && refused.start + DUPLICATE_AFTER <= refused.end
        {
            let cause = "a second process asks for this name, and gets no actions".to_owned();
            findings.insert(DUPLICATE_WORKER.to_owned(), cause);
        }
        findings
    }
}
