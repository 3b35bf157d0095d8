//! The measured time and resources of one execution, and the estimates that the scheduler derives
//! from them to order and place later actions.

use std::time::Duration;

/// The resource usage of one execution, as its worker measured it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Measurement {
    /// Whether the command exited with 0 within its timeout.
    pub has_passed: bool,
    /// The command's wall time.
    pub run_time: Duration,
    /// The processor time of all its processes.
    pub cpu: Duration,
    /// The largest resident set of any of its processes.
    pub memory_bytes: u64,
}

/// The expected time and resources of an action. It orders and places the action, and limits
/// nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// The executions that the estimate comes from.
    pub basis: EstimateBasis,
    /// The run time.
    pub run_ms: u32,
    /// The run time of the longest known chain of actions that begins with this one.
    pub path_ms: u32,
    /// The processors that it keeps busy, in thousandths.
    pub millicpus: u32,
    /// Its peak of memory.
    pub memory_mib: u32,
}

impl Estimate {
    /// Whether the estimate comes from executions of the action's own target. Any other only ranks
    /// the action.
    pub(crate) fn is_of_own_target(&self) -> bool {
        self.basis != EstimateBasis::Mnemonic
    }
}

/// The executions behind an [`Estimate`], the closest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EstimateBasis {
    /// Executions with the same target, mnemonic and first output.
    Action,
    /// Executions with the same target and mnemonic.
    Target,
    /// Executions with the same mnemonic.
    Mnemonic,
}
