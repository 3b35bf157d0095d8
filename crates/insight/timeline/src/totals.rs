//! Counts the actions of a build that ran and sums their run times, for the tables of the timing
//! page.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use crate::action_set::{Action, ActionSet};

/// The actions that ran on one worker, or that have one mnemonic.
#[derive(Serialize)]
pub struct ExecutionTotals {
    /// The name of the worker, or the mnemonic.
    pub name: String,
    /// The number of actions that ran, and were not cancelled.
    pub actions: u64,
    /// The time that commands ran, in microseconds.
    pub exec_us: u64,
}

/// The actions that ran on one worker, and the slots that they needed.
#[derive(Serialize)]
pub struct WorkerTotals {
    /// The worker's name, the number of actions and their run time.
    #[serde(flatten)]
    pub totals: ExecutionTotals,
    /// The most actions of this build that ran on the worker at a time.
    pub slots: usize,
}

impl ExecutionTotals {
    pub(crate) fn new(name: &str, executions: &[&Action]) -> Self {
        let exec_us = executions.iter().map(|action| action.busy_us()).fold(0, u64::saturating_add);
        let actions = executions.iter().filter(|action| !action.cancelled()).count() as u64;
        Self { name: name.to_owned(), actions, exec_us }
    }

    /// The totals of each mnemonic, the longest run time first.
    pub(crate) fn by_mnemonic(actions: &ActionSet) -> Vec<Self> {
        let mut executions = BTreeMap::<&str, Vec<_>>::new();
        for action in actions.timed_executions().filter(|action| !action.mnemonic.is_empty()) {
            executions.entry(&action.mnemonic).or_default().push(action);
        }
        let mut totals: Vec<_> =
            executions.iter().map(|(name, executions)| Self::new(name, executions)).collect();
        totals.sort_by_key(|totals| Reverse(totals.exec_us));
        totals
    }
}
