//! The state of an operation as it is published to watchers.

use std::{fmt, sync::Arc, time::SystemTime};

use bytes::Bytes;

use crate::{
    ActionKey, AttemptId, Description, DiscardedExecution, Estimate, OperationId, Progress,
};

/// An operation at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationState {
    /// The id under which this state is published. A merged operation has several.
    pub id: OperationId,
    /// The action that it executes.
    pub key: Arc<ActionKey>,
    /// The build that first submitted the action; empty if unknown.
    pub invocation: Arc<str>,
    /// What the action is, for people.
    pub description: Arc<Description>,
    /// The most urgent priority among its submissions.
    pub priority: i32,
    /// When it was queued first.
    pub queued_at: SystemTime,
    /// How often a draining worker stopped the command. A drain is not an attempt.
    pub drains: u32,
    /// The executions that have started and whose outcome the client does not get, oldest first.
    pub discarded_executions: Vec<DiscardedExecution>,
    /// The scheduler's estimate when it admitted the action.
    pub estimate: Option<Estimate>,
    /// Where the operation is queued or runs, or how it ended.
    pub stage: Stage,
}

/// The stage of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for a slot.
    Queued(QueuePosition),
    /// Assigned to a worker.
    Executing {
        /// The name in the worker's [`crate::WorkerOffer`].
        worker: Arc<str>,
        /// The phase of the task.
        progress: Progress,
        /// The attempt number, starting at 1.
        attempt: u32,
        /// When the task was granted.
        since: SystemTime,
        /// The attempt's id; `None` while only the worker knows it.
        attempt_id: Option<AttemptId>,
        /// What the task waits for while it fetches, such as the pull of its image.
        activity: Option<Arc<str>>,
    },
    /// Finished.
    Completed {
        /// When the operation ended.
        at: SystemTime,
        /// The result or failure.
        end: End,
    },
}

/// The queue position of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueuePosition {
    /// The estimated number of operations ahead. More urgent submissions can raise it.
    pub ahead: u64,
    /// The length of the queue, including this operation.
    pub waiting: u64,
    /// How many slots serve the queue, busy ones included.
    pub slots: u64,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// A worker produced a result: an encoded `ExecuteResponse`.
    Decided(Bytes),
    /// No worker produced a result.
    Failed(Failure),
}

/// Why an operation ended without a result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Sending the request again must be a person's decision: no worker satisfies the requirement
    /// and demand, or the result of a command that must not run twice was lost.
    #[error("{0}")]
    Unsatisfiable(Arc<str>),
    /// Every attempt failed without a result.
    #[error("all attempts to run the action failed: {0}")]
    Attempts(AttemptHistory),
    /// A client cancelled the operation, or it had no watchers left.
    #[error("the operation was cancelled: {0}")]
    Cancelled(Arc<str>),
    /// The operation exceeded the maximum queue time.
    #[error("no worker slot became free for the operation in {} hours: add workers or retry later", .0.as_secs() / 3600)]
    Starved(std::time::Duration),
    /// A stopping scheduler has given a queued call back, so its client can safely send it again.
    #[error("the call has not started, because a node is stopping: send it again")]
    NotStarted,
}

impl Failure {
    const LOST_CALL: &str = "the call has no result, and is not repeated";

    /// The failure of a call whose command may have started.
    pub fn lost_call(reason: &str) -> Self {
        Self::Unsatisfiable(format!("{}: {reason}", Self::LOST_CALL).into())
    }

    /// Whether it is one of [`Self::lost_call`].
    pub fn is_lost_call(&self) -> bool {
        matches!(self, Self::Unsatisfiable(why) if why.starts_with(Self::LOST_CALL))
    }
}

/// The history of attempts: why each one failed, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptHistory(pub Vec<String>);

impl fmt::Display for AttemptHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, attempt) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            write!(f, "attempt {}: {attempt}", index + 1)?;
        }
        Ok(())
    }
}

impl Stage {
    /// Whether the operation has ended.
    pub fn is_completed(&self) -> bool {
        matches!(self, Self::Completed { .. })
    }
}
