//! The runs of an operation's command, as far as the scheduler has seen them.

use std::{fmt, sync::Arc, time::SystemTime};

use crate::AttemptId;

/// The most discarded runs that one operation remembers. Only drains and returning clients can cause more than a few.
pub const MAX_DISCARDED_RUNS: usize = 32;

/// One start of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The name of its worker.
    pub worker: Arc<str>,
    /// With `worker`, this names its logs.
    pub attempt_id: AttemptId,
    /// When the scheduler learned of the start.
    pub started: SystemTime,
    /// The last that is known of the command.
    pub state: RunState,
}

impl Run {
    /// Whether both describe the same start.
    pub fn is_same(&self, other: &Self) -> bool {
        self.attempt_id == other.attempt_id && self.worker == other.worker
    }
}

/// How far a command has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// It has not ended.
    Running,
    /// It has not ended, and has taken far longer than the earlier runs of its target.
    Overdue,
    /// It has ended by itself, but how is not known.
    Ended,
    /// It has exited with 0.
    Passed,
    /// It has failed or timed out.
    Failed,
}

impl RunState {
    /// Whether the command has ended by itself.
    pub const fn has_ended(self) -> bool {
        !matches!(self, Self::Running | Self::Overdue)
    }
}

/// A run whose outcome the client does not get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscardedRun {
    /// Its state when it was discarded.
    pub run: Run,
    /// When the scheduler gave it up.
    pub at: SystemTime,
    /// Why, in lowercase words for people.
    pub reason: String,
}

impl fmt::Display for DiscardedRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.run.state {
            RunState::Running => "had not ended",
            RunState::Overdue => "was overdue",
            RunState::Ended => "had ended",
            RunState::Passed => "had passed",
            RunState::Failed => "had failed",
        };
        write!(f, "a run on {} {state}, and was discarded: {}", self.run.worker, self.reason)
    }
}
