//! For tests: what really happened in a simulated history, counted from its rows without the row
//! index. Reports are compared with it.

use std::collections::{BTreeMap, BTreeSet};

use bbb_rows::{AnyRow, BuildStatus, Outcome, TestStatus};

#[derive(Default)]
pub(super) struct GroundTruth {
    /// The end, the wall time, and whether it failed.
    pub(super) builds: Vec<(i64, u64, bool)>,
    /// Passed and failed runs by test.
    pub(super) results: BTreeMap<String, [u64; 2]>,
    /// Flakes by test.
    pub(super) flakes: BTreeMap<String, u64>,
    pub(super) broken_builds: BTreeSet<String>,
    pub(super) slot_us: BTreeMap<String, u64>,
    /// Arrival and run time in milliseconds.
    executions: Vec<(u64, u64)>,
}

impl GroundTruth {
    pub(super) fn add(&mut self, row: &AnyRow) {
        match row {
            AnyRow::Invocation(row) => {
                self.builds.push((row.ts.0, row.wall_us, row.status == BuildStatus::Failed));
            }
            AnyRow::Test(row) if !row.cached => {
                self.results.entry(row.target.clone()).or_default()
                    [usize::from(row.status != TestStatus::Passed)] += 1;
                // The simulation repeats a test only after a flake.
                if row.run > 1 || row.attempt > 1 {
                    *self.flakes.entry(row.target.clone()).or_default() += 1;
                }
                if row.run > 1 {
                    self.broken_builds.insert(row.invocation.clone());
                }
            }
            AnyRow::Action(row) if row.outcome == Outcome::Executed => {
                *self.slot_us.entry(row.target.clone()).or_default() += row.exec_us;
                self.executions.push((row.started().0 as u64 / 1000, row.exec_us.div_ceil(1000)));
            }
            _ => {}
        }
    }

    /// Whether 95% of the executions would have started within `wait_ms`.
    pub(super) fn is_enough(&mut self, slots: u64, wait_ms: u64) -> bool {
        self.executions.sort_unstable();
        let mut free_at = vec![0; slots as usize];
        let is_late = |&&(arrival, run): &&(u64, u64)| {
            let Some(slot) = free_at.iter_mut().min() else { return true };
            let start = arrival.max(*slot);
            *slot = start + run;
            start > arrival + wait_ms
        };
        self.executions.iter().filter(is_late).count() * 20 <= self.executions.len()
    }
}
