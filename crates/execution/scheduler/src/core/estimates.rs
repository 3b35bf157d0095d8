//! Connects the core to the [`History`]: records finished executions, and derives the CPUs and
//! memory to reserve for an action that declares none.
//!
//! An estimate never excludes a worker, because it is capped at the worker's capacity.

use std::time::Duration;

use bbb_sync::OrBug as _;

use super::{Core, fair_queue::OperationSeq, out_of_memory::round_down};
use crate::{Demand, Estimate, EstimateBasis, History, Measurement};

/// Estimates below these minimums reserve nothing, so that most actions share one action queue.
const MIN_MEMORY_BYTES: u64 = 128 << 20;
const MIN_CPUS: u32 = 2;

impl Core {
    /// The statistics of earlier executions.
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Returns the history of a scheduler that stops.
    pub fn into_history(self) -> History {
        self.history
    }

    /// Merges in the history of an earlier leader.
    pub fn restore(&mut self, history: History) {
        self.history.merge(history);
    }

    /// Records an execution that occupied a slot for `slot_time`. Failed ones are ignored, because
    /// they may have ended early.
    pub(super) fn learn(&mut self, seq: OperationSeq, measured: Measurement, slot_time: Duration) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        if measured.has_passed {
            self.history.learn(
                operation.action(),
                measured,
                slot_time,
                &operation.spec.predecessors,
            );
        }
    }

    /// Raises an action's memory estimate if its first attempt ran out of memory in spite of that
    /// estimate.
    pub(super) fn record_out_of_memory(&mut self, seq: OperationSeq) {
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let is_own =
            operation.estimate.is_some_and(|estimate| estimate.basis == EstimateBasis::Action);
        if is_own && operation.attempts.failures.is_empty() {
            self.history.raise_memory(operation.action());
        }
    }
}

/// The estimated demand for each resource that the client has not `declared`.
///
/// Memory is rounded down by up to a fifth, because peaks seldom coincide and the node seldom uses
/// all the memory that is set aside for itself. Estimates from other targets are ignored: two
/// genrules have only their mnemonic in common.
pub(super) fn estimated_demand(estimate: Option<Estimate>, declared: Demand) -> Demand {
    let Some(estimate) = estimate.filter(Estimate::is_of_own_target) else {
        return Demand::default();
    };
    let memory_bytes = u64::from(estimate.memory_mib) << 20;
    // From 1.75 processors on, count two. The result is rounded down to a power of two, because
    // each distinct demand needs its own action queue.
    let cpus = estimate.millicpus.saturating_add(250) / 1000;
    Demand {
        millicpus: if declared.millicpus == 0 && cpus >= MIN_CPUS {
            1000 << cpus.ilog2()
        } else {
            0
        },
        memory_bytes: if declared.memory_bytes == 0 && memory_bytes >= MIN_MEMORY_BYTES {
            round_down(memory_bytes)
        } else {
            0
        },
    }
}
