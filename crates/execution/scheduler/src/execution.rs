//! The scheduler's record of one execution (start) of a command. Discarded executions are published
//! with their operation, so that clients and the web UI see every retry.

use std::{fmt, sync::Arc, time::SystemTime};

use crate::AttemptId;

/// The most discarded executions that one operation remembers. Only drains and returning clients
/// can cause more than a few.
pub const MAX_DISCARDED_EXECUTIONS: usize = 32;

/// One start of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Execution {
    /// The name of its worker.
    pub worker: Arc<str>,
    /// With `worker`, this names its logs.
    pub attempt_id: AttemptId,
    /// When the scheduler learned of the start.
    pub started: SystemTime,
    /// The command's last known state.
    pub state: ExecutionState,
}

impl Execution {
    /// Whether both describe the same start.
    pub fn is_same(&self, other: &Self) -> bool {
        self.attempt_id == other.attempt_id && self.worker == other.worker
    }
}

/// How far a command has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutionState {
    /// The command has not ended.
    Running,
    /// The command has not ended, and has taken far longer than the earlier executions of its
    /// target.
    Overdue,
    /// The command has ended by itself, but how is not known.
    Ended,
    /// The command has exited with 0.
    Passed,
    /// The command has failed or timed out.
    Failed,
}

impl ExecutionState {
    /// Whether the command has ended by itself.
    pub const fn has_ended(self) -> bool {
        !matches!(self, Self::Running | Self::Overdue)
    }
}

/// An execution whose outcome the client does not get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscardedExecution {
    /// The execution, in the state in which it was discarded.
    pub execution: Execution,
    /// When the scheduler gave it up.
    pub at: SystemTime,
    /// Why, in lowercase words for people.
    pub reason: String,
}

impl fmt::Display for DiscardedExecution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.execution.state {
            ExecutionState::Running => "had not ended",
            ExecutionState::Overdue => "was overdue",
            ExecutionState::Ended => "had ended",
            ExecutionState::Passed => "had passed",
            ExecutionState::Failed => "had failed",
        };
        write!(f, "a run on {} {state}, and was discarded: {}", self.execution.worker, self.reason)
    }
}
