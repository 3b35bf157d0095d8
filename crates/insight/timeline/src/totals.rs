//! Counts the actions of a build that ran and sums their run times, for the tables of the timing page.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::action_set::{Action, ActionSet};

/// The actions that ran on one worker, or that have one mnemonic.
#[derive(Serialize)]
pub struct RunTotals {
    /// The name of the worker, or the mnemonic.
    pub name: String,
    /// The number of actions that ran.
    pub actions: u64,
    /// The sum of their run times, in microseconds.
    pub exec_us: u64,
}

/// The actions that ran on one worker, and the slots that they needed.
#[derive(Serialize)]
pub struct WorkerTotals {
    /// The worker's name, the number of actions and their run time.
    #[serde(flatten)]
    pub totals: RunTotals,
    /// The most actions of this build that ran on the worker at a time.
    pub slots: usize,
}

impl RunTotals {
    pub(crate) fn new(name: &str, runs: &[&Action]) -> Self {
        let exec_us = runs.iter().map(|run| run.busy_us()).fold(0, u64::saturating_add);
        Self { name: name.to_owned(), actions: runs.len() as u64, exec_us }
    }

    /// The totals of each mnemonic, the longest run time first.
    pub(crate) fn by_mnemonic(actions: &ActionSet) -> Vec<Self> {
        let mut runs = BTreeMap::<&str, Vec<_>>::new();
        for run in actions.timed_runs().filter(|run| !run.mnemonic.is_empty()) {
            runs.entry(&run.mnemonic).or_default().push(run);
        }
        let mut totals: Vec<_> = runs.iter().map(|(name, runs)| Self::new(name, runs)).collect();
        totals.sort_by_key(|totals| Reverse(totals.exec_us));
        totals
    }
}
